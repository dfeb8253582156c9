package system

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/retry"
)

const (
	restartMin = time.Second
	restartMax = 30 * time.Second
	// stableAfter is how long a restarted worker must run to count as recovered.
	stableAfter = time.Minute
)

// Workers runs background workers, and restarts those that panic.
type Workers struct {
	Logger *slog.Logger

	mu sync.Mutex
	// last is the latest panic, and until is when Health stops reporting it.
	last  error
	until time.Time
}

// Run calls worker until it returns something other than a panic, or ctx is done.
func (w *Workers) Run(ctx context.Context, worker func(context.Context) error) error {
	backoff := retry.NewBackOff(restartMin, restartMax)
	for {
		started := time.Now()
		err := panics.Catch(func() error { return worker(ctx) })
		p := panics.From(err)
		if p == nil {
			return err
		}
		if time.Since(started) >= stableAfter {
			backoff.Reset()
		}
		delay := backoff.NextBackOff()
		w.Logger.Error("background worker panicked; will restart", "error", err, "stack", p.Stack, "retry_in", delay)
		w.mu.Lock()
		w.last = err
		w.until = time.Now().Add(delay + stableAfter)
		w.mu.Unlock()
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(delay):
		}
	}
}

// Health returns an error until the worker that panicked last has run for a while.
func (w *Workers) Health() (string, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if time.Now().Before(w.until) {
		return "", fmt.Errorf("a background worker is being restarted: %w; the log has the stack trace", w.last)
	}
	return "", nil
}
