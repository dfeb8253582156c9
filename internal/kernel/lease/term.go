package lease

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// Term is one period of leadership. It renews the lease until it is released or lost.
type Term struct {
	elector *Elector
	// record is the lease as it was acquired.
	record record
	// expires is when the term ends unless it is renewed.
	expires atomic.Pointer[time.Time]
	ctx     context.Context
	end     context.CancelCauseFunc
	stopped chan struct{}
}

type termKey struct{}

var errExpired = fmt.Errorf("%w: the lease was not renewed for %s", ErrLost, renewDeadline)

var errRolledBack = fmt.Errorf("%w: the database has lost commits", ErrLost)

// begin starts the term of rec and renews it in the background. acquired is a time before rec was
// written, from which the first renewal deadline is measured.
func (e *Elector) begin(ctx context.Context, rec record, acquired time.Time) *Term {
	t := &Term{elector: e, record: rec, stopped: make(chan struct{})}
	t.ctx, t.end = context.WithCancelCause(context.WithoutCancel(ctx))
	t.expires.Store(new(acquired.Add(renewDeadline)))
	go t.renew()
	return t
}

// Epoch returns the number of the term. Each takeover increments it.
func (t *Term) Epoch() int64 { return t.record.Epoch }

// Bind returns a context whose transactions [Fence] ties to the term, and which is canceled with
// ErrLost when the term ends.
func (t *Term) Bind(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(context.WithValue(ctx, termKey{}, t))
	stop := context.AfterFunc(t.ctx, func() { cancel(context.Cause(t.ctx)) })
	return ctx, func() {
		stop()
		cancel(nil)
	}
}

func (t *Term) renew() {
	defer close(t.stopped)
	// The timer also ends the term while a renewal hangs.
	expiry := time.AfterFunc(time.Until(*t.expires.Load()), func() { t.end(errExpired) })
	defer expiry.Stop()
	for wait := renewInterval; ; {
		select {
		case <-t.ctx.Done():
			return
		case <-time.After(wait):
		}
		expires := time.Now().Add(renewDeadline)
		switch err := t.rewrite(t.ctx, func(rec *record) { rec.Renewals++ }); {
		case err == nil:
			t.expires.Store(&expires)
			expiry.Reset(time.Until(expires))
			wait = renewInterval
		case errors.Is(err, ErrLost):
			t.end(err)
		default:
			wait = pollInterval
		}
	}
}

// rewrite changes the record, or returns ErrLost if it belongs to another term.
func (t *Term) rewrite(ctx context.Context, change func(*record)) error {
	var rec record
	err := t.elector.store.Update(ctx, func(tx store.Tx) (err error) {
		if rec, err = t.read(tx); err != nil {
			return err
		}
		change(&rec)
		return rec.write(tx)
	})
	if !errors.Is(err, ErrLost) && ctx.Err() == nil {
		t.elector.observe(rec, err)
	}
	return err
}

// read returns the record, or ErrLost if it belongs to another term. If the database has lost commits,
// on which the leader's state may rest, it ends the term but still returns the record for its release.
func (t *Term) read(r store.Reader) (record, error) {
	if r.Rollbacks() != t.record.rollbacks {
		t.end(errRolledBack)
	}
	rec, _, err := read(r)
	if err == nil && !rec.sameTerm(t.record) {
		err = ErrLost
	}
	return rec, err
}

// verify returns ErrLost unless the term is valid in the transaction of r.
func (t *Term) verify(r store.Reader) error {
	if _, err := t.read(r); err != nil {
		return err
	}
	return t.check()
}

// check returns ErrLost if the term has ended. It reads the clock, because a process that was
// suspended may get here before its timers fire.
func (t *Term) check() error {
	if time.Now().After(*t.expires.Load()) {
		t.end(errExpired)
	}
	return context.Cause(t.ctx)
}

// Release ends the term, and lets another process take over at once. If the store is unavailable,
// the lease expires instead.
func (t *Term) Release(ctx context.Context) {
	t.end(ErrLost)
	<-t.stopped
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), renewInterval)
	defer cancel()
	_ = t.rewrite(ctx, func(rec *record) { rec.Holder = Holder{} })
}

// Fence returns a store that fails with ErrLost if the context of a view or update is bound to a
// term that has ended. Both check the epoch in their transaction, because the clock of a paused VM
// may stand still. An update therefore cannot commit after a takeover, and a successful view proves
// that none preceded it. A watch is checked when it starts. Other contexts are unaffected.
func Fence(s store.Store) store.Store { return fenced{s} }

type fenced struct{ store.Store }

func (s fenced) View(ctx context.Context, f func(store.Reader) error) error {
	t, ok := ctx.Value(termKey{}).(*Term)
	if !ok {
		return s.Store.View(ctx, f)
	}
	if err := t.check(); err != nil {
		return err
	}
	return s.Store.View(ctx, func(r store.Reader) error {
		if err := t.verify(r); err != nil {
			return err
		}
		return f(r)
	})
}

// Watch verifies the term after it has started the watch, so that a rollback ends one or the other.
// A leader could otherwise mistake the objects of an outdated database for new changes, and act on them.
func (s fenced) Watch(ctx context.Context, since int64, queries ...store.Query) (store.Watcher, error) {
	w, err := s.Store.Watch(ctx, since, queries...)
	if err != nil || ctx.Value(termKey{}) == nil {
		return w, err
	}
	if err := s.View(ctx, func(store.Reader) error { return nil }); err != nil {
		w.Close()
		return nil, err
	}
	return w, nil
}

func (s fenced) Update(ctx context.Context, f func(store.Tx) error) error {
	t, ok := ctx.Value(termKey{}).(*Term)
	if !ok {
		return s.Store.Update(ctx, f)
	}
	return s.Store.Update(ctx, func(tx store.Tx) error {
		if err := t.verify(tx); err != nil {
			return err
		}
		return f(tx)
	})
}
