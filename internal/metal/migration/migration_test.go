package migration

import (
	"context"
	"errors"
	"path/filepath"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/pathtest"
)

func TestAwaitHold(t *testing.T) {
	const appliedAfter = 1234 * time.Microsecond
	for name, c := range map[string]struct {
		timeout, contextTimeout time.Duration
		want                    error
		wantElapsed             time.Duration
	}{
		"applied":       {time.Minute, time.Hour, nil, appliedAfter},
		"timed out":     {time.Millisecond, time.Hour, ErrPending, time.Millisecond},
		"context ended": {time.Minute, time.Millisecond, context.DeadlineExceeded, time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				s, err := sqlite.Open(t.Context(), filepath.Join(t.TempDir(), "db"), sqlite.Options{Kinds: []store.Kind{vm.Records.Kind}})
				pathtest.Must(t, err)
				defer s.Close()
				r := &vm.Record{Name: "web"}
				pathtest.Must(t, s.Update(t.Context(), func(tx store.Tx) error { return vm.Records.Create(tx, r) }))
				applied := make(chan error)
				time.AfterFunc(appliedAfter, func() {
					r.Status.Checkpoint.HoldApplied = true
					applied <- s.Update(t.Context(), func(tx store.Tx) error { return vm.Records.Update(tx, r) })
				})

				ctx, cancel := context.WithTimeout(t.Context(), c.contextTimeout)
				defer cancel()
				start := time.Now()
				_, err = awaitHold(ctx, s, c.timeout, "web", "stop")
				if elapsed := time.Since(start); !errors.Is(err, c.want) || elapsed != c.wantElapsed {
					t.Errorf("awaitHold = %v after %s, want %v after %s", err, elapsed, c.want, c.wantElapsed)
				}
				pathtest.Must(t, <-applied)
			})
		})
	}
}
