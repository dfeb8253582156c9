package lease

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// link is one process's connection to the store.
type link struct {
	store.Store
	cut atomic.Bool
}

func (l *link) View(ctx context.Context, f func(store.Reader) error) error {
	if l.cut.Load() {
		return store.ErrUnavailable
	}
	return l.Store.View(ctx, f)
}

// Update hangs while the link is cut.
func (l *link) Update(ctx context.Context, f func(store.Tx) error) error {
	if l.cut.Load() {
		<-ctx.Done()
		return store.ErrUnavailable
	}
	return l.Store.Update(ctx, f)
}

type candidate struct {
	*Elector
	link *link
	won  chan *Term
}

func campaign(t *testing.T, s store.Store, name string) *candidate {
	c := &candidate{link: &link{Store: s}, won: make(chan *Term, 1)}
	c.Elector = NewElector(c.link, slog.New(slog.DiscardHandler))
	done := make(chan struct{})
	go func() {
		defer close(done)
		if term, err := c.Acquire(t.Context(), Holder{Name: name}); err == nil {
			c.won <- term
			<-t.Context().Done()
			term.Release(t.Context())
		}
	}()
	t.Cleanup(func() { <-done })
	return c
}

func write(tx store.Tx) error { return tx.PutBlob("x", nil) }

func TestLeaderKeepsAndReleasesLease(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := testkit.Store(t)
		term := wait.Receive(t, "a leads", campaign(t, s, "a").won)
		b := campaign(t, s, "b")
		select {
		case <-b.won:
			t.Fatal("b took a lease that is being renewed")
		case <-time.After(10 * Duration):
		}
		leader, deposed, err := b.Leader()
		if err != nil || leader.Name != "a" || deposed.Err() != nil {
			t.Fatalf("Leader() = %v, %v", leader, err)
		}
		released := time.Now()
		term.Release(t.Context())
		wait.Receive(t, "b leads", b.won)
		if took := time.Since(released); took > pollInterval || deposed.Err() == nil {
			t.Errorf("the handover took %s; deposed: %v", took, deposed.Err())
		}
	})
}

func TestReissuedEpochIsAnotherTerm(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := testkit.Store(t)
		ctx, cancel := wait.Receive(t, "a leads", campaign(t, s, "a").won).Bind(t.Context())
		defer cancel()
		// The database loses the takeover.
		if err := s.Update(t.Context(), Reset); err != nil {
			t.Fatal(err)
		}
		wait.Receive(t, "b leads", campaign(t, s, "b").won)
		if err := Fence(s).Update(ctx, write); !errors.Is(err, ErrLost) {
			t.Errorf("got %v, want ErrLost", err)
		}
	})
}

func TestIsolatedLeaderStopsBeforeTakeover(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := testkit.Store(t)
		a := campaign(t, s, "a")
		ctx, cancel := wait.Receive(t, "a leads", a.won).Bind(t.Context())
		defer cancel()
		b, c := campaign(t, s, "b"), campaign(t, s, "c")

		a.link.cut.Store(true)
		cut := time.Now()
		wait.Receive(t, "the term of a ends", ctx.Done())
		if !errors.Is(context.Cause(ctx), ErrLost) || len(b.won)+len(c.won) > 0 {
			t.Fatalf("cause %v, with %d successors", context.Cause(ctx), len(b.won)+len(c.won))
		}
		wait.Until(t, "a successor", func() (any, bool) { return nil, len(b.won)+len(c.won) > 0 })
		if took := time.Since(cut); took > Duration+2*pollInterval {
			t.Errorf("the takeover took %s", took)
		}
		<-time.After(10 * Duration)
		if n := len(b.won) + len(c.won); n != 1 {
			t.Errorf("%d successors", n)
		}
		if err := Fence(s).View(context.WithoutCancel(ctx), func(store.Reader) error { return nil }); !errors.Is(err, ErrLost) {
			t.Errorf("View() = %v, want ErrLost", err)
		}
	})
}

// A paused VM's clock may stand still, so that only the epoch shows the takeover.
func TestFenceChecksEpoch(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		s := testkit.Store(t)
		term := wait.Receive(t, "a leads", campaign(t, s, "a").won)
		ctx, cancel := term.Bind(t.Context())
		defer cancel()
		if err := Fence(s).Update(ctx, write); err != nil {
			t.Fatal(err)
		}
		successor := record{Name: "b", Epoch: term.record.Epoch + 1}
		if err := Fence(s).Update(t.Context(), successor.write); err != nil {
			t.Fatal(err)
		}
		if err := Fence(s).Update(ctx, write); !errors.Is(err, ErrLost) {
			t.Errorf("Update() = %v, want ErrLost", err)
		}
		if err := Fence(s).View(ctx, func(store.Reader) error { return nil }); !errors.Is(err, ErrLost) {
			t.Errorf("View() = %v, want ErrLost", err)
		}
		term.Release(t.Context())
		err := s.View(t.Context(), func(r store.Reader) error {
			rec, _, err := read(r)
			if rec != successor {
				t.Errorf("the old leader changed the lease to %+v", rec)
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	})
}
