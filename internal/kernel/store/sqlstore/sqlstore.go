// Package sqlstore implements [store.Store] on SQL tables: the encoding of objects, transactions with
// group commit, list queries, the change log, watches and compaction.
//
// Packages sqlite and postgres supply the schema, the connections and, for a database that several
// processes share, notification.
package sqlstore

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// Row is the current row of a query. The results of its methods do not alias the row.
type Row interface {
	Int64(column int) int64
	Text(column int) string
	// Bytes never returns nil.
	Bytes(column int) []byte
}

// Conn runs statements in SQLite's dialect. Arguments are strings, byte slices, ints or int64s.
// Strings compare bytewise. A Conn is not safe for concurrent use.
type Conn interface {
	// Query calls each for every row, until it returns an error. The prepared statement is cached
	// for the life of the connection, so sql must come from a small set.
	Query(each func(Row) error, sql string, args ...any) error
	// QueryOnce is like Query but does not cache the statement.
	QueryOnce(each func(Row) error, sql string, args ...any) error
	// Exec runs a statement that returns no rows. It may defer the statement until the next query or
	// the commit, which then returns its error.
	Exec(sql string, args ...any) error
}

// WriteConn is a connection in a write transaction.
type WriteConn interface {
	Conn
	// Insert is like Exec, but binds the first parameter to a new ID for the table "objects" or
	// "entries", and returns it. IDs increase in commit order.
	Insert(table, sql string, args ...any) (id int64, err error)
	// HasRows runs a query once for each list of arguments, all in one round trip, and reports which
	// runs returned a row.
	HasRows(sql string, args [][]any) ([]bool, error)
	// Savepoint starts a nested transaction. There is at most one at a time.
	Savepoint() error
	// Release ends the nested transaction, and undoes it unless keep is set.
	Release(keep bool) error
	// Writes returns a counter that increases when the connection writes to the database.
	Writes() int64
}

// Position is a point in the history of a database.
type Position struct {
	// Revision is the highest revision issued so far.
	Revision int64
	// Rollbacks is the value of [store.Reader.Rollbacks]. It is not stored.
	Rollbacks int64
}

// Head is the state that each write transaction hands to the next.
type Head struct {
	Position
	// Time is the time of the last transaction. It never decreases, even if the clock does.
	Time time.Time
	// Layout changes when a process that shares the database reindexes a kind.
	Layout int64
}

// UnusedRevision returns a revision beyond those that another copy of a store may have issued since it
// was at revision. It is now in Unix microseconds, which advance faster than any store commits, and which
// JavaScript represents exactly.
func UnusedRevision(revision int64, now time.Time) int64 {
	if now.UnixMicro() > revision {
		return now.UnixMicro()
	}
	// A clock is or was wrong. The distance is random, because an earlier skip may have been lost too.
	const minSkip = 1 << 32
	return revision + minSkip + rand.Int64N(minSkip)
}

// Skip advances to an [UnusedRevision] with one empty log entry. Watches pass over the revisions in between,
// and resuming from one of them fails with [store.ErrUnknownRevision].
func (h *Head) Skip(c Conn) error {
	h.Revision = UnusedRevision(h.Revision, time.Now())
	return c.Exec(appendLogSQL, h.Revision, h.Time.UnixMicro(), encodeChanges(nil, nil))
}

const appendLogSQL = "INSERT INTO log (revision, time, changes) VALUES (?, ?, ?)"

// Backend is a database that has the store's tables.
type Backend interface {
	// Read calls f with a connection that sees a snapshot at the given position.
	Read(ctx context.Context, f func(c Conn, at Position) error) error
	// Write calls f in a transaction that excludes all other writers. If f returns nil, Write
	// commits the transaction and the changes to head. It may roll back and call f again if the
	// transaction fails for lack of space. It is not called concurrently. After
	// an error, nothing was committed, unless the error is [store.ErrOutcomeUnknown].
	Write(f func(c WriteConn, head *Head) error) error
	// Observe inspects the result of an update's callback, and returns it with any added detail.
	Observe(err error) error
	// Maintain is called between write transactions. An error counts as a failed write.
	Maintain() error
}

// Options configures a store. Zero fields take their defaults.
type Options struct {
	Kinds []store.Kind
	// Logger, if set, receives background errors.
	Logger *slog.Logger
	// Automatic compaction retains log entries younger than Keep (default 24h), and at least
	// KeepEntries of them (default 10,000).
	Keep        time.Duration
	KeepEntries int
	// CompactEvery is the interval of automatic compaction (default 10m).
	CompactEvery time.Duration
	// RecentBytes approximately limits the memory that holds recent changes for watchers (default 8
	// MiB).
	RecentBytes int
	// ReadAhead is about how many bytes a watcher that has fallen behind reads from the log table at
	// a time. The default, one batch, suits a database without round trips.
	ReadAhead int
}

