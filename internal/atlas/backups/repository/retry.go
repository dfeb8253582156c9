package repository

import (
	"context"
	"errors"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/retry"
)

type retriesKey struct{}

type retries struct {
	period time.Duration
	report func(error)
}

// WithRetries returns a context in which a failed read or write of an object is repeated for up to period.
// The error is passed to report before each wait, possibly from several goroutines at once.
func WithRetries(ctx context.Context, period time.Duration, report func(error)) context.Context {
	return context.WithValue(ctx, retriesKey{}, retries{period: period, report: report})
}

// callWithRetries is like call, but follows [WithRetries]. It does not wait for space,
// because the data of the unfinished backup would keep it full.
func callWithRetries(ctx context.Context, operation, key string, f func(context.Context) error) error {
	allowed, _ := ctx.Value(retriesKey{}).(retries)
	began := time.Now()
	for failures := 1; ; failures++ {
		err := call(ctx, operation, key, f)
		answered := err == nil || errors.Is(err, blob.ErrNotFound) || errors.Is(err, syscall.ENOSPC)
		if answered || ctx.Err() != nil || time.Since(began) >= allowed.period {
			return err
		}
		allowed.report(err)
		select {
		case <-ctx.Done():
			return err
		case <-time.After(retry.Delay(failures, time.Second, 10*time.Second)):
		}
	}
}
