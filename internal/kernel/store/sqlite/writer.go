package sqlite

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"slices"
	"syscall"
	"time"

	"zombiezen.com/go/sqlite"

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
			batch[0].err, n = writeError(err), 1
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
	err = w.conn.transact(func() error {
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
	w.revision = revision
	return commits, n, nil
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
	r.err = w.call(r, t)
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
func (w *writer) call(r *request, t *tx) (err error) {
	defer func() {
		if p := recover(); p != nil {
			w.current = nil
			err = fmt.Errorf("panic in a store update: %v\n%s", p, debug.Stack())
		}
	}()
	w.current = r
	err = r.f(t)
	w.current = nil
	return err
}

// writeError converts a database error to a store error.
func writeError(err error) error {
	if sqlite.ErrCode(err).ToPrimary() == sqlite.ResultFull || errors.Is(err, syscall.ENOSPC) {
		return fmt.Errorf("%w: %w", store.ErrFull, err)
	}
	return fmt.Errorf("write to the store: %w", explainCorruption(err))
}

// explainCorruption adds a remedy to corruption errors and returns other errors unchanged.
func explainCorruption(err error) error {
	switch sqlite.ErrCode(err).ToPrimary() {
	case sqlite.ResultCorrupt, sqlite.ResultNotADB:
		return fmt.Errorf("database file is corrupt: stop the server and restore the data directory from a backup: %w", err)
	}
	return err
}