// Store implements [store.Store] except for Check and Close, which each backend adds.
type Store struct {
	backend Backend
	options Options
	kinds   kindSet
	writer  *writer
	feed    *feed
	// probed is when CheckWrites last wrote, in Unix nanoseconds.
	probed atomic.Int64

	background sync.WaitGroup
	stop       context.CancelFunc
}

// New returns a store on b. The caller must call [Store.Reindex] and then [Store.Start].
func New(b Backend, o Options) (*Store, error) {
	kinds, err := newKindSet(o.Kinds)
	if err != nil {
		return nil, err
	}
	o.Logger = cmp.Or(o.Logger, slog.New(slog.DiscardHandler))
	o.Keep = cmp.Or(o.Keep, 24*time.Hour)
	o.KeepEntries = cmp.Or(o.KeepEntries, 10_000)
	o.CompactEvery = cmp.Or(o.CompactEvery, 10*time.Minute)
	db := &Store{backend: b, options: o, kinds: kinds, feed: newFeed(cmp.Or(o.RecentBytes, 8<<20))}
	db.writer = &writer{
		backend: b, kinds: kinds, feed: db.feed, logger: o.Logger,
		queue: make(chan *request), closing: make(chan struct{}), stopped: make(chan struct{}),
	}
	return db, nil
}

// Start starts the writer and the background work, on a database that has reached revision.
func (db *Store) Start(revision int64) {
	ctx, stop := context.WithCancel(context.Background())
	db.stop = stop
	db.feed.first = revision + 1
	go db.writer.run(nil)
	db.background.Go(func() { db.compactLoop(ctx) })
	db.background.Go(func() { db.feed.notifyLoop(ctx.Done()) })
}

// Stop rejects new updates and views, and waits for running updates. It must be called only once.
func (db *Store) Stop() {
	close(db.writer.closing)
	db.stop()
	<-db.writer.stopped
	db.background.Wait()
}

// View implements [store.Store].
func (db *Store) View(ctx context.Context, f func(store.Reader) error) error {
	return db.view(ctx, func(r *reader) error { return f(r) })
}

func (db *Store) view(ctx context.Context, f func(*reader) error) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	select {
	case <-db.writer.closing:
		return store.ErrClosed
	default:
	}
	return db.backend.Read(ctx, func(c Conn, at Position) error {
		r := &reader{conn: c, kinds: db.kinds, revision: at.Revision, rollbacks: at.Rollbacks, ctx: ctx}
		defer func() { r.ended = true }()
		return f(r)
	})
}

// Update implements [store.Store].
func (db *Store) Update(ctx context.Context, f func(store.Tx) error) error {
	return db.writer.submit(ctx, func(t *tx) error { return f(t) })
}

// CatchUp delivers to watchers what other processes have committed, up to the given position.
func (db *Store) CatchUp(c Conn, to Position) error {
	return db.feed.catchUp(c, db.kinds, to)
}

// probeInterval limits the writes with which CheckWrites tests whether a failure has ended.
const probeInterval = time.Second

// CheckWrites returns the error of the last failed transaction, or nil if a write has succeeded since.
// After a failure, it attempts a write of its own at most once per probeInterval.
func (db *Store) CheckWrites(ctx context.Context) error {
	if db.writer.failure.Load() == nil {
		return nil
	}
	var err error
	lastProbe := db.probed.Load()
	now := time.Now()
	probeDue := now.Sub(time.Unix(0, lastProbe)).Abs() >= probeInterval
	if probeDue && db.probed.CompareAndSwap(lastProbe, now.UnixNano()) {
		err = db.Update(ctx, func(tx store.Tx) error {
			const name = "system/readiness"
			return errors.Join(tx.PutBlob(name, []byte("probe")), tx.DeleteBlob(name))
		})
	}
	if failure := db.writer.failure.Load(); failure != nil {
		return *failure
	}
	return err
}

// queryInt returns the integer result of a query, or 0 if there is no row.
func queryInt(c Conn, sql string, args ...any) (n int64, err error) {
	err = c.Query(func(r Row) error {
		n = r.Int64(0)
		return nil
	}, sql, args...)
	return n, err
}
