package reconcile

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"k8s.io/client-go/util/workqueue"

	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

// runner runs one controller. The work queue hands each key to one worker at a time, and requeues a
// key that is added while it is being processed.
type runner struct {
	Controller
	log      *slog.Logger
	queue    workqueue.TypedRateLimitingInterface[string]
	debounce *debouncer
	watchers []*sourceWatcher
	metrics  *metrics
	failures failures
	// lastActive is the Unix time at which the runner started, or a reconcile last started or
	// finished.
	lastActive atomic.Int64
}

func newRunner(c Controller, s Store, log *slog.Logger) *runner {
	r := &runner{Controller: c, log: log.With("controller", c.Name)}
	r.failures.current = map[subject]failure{}
	r.queue = workqueue.NewTypedRateLimitingQueueWithConfig(
		workqueue.NewTypedItemExponentialFailureRateLimiter[string](c.BackoffMin, c.BackoffMax),
		workqueue.TypedRateLimitingQueueConfig[string]{})
	r.debounce = newDebouncer(c.Debounce, c.MaxDebounce, r.queue.Add)
	for _, src := range c.Sources {
		r.watchers = append(r.watchers, &sourceWatcher{
			source: src, store: s, log: r.log, failures: &r.failures, changed: r.debounce.touch, initial: r.debounce.now,
		})
	}
	depth := func() float64 { return float64(r.queue.Len()) }
	failing := func() float64 {
		count, _ := r.failures.summary()
		return float64(count)
	}
	r.metrics = newMetrics(c.Name, depth, failing)
	return r
}

// start starts the runner's goroutines in wg. It calls fail if a watch fails permanently.
func (r *runner) start(ctx context.Context, wg *sync.WaitGroup, fail func(error)) {
	r.lastActive.Store(time.Now().Unix())
	for _, w := range r.watchers {
		wg.Go(func() {
			if err := w.run(ctx); err != nil {
				fail(err)
			}
		})
	}
	for range r.Workers {
		wg.Go(func() { r.work(ctx) })
	}
	if r.Resync > 0 {
		wg.Go(func() { r.resync(ctx) })
	}
}

func (r *runner) close() {
	r.debounce.close()
	r.queue.ShutDown()
}

func (r *runner) work(ctx context.Context) {
	for {
		key, stopped := r.queue.Get()
		if stopped {
			return
		}
		if ctx.Err() == nil {
			r.process(ctx, key)
		}
		r.queue.Done(key)
	}
}

// process reconciles a key and requeues it according to the result.
func (r *runner) process(ctx context.Context, key string) {
	r.metrics.running.Inc()
	start := time.Now()
	r.lastActive.Store(start.Unix())
	result, err := r.call(ctx, key)
	took := time.Since(start)
	r.metrics.running.Dec()
	r.lastActive.Store(time.Now().Unix())

	if ctx.Err() != nil {
		// An interruption by shutdown is not a failure. Every key is reconciled on the next start.
		return
	}
	log := r.log.With("key", key, "took", took.Round(time.Microsecond))
	r.failures.record(subject{name: key}, err)
	delay, retry := RetryDelay(err)
	switch {
	case err == nil:
		r.metrics.observe(outcomeOK, took)
		r.queue.Forget(key)
		if result.After > 0 {
			r.queue.AddAfter(key, result.After)
		}
	case retry:
		r.metrics.observe(outcomeRetry, took)
		r.metrics.retries.Inc()
		r.queue.Forget(key)
		r.queue.AddAfter(key, delay)
		log.Debug("reconcile deferred", "reason", err, "retry_in", delay)
	default:
		outcome := outcomeError
		if p := panics.From(err); p != nil {
			outcome = outcomePanic
			log.Error("reconciler panicked", "panic", fmt.Sprint(p.Value), "stack", p.Stack)
		}
		r.metrics.observe(outcome, took)
		r.metrics.retries.Inc()
		failures := r.queue.NumRequeues(key) + 1
		r.queue.AddRateLimited(key)
		level := slog.LevelWarn
		if errors.Is(err, store.ErrConflict) {
			// Conflicts are routine; the retry reads the new state.
			level = slog.LevelDebug
		}
		log.Log(ctx, level, "reconcile failed; will retry", "error", err, "failures", failures)
	}
}

// call runs the reconciler and converts a panic to an error.
func (r *runner) call(ctx context.Context, key string) (result Result, err error) {
	if r.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, r.Timeout)
		defer cancel()
	}
	err = panics.Catch(func() (err error) {
		result, err = r.Reconciler.Reconcile(ctx, key)
		return err
	})
	return result, err
}

// resync enqueues every known key once per interval, at a per-key offset to spread the load.
func (r *runner) resync(ctx context.Context) {
	tick := time.NewTicker(r.Resync)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		due := map[string]struct{}{}
		for _, w := range r.watchers {
			w.eachKey(func(key string) { due[key] = struct{}{} })
		}
		for key := range due {
			r.queue.AddAfter(key, offset(key, r.Resync))
		}
	}
}

// offset hashes key to a duration within interval.
func offset(key string, interval time.Duration) time.Duration {
	h := fnv.New64a()
	h.Write([]byte(key))
	return time.Duration(h.Sum64() % uint64(interval))
}
