package talosim

import (
	"context"
	"iter"
	"sync"
	"time"
)

// notifier broadcasts change notifications. The zero value is ready to use.
type notifier struct {
	mu sync.Mutex
	ch chan struct{}
}

// wait returns a channel that the next broadcast closes. To avoid missing a change, call it before
// reading the state.
func (n *notifier) wait() <-chan struct{} {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.ch == nil {
		n.ch = make(chan struct{})
	}
	return n.ch
}

func (n *notifier) broadcast() {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.ch != nil {
		close(n.ch)
		n.ch = nil
	}
}

// changes yields immediately and then after broadcasts, until ctx is canceled. A broadcast during
// an iteration causes another iteration.
func (n *notifier) changes(ctx context.Context) iter.Seq[struct{}] {
	return func(yield func(struct{}) bool) {
		for {
			changed := n.wait()
			if !yield(struct{}{}) || !await(ctx, changed) {
				return
			}
		}
	}
}

// await reports whether ch became ready before ctx was canceled.
func await[T any](ctx context.Context, ch <-chan T) bool {
	select {
	case <-ch:
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

// timerAt returns a channel that fires at t, or never if t is zero.
func timerAt(t time.Time) <-chan time.Time {
	if t.IsZero() {
		return nil
	}
	return time.After(time.Until(t))
}

// sleep reports whether d elapsed before ctx was canceled.
func sleep(ctx context.Context, d time.Duration) bool {
	return await(ctx, time.After(d))
}
