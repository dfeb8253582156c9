package sqlite

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"zombiezen.com/go/sqlite"

	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxBatch limits the updates per commit, and so the latency of the first one.
const maxBatch = 256

// maxBatchBytes ends a batch early, so that its changes fit in the feed.
const maxBatchBytes = 4 << 20

// errGoexit is returned for a callback that exits its goroutine, as testing.T.Fatal does.
var errGoexit = errors.New("update callback called runtime.Goexit")

// request is a queued update.
type request struct {
	ctx  context.Context
	f    func(*tx) error
	err  error
	done chan struct{}
}

// writer owns the only connection that writes. It implements group commit: all waiting updates
// share one transaction and one fsync.
type writer struct {
	conn   *conn
	wal    wal
	kinds  kindSet
	feed   *feed
	logger *slog.Logger
	// revision is the last committed revision.
	revision int64
	// now is the time of the last batch. It never decreases, even if the clock does.
	now     time.Time
	queue   chan *request
	closing chan struct{}
	stopped chan struct{}
	// current is the request whose callback is running, if any.
	current *request
	// failure is the error of the last transaction, unless a later one has written.
	failure atomic.Pointer[error]
	// mark is the file at markPath.
	mark *os.File
	// checkFiles is called before each transaction, and afterCommit after each batch.
	checkFiles  func() error
	afterCommit func()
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
		<-r.done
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
		if exited := w.current; exited != nil {
			w.restart(exited, batch)
		} else {
			close(w.stopped)
		}
	}()
	for {
		w.commit(batch)
		w.afterCommit()
		if err := w.wal.truncateIfLarge(w.conn); err != nil {
			w.logger.Warn("write-ahead log truncation failed; will retry", "error", err)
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
	exited.err = errors.Join(errGoexit, w.conn.rollback())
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
func (w *writer) commit(batch []*request) {
	for len(batch) > 0 {
		commits, n, err := w.tryCommit(batch)
		if err != nil && len(batch) > 1 {
			for i := range batch {
				w.commit(batch[i : i+1])
			}
			return
		}
		if err != nil {
			err = writeError(err)
			w.failure.Store(&err)
			batch[0].err, n = err, 1
		}
		w.feed.publish(commits)
		for _, r := range batch[:n] {
			close(r.done)
		}
		batch = batch[n:]
	}
}

// tryCommit runs the first n requests in one transaction, where n is limited by maxBatchBytes. On
// error, nothing is committed.
func (w *writer) tryCommit(batch []*request) (commits []*commit, n int, err error) {
	revision, size := w.revision, 0
	if now := time.Now().UTC().Truncate(time.Microsecond); now.After(w.now) {
		w.now = now
	}
	if err := w.checkFiles(); err != nil {
		return nil, 0, err
	}
	recovered := false
	err = w.conn.transact(func() error {
		changed := w.changedRows()
		defer func() { recovered = w.changedRows() > changed }()
		for n < len(batch) && size < maxBatchBytes {
			c, err := w.runRequest(batch[n], revision)
			if err != nil {
				return err
			}
			if c != nil {
				commits, revision, size = append(commits, c), c.revision, size+c.size
			}
			n++
		}
		return nil
	})
	if err != nil {
		return nil, 0, err
	}
	if recovered && !slices.ContainsFunc(batch[:n], func(r *request) bool { return r.err != nil }) {
		w.failure.Store(nil)
	}
	if revision != w.revision {
		writeMark(w.mark, revision)
	}
	w.revision = revision
	return commits, n, nil
}

// changedRows returns the number of rows that the connection has written, or 0 if there is no
// failure to recover from. An empty transaction succeeds on any disk, so it proves nothing.
func (w *writer) changedRows() int64 {
	if w.failure.Load() == nil {
		return 0
	}
	n, _ := w.conn.int64("SELECT total_changes()")
	return n
}

// runRequest runs r in a savepoint, so that it can fail without rerunning the rest of the batch.
// The callback's error is stored in r.err. The returned error is a database error, which aborts the
// whole transaction.
func (w *writer) runRequest(r *request, revision int64) (*commit, error) {
	if r.err = r.ctx.Err(); r.err != nil {
		return nil, nil
	}
	if err := w.conn.exec("SAVEPOINT request"); err != nil {
		return nil, err
	}
	t := &tx{
		reader: reader{conn: w.conn, kinds: w.kinds, revision: revision},
		now:    w.now,
		next:   revision + 1,
	}
	defer func() { t.ended = true }()
	r.err = w.conn.damage.observe(w.call(r, t))
	var c *commit
	if r.err == nil || t.dbErr != nil {
		var err error
		if c, err = t.finish(); err != nil {
			return nil, err
		}
	} else if err := w.conn.exec("ROLLBACK TO request"); err != nil {
		return nil, err
	}
	return c, w.conn.exec("RELEASE request")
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

// writeError converts a database error to a store error.
func writeError(err error) error {
	if isFull(err) {
		return fmt.Errorf("%w: %w", store.ErrFull, err)
	}
	return fmt.Errorf("write to the store: %w", err)
}

// isFull reports whether err is due to a lack of space.
func isFull(err error) bool {
	code := sqlite.ErrCode(err)
	return code.ToPrimary() == sqlite.ResultFull || code == sqlite.ResultIOErrSHMSize || code == sqlite.ResultIOErrSHMOpen ||
		errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}
