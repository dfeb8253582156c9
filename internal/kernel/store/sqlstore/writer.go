package sqlstore

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxBatch limits the updates per commit, and so the latency of the first one.
const maxBatch = 256

// maxBatchBytes ends a batch early, so that its changes fit in the feed.
const maxBatchBytes = 4 << 20

// errGoexit is returned for a callback that exits its goroutine, as testing.T.Fatal does.
var errGoexit = errors.New("update callback called runtime.Goexit")

// errNotRun is returned for the updates that were queued behind a commit with an unknown outcome.
var errNotRun = fmt.Errorf("%w: the connection was lost", store.ErrUnavailable)

// request is a queued update.
type request struct {
	ctx  context.Context
	f    func(*tx) error
	err  error
	done chan struct{}
	// taken is set by whichever comes first: the writer, to run f, or the caller, to stop waiting.
	taken atomic.Bool
	// started is true if it was the writer that set taken. It lets the writer run f again on a retry.
	started bool
}

// writer owns the only connection that writes. It implements group commit: all waiting updates
// share one transaction and one fsync.
type writer struct {
	backend Backend
	kinds   kindSet
	feed    *feed
	logger  *slog.Logger
	// layout is the last [Head.Layout] at which the stored kinds were found to match kinds.
	layout int64
	// now is the time of the current batch.
	now     time.Time
	queue   chan *request
	closing chan struct{}
	stopped chan struct{}
	// current is the request whose callback is running, if any.
	current *request
	// failure is the error of the last failed transaction. A successful write clears it.
	failure atomic.Pointer[error]
}

// submit queues f and waits for its result. Canceling ctx has no effect once f has started.
func (w *writer) submit(ctx context.Context, f func(*tx) error) error {
	r := &request{ctx: ctx, f: f, done: make(chan struct{})}
	select {
	case <-w.closing:
		return store.ErrClosed
	default:
	}
	select {
	case w.queue <- r:
		select {
		case <-r.done:
		case <-ctx.Done():
			if r.taken.CompareAndSwap(false, true) {
				return ctx.Err()
			}
			<-r.done
		}
		return r.err
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-w.closing:
		return store.ErrClosed
	}
}

// run commits batch and then queued requests, until the store is closed.
func (w *writer) run(batch []*request) {
	defer func() {
		// w.current is still set only if its callback called runtime.Goexit.
		if exited := w.current; exited != nil {
			w.restart(exited, batch)
		} else {
			close(w.stopped)
		}
	}()
	for {
		_ = w.commit(batch) // The requests have received the error.
		if err := w.backend.Maintain(); err != nil {
			w.failure.Store(&err)
		}
		select {
		case r := <-w.queue:
			batch = w.gather(r)
		case <-w.closing:
			return
		}
	}
}

// restart continues in a new goroutine after a callback called runtime.Goexit.
func (w *writer) restart(exited *request, batch []*request) {
	w.current = nil
	exited.err = errGoexit
	close(exited.done)
	go w.run(slices.DeleteFunc(batch, (*request).completed))
}

func (r *request) completed() bool {
	select {
	case <-r.done:
		return true
	default:
		return false
	}
}

// gather returns first and the requests queued behind it.
func (w *writer) gather(first *request) []*request {
	batch := []*request{first}
	for len(batch) < maxBatch {
		select {
		case r := <-w.queue:
			batch = append(batch, r)
		default:
			return batch
		}
	}
	return batch
}

// commit commits a batch and completes its requests. If the transaction fails, each request is
// retried alone, so that one cannot fail the others.
//
// If the database is unavailable, nothing is retried: the commit may have succeeded. All waiting
// requests then fail, instead of each waiting for its own timeout, and commit returns their error.
func (w *writer) commit(batch []*request) error {
	for len(batch) > 0 {
		commits, n, err := w.tryCommit(batch)
		if errors.Is(err, store.ErrUnavailable) {
			w.failure.Store(&err)
			fail(batch[:n], err)
			if errors.Is(err, store.ErrOutcomeUnknown) {
				err = errNotRun
			}
			w.failQueued(batch[n:], err)
			return err
		}
		if err != nil && len(batch) > 1 {
			for i := range batch {
				if err := w.commit(batch[i : i+1]); err != nil {
					fail(batch[i+1:], err)
					return err
				}
			}
			return nil
		}
		if err != nil {
			w.failure.Store(&err)
			// The batch has only one request; larger batches were retried above.
			batch[0].err = err
			n = 1
		}
		w.feed.publish(commits)
		for _, r := range batch[:n] {
			close(r.done)
		}
		batch = batch[n:]
	}
	return nil
}

