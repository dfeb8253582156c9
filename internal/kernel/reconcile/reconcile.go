// Package reconcile runs keyed, level-triggered controllers.
//
// A [Controller] maps store queries to keys and reconciles one key at a time. A [Manager] watches
// the store, queues keys, runs the workers and retries failures with exponential backoff.
//
// Every change to a selected object is followed by a reconcile of its keys that starts after the
// commit. Changes may be coalesced, and reconciles may be spurious. On startup the keys of all
// existing objects are reconciled. Deletions during downtime are not replayed, so cleanup requires
// a finalizer.
package reconcile

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// Reconciler moves the actual state of a key toward its desired state.
//
// Reconcile receives only the key and must load the current state itself; the object may no longer
// exist. It must be idempotent, because it can be interrupted at any point, and should return
// promptly when ctx is done. A key is never reconciled concurrently with itself. A controller that
// watches its own writes must write only differences, or it loops forever.
//
// A change, wake or resync always requeues the key. In addition:
//   - Result.After requeues it after a delay.
//   - A [RetryAfter] error requeues it after a delay, without backoff.
//   - Any other error, or a panic, requeues it with exponential backoff.
//
// A panic makes the controller unhealthy until the key is reconciled successfully. So does an error
// that persists, unless it is marked by [Expected] or [RetryAfter].
type Reconciler interface {
	Reconcile(ctx context.Context, key string) (Result, error)
}

// Func adapts a function to a Reconciler.
type Func func(ctx context.Context, key string) (Result, error)

// Reconcile calls f.
func (f Func) Reconcile(ctx context.Context, key string) (Result, error) { return f(ctx, key) }

// Result is the outcome of a successful reconcile.
type Result struct {
	// After, if positive, requeues the key after that delay.
	After time.Duration
}

// Sooner returns the shorter of two requeue delays, where zero means never.
func Sooner(a, b time.Duration) time.Duration {
	if a == 0 {
		return b
	}
	if b == 0 {
		return a
	}
	return min(a, b)
}

// Source maps changes in the store to keys.
type Source struct {
	// Query selects the objects to watch.
	Query store.Query
	// Keys returns the keys for an event, by default the object's name. It must be pure. When an
	// object's keys change, both the old and the new keys are enqueued.
	Keys func(store.Event) []string
}

// Controller configures a Reconciler and its sources.
type Controller struct {
	// Name identifies the controller in logs, metrics and calls to Wake.
	Name       string
	Sources    []Source
	Reconciler Reconciler
	// Workers is the maximum number of concurrent reconciles (default 1).
	Workers int
	// Debounce delays a reconcile until the key has been unchanged for that long, but by no more
	// than MaxDebounce (default 5 × Debounce). Startup, Wake and retries are not debounced.
	Debounce, MaxDebounce time.Duration
	// Resync, if positive, reconciles every key once per interval, spread over the interval.
	Resync time.Duration
	// Timeout, if positive, limits each reconcile.
	Timeout time.Duration
	// BackoffMin and BackoffMax bound the delay after an error.
	BackoffMin, BackoffMax time.Duration
}

// Default backoff bounds.
const (
	DefaultBackoffMin = time.Second
	DefaultBackoffMax = 5 * time.Minute
)

func (c *Controller) defaultAndValidate() error {
	switch {
	case c.Name == "":
		return errors.New("controller name is required")
	case c.Reconciler == nil:
		return fmt.Errorf("controller %q: reconciler is required", c.Name)
	case c.Workers < 0 || min(c.Debounce, c.MaxDebounce, c.Resync, c.Timeout, c.BackoffMin, c.BackoffMax) < 0:
		return fmt.Errorf("controller %q: workers and durations cannot be negative", c.Name)
	}
	for i, s := range c.Sources {
		if s.Query.Kind == "" {
			return fmt.Errorf("controller %q: source %d has no kind", c.Name, i)
		}
	}
	c.Workers = cmp.Or(c.Workers, 1)
	c.MaxDebounce = cmp.Or(c.MaxDebounce, 5*c.Debounce)
	if c.MaxDebounce < c.Debounce {
		return fmt.Errorf("controller %q: MaxDebounce %v is shorter than Debounce %v", c.Name, c.MaxDebounce, c.Debounce)
	}
	c.BackoffMin = cmp.Or(c.BackoffMin, DefaultBackoffMin)
	c.BackoffMax = cmp.Or(c.BackoffMax, max(DefaultBackoffMax, c.BackoffMin))
	if c.BackoffMax < c.BackoffMin {
		return fmt.Errorf("controller %q: BackoffMax %v is shorter than BackoffMin %v", c.Name, c.BackoffMax, c.BackoffMin)
	}
	return nil
}

type expectedError struct{ error }

func (e expectedError) Unwrap() error { return e.error }

// Expected marks err as caused by an object or by the outside world, not by a fault in the server.
// It is retried like any error, but does not affect [Manager.Health]. It returns nil if err is nil.
func Expected(err error) error {
	if err == nil {
		return nil
	}
	return expectedError{err}
}

type retryError struct {
	error
	after time.Duration
}

func (e retryError) Unwrap() error { return e.error }

// RetryAfter marks err as expected, to be retried after d without backoff. It returns nil if err is
// nil.
func RetryAfter(d time.Duration, err error) error {
	if err == nil {
		return nil
	}
	return retryError{err, max(d, 0)}
}

// RetryDelay returns the delay if err wraps an error marked by [RetryAfter].
func RetryDelay(err error) (time.Duration, bool) {
	var retry retryError
	ok := errors.As(err, &retry)
	return retry.after, ok
}
