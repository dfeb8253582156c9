package ratelimit

import (
	"context"
	"errors"
	"time"

	"golang.org/x/sync/semaphore"
)

// ErrBusy means that a caller waited in a [Queue] for too long.
var ErrBusy = errors.New("too many expensive requests are in progress")

// Queue shares a few slots between callers. Each caller holds or waits for at most one, and slots
// are granted in order, so one caller's backlog cannot starve the others.
type Queue struct {
	wait    time.Duration
	callers *Semaphore[string]
	slots   *semaphore.Weighted
}

// NewQueue returns a queue with the given number of slots. wait limits how long a caller waits for one.
func NewQueue(slots int64, wait time.Duration) *Queue {
	return &Queue{wait: wait, callers: NewSemaphore[string](1), slots: semaphore.NewWeighted(slots)}
}

// Acquire waits for a slot. It returns [ErrBusy] or the cause of ctx if it gets none.
func (q *Queue) Acquire(ctx context.Context, caller string) (release func(), err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, q.wait, ErrBusy)
	defer cancel()
	releaseCaller, err := q.callers.Acquire(ctx, caller, 1)
	if err != nil {
		return nil, context.Cause(ctx)
	}
	if err := q.slots.Acquire(ctx, 1); err != nil {
		releaseCaller()
		return nil, context.Cause(ctx)
	}
	return func() {
		q.slots.Release(1)
		releaseCaller()
	}, nil
}
