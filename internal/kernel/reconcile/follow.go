package reconcile

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/store"
)

// Backoff bounds for reopening a failed watch.
const (
	rewatchMin = 100 * time.Millisecond
	rewatchMax = 30 * time.Second
)

// Follow passes a snapshot of q and then every change to handle. It resumes a failed watch, and
// restarts with a new snapshot after compaction. It returns nil when ctx is done, or
// store.ErrClosed.
func Follow(ctx context.Context, s Store, q store.Query, log *slog.Logger, handle func(store.Batch)) error {
	var revision int64
	backoff := retry.NewBackOff(rewatchMin, rewatchMax)
	for {
		next, err := follow(ctx, s, q, revision, handle)
		if next > revision {
			backoff.Reset()
		}
		revision = next
		switch {
		case isDone(ctx):
			return nil
		case errors.Is(err, store.ErrClosed):
			return err
		case errors.Is(err, store.ErrCompacted):
			log.Info("watch fell behind compaction; restarting from a snapshot", "kind", q.Kind, "revision", revision)
			revision = 0
			continue
		}
		delay := backoff.NextBackOff()
		log.Warn("watch failed; will retry", "kind", q.Kind, "revision", revision, "error", err, "retry_in", delay)
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(delay):
		}
	}
}

func isDone(ctx context.Context) bool { return ctx.Err() != nil }

// follow watches from revision until an error occurs, and returns the last revision handled.
func follow(ctx context.Context, s Store, q store.Query, revision int64, handle func(store.Batch)) (int64, error) {
	w, err := s.Watch(ctx, revision, q)
	if err != nil {
		return revision, err
	}
	defer w.Close()
	for {
		b, err := w.Next(ctx)
		if err != nil {
			return revision, err
		}
		handle(b)
		revision = b.Revision
	}
}
