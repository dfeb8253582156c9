package resource

import (
	"context"
	"time"

	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// longUpdate is the duration from which an update is followed by a pause.
	longUpdate = 500 * time.Millisecond
	// turnTimeout limits how long an update waits for those before it.
	turnTimeout = time.Minute
)

// pacedStore runs one update at a time, and pauses after a long one for twice its duration. Otherwise,
// consecutive sets would add up to a delay in which other writers cannot renew their leases.
type pacedStore struct {
	store.Store
	turns *ratelimit.Queue
	// notBefore belongs to the update that has the turn.
	notBefore time.Time
}

func newPacedStore(s store.Store) *pacedStore {
	return &pacedStore{Store: s, turns: ratelimit.NewQueue(1, turnTimeout)}
}

func (s *pacedStore) Update(ctx context.Context, f func(store.Tx) error) error {
	release, err := s.turns.Acquire(ctx, rest.CallerName(ctx))
	if err != nil {
		return err
	}
	defer release()
	select {
	case <-time.After(time.Until(s.notBefore)):
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return s.Store.Update(ctx, func(tx store.Tx) error {
		started := time.Now()
		err := f(tx)
		if held := time.Since(started); held >= longUpdate {
			s.notBefore = time.Now().Add(2 * held)
		}
		return err
	})
}
