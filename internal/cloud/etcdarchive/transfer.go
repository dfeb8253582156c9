package etcdarchive

import (
	"context"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

const (
	reportInterval = 2 * time.Second
	// StallTimeout is how long a transfer may make no progress.
	StallTimeout = 2 * time.Minute
)

type counter struct{ atomic.Int64 }

func (c *counter) Write(p []byte) (int, error) {
	c.Add(int64(len(p)))
	return len(p), nil
}

// Transfer runs f, which must write the bytes that it moves to progress, and periodically passes
// their number to report. It cancels f if report returns an error or the transfer stalls.
func Transfer(ctx context.Context, report func(bytes int64) error, f func(ctx context.Context, progress io.Writer) error) error {
	var (
		moved counter
		wg    sync.WaitGroup
	)
	defer wg.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	wg.Go(func() {
		last := int64(0)
		movedAt := time.Now()
		for {
			select {
			case <-ctx.Done():
				return
			case <-time.After(reportInterval):
			}
			if n := moved.Load(); n != last {
				last = n
				movedAt = time.Now()
			}
			if time.Since(movedAt) >= StallTimeout {
				cancel(fmt.Errorf("the transfer made no progress for %s", StallTimeout))
			} else if err := report(last); err != nil {
				cancel(err)
			}
		}
	})
	err := f(ctx, &moved)
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}