// failQueued fails batch and the requests that are queued now.
func (w *writer) failQueued(batch []*request, err error) {
	for {
		select {
		case r := <-w.queue:
			batch = append(batch, r)
		default:
			fail(batch, err)
			return
		}
	}
}

func fail(batch []*request, err error) {
	for _, r := range batch {
		r.err = err
		close(r.done)
	}
}

// tryCommit runs the first n requests in one transaction, where n is limited by maxBatchBytes. On
// error, nothing is committed, unless the error is [store.ErrOutcomeUnknown].
func (w *writer) tryCommit(batch []*request) (commits []*commit, n int, err error) {
	recovered := false
	err = w.backend.Write(func(c WriteConn, head *Head) error {
		commits, n = nil, 0 // the backend may repeat the transaction
		if err := w.synchronize(c, head); err != nil {
			return err
		}
		// An empty transaction succeeds on any disk, so it does not show that a failure has ended.
		if w.failure.Load() != nil {
			before := c.Writes()
			defer func() { recovered = c.Writes() > before }()
		}
		vacant, err := findVacancies(c, batch)
		if err != nil {
			return err
		}
		rows := rowCache{}
		for size := 0; n < len(batch) && size < maxBatchBytes; n++ {
			commit, err := w.runRequest(c, rows, vacant, batch[n], head.Position)
			if err != nil {
				return err
			}
			if commit != nil {
				commit.rollbacks = head.Rollbacks
				commits = append(commits, commit)
				head.Revision = commit.revision
				size += commit.size
			}
		}
		return nil
	})
	if err != nil {
		return nil, n, err
	}
	if recovered && !slices.ContainsFunc(batch[:n], func(r *request) bool { return r.err != nil }) {
		w.failure.Store(nil)
	}
	return commits, n, nil
}

// synchronize advances the time and brings the feed up to date with the commits of other processes.
// It fails if another process has reindexed a kind with a different definition.
func (w *writer) synchronize(c Conn, head *Head) error {
	if now := time.Now().UTC().Truncate(time.Microsecond); now.After(head.Time) {
		head.Time = now
	}
	w.now = head.Time
	if head.Layout != w.layout {
		stale, err := w.kinds.stale(c)
		if err != nil {
			return fmt.Errorf("read kind versions: %w", err)
		}
		// Writes would leave the new indexes incomplete, and may be based on reads of removed ones.
		if len(stale) > 0 {
			return fmt.Errorf("%w: another release of Freehold has reindexed the database; run the same release on all replicas", store.ErrUnavailable)
		}
		w.layout = head.Layout
	}
	return w.feed.catchUp(c, w.kinds, head.Position)
}

// runRequest runs r in a savepoint, so that it can fail without rerunning the rest of the batch.
// The callback's error is stored in r.err. The returned error is a database error, which aborts the
// whole transaction.
func (w *writer) runRequest(conn WriteConn, rows rowCache, vacant vacancies, r *request, at Position) (*commit, error) {
	r.err = r.ctx.Err()
	if r.err != nil {
		return nil, nil
	}
	if !r.started {
		r.started = r.taken.CompareAndSwap(false, true)
	}
	if !r.started {
		return nil, nil // The caller has stopped waiting.
	}
	if err := conn.Savepoint(); err != nil {
		return nil, fmt.Errorf("create savepoint: %w", err)
	}
	t := &tx{
		conn: conn, kinds: w.kinds, revision: at.Revision, rollbacks: at.Rollbacks, rows: rows, vacant: vacant,
		writes: conn,
		now:    w.now,
		next:   at.Revision + 1,
	}
	defer func() { t.ended = true }()
	r.err = w.backend.Observe(w.call(r, t))
	if r.err != nil && t.dbErr == nil {
		clear(rows) // The cache may hold writes that are about to be undone.
		return nil, conn.Release(false)
	}
	c, err := t.finish()
	if err != nil {
		return nil, err
	}
	return c, conn.Release(true)
}

// call runs the callback and converts a panic to an error.
func (w *writer) call(r *request, t *tx) error {
	w.current = r
	err := panics.Catch(func() error { return r.f(t) })
	w.current = nil
	if p := panics.From(err); p != nil {
		w.logger.Error("store update panicked", "error", p, "stack", p.Stack)
	}
	return err
}
