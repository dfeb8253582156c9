package audit

import (
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// queueSize limits pending entries. Further entries are dropped and counted.
	queueSize = 4096
	// maxBatch limits the entries per transaction.
	maxBatch      = 256
	retryInterval = time.Second
	// The rate limit for entries of unauthenticated callers.
	anonymousBurst = 200
	anonymousEvery = time.Second
	// The rate limit for each user's rejected requests, which could otherwise displace other entries.
	rejectedBurst = 1000
	rejectedEvery = time.Second
	// maxName limits names, which a rejected request takes from its unvalidated path.
	maxName = 1024
)

// Recorder writes entries asynchronously, so that it never delays a response. Entries are lost if
// the queue overflows or the process crashes.
type Recorder struct {
	store  store.Store
	logger *slog.Logger
	now    func() time.Time
	queue  chan Entry

	anonymous *rate.Limiter
	rejected  *ratelimit.Keyed[string]
	dropped   atomic.Int64
	// failure is the error of the write that is being retried.
	failure atomic.Pointer[error]
}

// NewRecorder returns a Recorder. Call Run to start writing.
func NewRecorder(s store.Store, logger *slog.Logger, now func() time.Time) *Recorder {
	return &Recorder{store: s, logger: logger, now: now, queue: make(chan Entry, queueSize),
		anonymous: rate.NewLimiter(rate.Every(anonymousEvery), anonymousBurst),
		rejected:  ratelimit.New[string](rejectedBurst, rejectedEvery, now)}
}

// Record timestamps and queues e. It does not block: it drops e if the queue is full or a rate limit
// is exceeded.
func (r *Recorder) Record(e Entry) {
	e.Time = r.now().UTC()
	e.Name = fmt.Sprintf("%.*s", maxName, e.Name)
	if !r.allow(e) {
		r.dropped.Add(1)
		return
	}
	select {
	case r.queue <- e:
	default:
		r.dropped.Add(1)
	}
}

func (r *Recorder) allow(e Entry) bool {
	if e.Principal == "" {
		return r.anonymous.AllowN(r.now(), 1)
	}
	return e.Outcome != Rejected || r.rejected.Take(e.Principal) == 0
}

// Run writes entries until ctx is done, and then flushes the queue.
func (r *Recorder) Run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return r.flush(context.WithoutCancel(ctx))
		case e := <-r.queue:
			r.write(ctx, r.batch(e))
		}
	}
}

// batch returns first and the entries queued behind it.
func (r *Recorder) batch(first Entry) []Entry {
	batch := []Entry{first}
	for len(batch) < maxBatch {
		select {
		case e := <-r.queue:
			batch = append(batch, e)
		default:
			return batch
		}
	}
	return batch
}

// write stores a batch, retrying until ctx is done.
func (r *Recorder) write(ctx context.Context, batch []Entry) {
	for logged := false; ; logged = true {
		err := r.append(context.WithoutCancel(ctx), batch)
		if err == nil {
			r.failure.Store(nil)
			r.logDropped()
			return
		}
		r.failure.Store(&err)
		if !logged {
			r.logger.Warn("writing audit entries failed; will retry", slog.String("error", err.Error()), slog.Int("entries", len(batch)))
		}
		select {
		case <-ctx.Done():
			r.dropped.Add(int64(len(batch)))
			return
		case <-time.After(retryInterval):
		}
	}
}

// Health returns an error while entries cannot be written.
func (r *Recorder) Health() (string, error) {
	if err := r.failure.Load(); err != nil {
		return "", fmt.Errorf("write audit entries: %w", *err)
	}
	return fmt.Sprintf("%d entries queued", len(r.queue)), nil
}

func (r *Recorder) append(ctx context.Context, batch []Entry) error {
	return r.store.Update(ctx, func(tx store.Tx) error {
		for _, e := range batch {
			if err := Append(tx, e); err != nil {
				return err
			}
		}
		return nil
	})
}

// flush writes the queued entries without retrying.
func (r *Recorder) flush(ctx context.Context) error {
	for {
		select {
		case e := <-r.queue:
			batch := r.batch(e)
			if err := r.append(ctx, batch); err != nil {
				r.logger.Warn("writing audit entries failed during shutdown", slog.String("error", err.Error()), slog.Int("entries", len(batch)))
				return nil
			}
		default:
			r.logDropped()
			return nil
		}
	}
}

func (r *Recorder) logDropped() {
	if n := r.dropped.Swap(0); n > 0 {
		r.logger.Warn("audit entries were dropped", slog.Int64("dropped", n))
	}
}
