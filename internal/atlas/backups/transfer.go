package backups

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/backups/repository"
)

const (
	progressInterval = 2 * time.Second
	// stallTimeout is how long a copy may make no progress.
	stallTimeout = 5 * time.Minute
	// outageLimit is how long a transfer waits for the blob store. It is shorter, so that the cause is reported.
	outageLimit = 4 * time.Minute
	// checkStallTimeout is longer, because a verification reports its progress only once for each GiB.
	checkStallTimeout = time.Hour
)

// transfer runs work, which stores in done how many of total bytes it has passed. It shows that as the
// progress of b, which the caller must clear, and cancels work if it stalls or b is deleted.
func (s *Service) transfer(ctx context.Context, b *atlas.Backup, total int64, work func(ctx context.Context, done *atomic.Int64) error) error {
	var (
		done    atomic.Int64
		outage  atomic.Pointer[error]
		monitor sync.WaitGroup
	)
	ctx, cancel := context.WithCancelCause(ctx)
	defer monitor.Wait()
	defer cancel(nil)
	monitor.Go(func() { cancel(s.monitor(ctx, b, total, &done, &outage)) })
	err := work(repository.WithRetries(ctx, outageLimit, func(err error) { outage.Store(&err) }), &done)
	if cause := context.Cause(ctx); err != nil && cause != nil && !errors.Is(err, cause) {
		return fmt.Errorf("%w: %s", cause, err.Error())
	}
	return err
}

// monitor returns why a transfer must end. outage receives the errors of the blob store that are retried.
func (s *Service) monitor(ctx context.Context, b *atlas.Backup, total int64, done *atomic.Int64, outage *atomic.Pointer[error]) error {
	ticker := time.NewTicker(progressInterval)
	defer ticker.Stop()
	progress := atlasv1.Progress{TotalBytes: total}
	advancedAt := time.Now()
	timeout := stallTimeout
	if wasStored(b) {
		timeout = checkStallTimeout
	}
	for time.Since(advancedAt) < timeout {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-ticker.C:
		}
		if n := done.Load(); n != progress.Bytes {
			progress.Bytes = n
			advancedAt = time.Now()
			outage.Store(nil)
		}
		err := s.edit(ctx, b, func(b *atlas.Backup) {
			if b.Status.State == atlasv1.BackupRunning {
				setCopying(b, outage.Load())
			}
			b.Status.Progress = &progress
		})
		if errors.Is(err, errDeleted) { // a transfer can outlast an outage of the database
			return err
		}
	}
	return fmt.Errorf("no progress for %s", timeout)
}

// setCopying marks b as running. outage is the error of the blob store that holds it up, or nil.
func setCopying(b *atlas.Backup, outage *error) {
	if outage == nil {
		setState(b, atlasv1.BackupRunning, reasonCopying, "copying the disks")
		return
	}
	setState(b, atlasv1.BackupRunning, reasonRetrying, fmt.Sprintf("waiting for the blob store: %s", *outage))
}
