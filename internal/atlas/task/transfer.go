package task

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// ProgressInterval is the time between two reports of a [Transfer].
const ProgressInterval = 2 * time.Second

// Transfer runs work, which stores its progress in done, and passes that to report at intervals. It cancels
// work if report fails or done is unchanged for stallTimeout; the error of work then wraps that cause instead.
func Transfer(
	ctx context.Context, stallTimeout time.Duration,
	report func(ctx context.Context, done int64) error, work func(ctx context.Context, done *atomic.Int64) error,
) error {
	var done atomic.Int64
	var watcher sync.WaitGroup
	ctx, cancel := context.WithCancelCause(ctx)
	defer watcher.Wait()
	defer cancel(nil)
	watcher.Go(func() { cancel(watch(ctx, stallTimeout, &done, report)) })
	err := work(ctx, &done)
	if cause := context.Cause(ctx); err != nil && cause != nil && !errors.Is(err, cause) {
		return fmt.Errorf("%w: %s", cause, err.Error())
	}
	return err
}

// watch returns why a transfer must end.
func watch(ctx context.Context, stallTimeout time.Duration, done *atomic.Int64, report func(context.Context, int64) error) error {
	ticker := time.NewTicker(ProgressInterval)
	defer ticker.Stop()
	var last int64
	advancedAt := time.Now()
	for time.Since(advancedAt) < stallTimeout {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-ticker.C:
		}
		n := done.Load()
		if n != last {
			last = n
			advancedAt = time.Now()
		}
		if err := report(ctx, n); err != nil {
			return err
		}
	}
	return fmt.Errorf("no data has moved for %.0f minutes", stallTimeout.Minutes())
}
