// Package sqlite implements a store in a single SQLite file.
//
// One goroutine performs all writes, with group commit, and a pool of connections serves reads. The
// write-ahead log is synced before an update returns.
package sqlite

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// Options configures a store. Zero fields take their defaults.
type Options struct {
	// These six are as in [sqlstore.Options].
	Kinds        []store.Kind
	Logger       *slog.Logger
	Keep         time.Duration
	KeepEntries  int
	CompactEvery time.Duration
	RecentBytes  int

	// Readers is the maximum number of concurrent views (default 4).
	Readers int
	// MustExist makes Open fail instead of creating a store. Set it if other files show that there
	// has been one.
	MustExist bool
	// Reserve sets space aside in a file beside the store, and uses it for updates once the disk is full.
	Reserve bool
	// Verify makes Open read the whole store and fail if it is corrupt.
	Verify bool
	// Intact, if set, reports whether data is a well-formed value of the named blob, or row of the
	// named table. Verification cannot otherwise tell.
	Intact func(name string, data []byte) bool
	// Remedy is the recovery advice that is included in [store.ErrCorrupt] errors.
	Remedy string
}

func (o Options) withDefaults() Options {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	o.Remedy = cmp.Or(o.Remedy, "restore the data directory from a backup")
	o.Readers = cmp.Or(o.Readers, 4)
	return o
}

const (
	writerCacheKiB = 8 << 10
	readerCacheKiB = 512
)

// database implements [store.Store] and [sqlstore.Backend].
type database struct {
	*sqlstore.Store
	logger *slog.Logger
	lock   *os.File
	// writing is held by whoever uses the first connection, head, wal or reserve; see asWriter.
	writing chan struct{}
	// written has a value if there was a write since shrinkLoop last woke.
	written chan struct{}
	head    sqlstore.Head
	wal     wal
	readers chan *conn
	// conns holds every connection, the writer's first.
	conns []*conn

	path    string
	intact  func(name string, data []byte) bool
	mark    *os.File
	damage  *damage
	checker checker
	disk    disk
	reserve reserve
	// exclusive is set while the connections are exclusive; see openConn.
	exclusive atomic.Bool
	// reconnecting is locked while the connections and files are replaced.
	reconnecting sync.RWMutex
	files        *openFiles

	closeOnce  sync.Once
	closeErr   error
	background sync.WaitGroup
	ctx        context.Context // of the background work
	stop       context.CancelFunc
}

var _ store.Store = (*database)(nil)

// Open opens or creates the store at path, with mode 0600. It fails if the file is in use or is not a
// store. It returns [store.ErrVersion], without changing any file, if the schema version differs, and
// [store.ErrCorrupt] if the store has been lost or has lost committed updates.
func Open(ctx context.Context, path string, options Options) (store.Store, error) {
	options = options.withDefaults()
	db, err := newDatabase(options)
	if err != nil {
		return nil, fmt.Errorf("open store: %w", err)
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, fmt.Errorf("open store: %w", err)
	}
	// If path is a symbolic link, SQLite keeps its log next to the target. The lock belongs there too.
	link := path
	if path, err = fspath.Target(link); err != nil {
		return nil, fmt.Errorf("open store: %w", err)
	}
	if err := CheckVersion(path); err != nil {
		return nil, fmt.Errorf("open store %s: %w", path, err)
	}
	if db.lock, err = lockFile(ctx, path); err != nil {
		return nil, err
	}
	if options.Reserve {
		db.reserve.open(path)
	}
	err = db.prepare(path, markedPath(link, path), options)
	if err == nil && options.Verify {
		_, err = db.verify(ctx)
	}
	if err != nil {
		if isFull(err) || outOfInodes(path) {
			err = fmt.Errorf("%w: free space and inodes on its disk: %w", store.ErrFull, err)
		}
		err = explainMove(db.damage.observe(err), link, path)
		return nil, errors.Join(fmt.Errorf("open store %s: %w", path, err), db.release())
	}
	db.damage.logger = options.Logger // Corruption found after Open is logged.
	db.refillIfDue()
	db.ctx, db.stop = context.WithCancel(context.Background())
	db.Start(db.head.Revision)
	db.background.Go(db.shrinkLoop)
	return db, nil
}

func newDatabase(o Options) (db *database, err error) {
	db = &database{logger: o.Logger, writing: make(chan struct{}, 1), written: make(chan struct{}, 1)}
	db.Store, err = sqlstore.New(db, sqlstore.Options{
		Kinds: o.Kinds, Logger: o.Logger, Keep: o.Keep, KeepEntries: o.KeepEntries, CompactEvery: o.CompactEvery, RecentBytes: o.RecentBytes,
	})
	return db, err
}

// prepare opens the connections and, in a new file, creates the tables. marked is the result of [markedPath].
func (db *database) prepare(path, marked string, o Options) error {
	db.path, db.intact = path, o.Intact
	db.damage = &damage{remedy: o.Remedy, logger: slog.New(slog.DiscardHandler)}
	if o.MustExist || existed(path) || existed(marked) {
		if err := requireContent(path); err != nil {
			return err
		}
	}
	// SQLite creates its auxiliary files with the mode of the database file.
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	if err := errors.Join(f.Chmod(0o600), f.Close()); err != nil {
		return err
	}
	if err := atomicfile.SyncDir(filepath.Dir(path)); err != nil {
		return err
	}
	// Sync the parent in case Open created the directory. Ignore a permission error: Open cannot have
	// created a directory in an inaccessible parent.
	if err := atomicfile.SyncDir(filepath.Dir(filepath.Dir(path))); err != nil && !errors.Is(err, os.ErrPermission) {
		return err
	}
	for range 1 + o.Readers {
		db.conns = append(db.conns, &conn{damage: db.damage})
	}
	if err := db.connect(); err != nil {
		return err
	}
	c := db.conns[0]
	mark := readMark(marked)
	c.strict = true
	defer func() { c.strict = false }()
	if err := ensureSchema(c, o.MustExist || mark > 0); err != nil {
		return err
	}
	if err := checkRevision(c, marked, mark); err != nil {
		return err
	}
	err = db.transactWithReserve(func() error {
		_, err := db.Reindex(c)
		return err
	})
	if err != nil {
		return err
	}
	revision, err := lastRevision(c)
	if err != nil {
		return err
	}
	newest, err := c.int64("SELECT time FROM log ORDER BY revision DESC LIMIT 1")
	if err != nil {
		return fmt.Errorf("read time of last commit: %w", err)
	}
	db.mark, err = openBeside(path, markSuffix)
	if err != nil && !isFull(err) {
		return err
	}
	// Keep an existing mark until the first commit. The caller may yet find that this is the wrong
	// database, and a higher mark would then make the right one look incomplete.
	writeMark(db.mark, cmp.Or(mark, revision))
	db.readers = make(chan *conn, o.Readers)
	for _, r := range db.conns[1:] {
		db.readers <- r
	}
	db.head = sqlstore.Head{Revision: revision, Time: time.UnixMicro(newest).UTC()}
	db.wal = wal{path: db.files.walPath, limit: walLimit}
	return nil
}

// connect opens all connections, closing any that are open. It uses exclusive connections if there
// is no space for the index of the write-ahead log, so that a full disk can be read.
func (db *database) connect() error {
	err := db.connectAll(false)
	if isFull(err) {
		err = db.connectAll(true)
	}
	return err
}

func (db *database) connectAll(exclusive bool) error {
	if err := db.disconnect(); err != nil {
		return err
	}
	for i, c := range db.conns {
		cacheKiB := readerCacheKiB
		if i == 0 {
			cacheKiB = writerCacheKiB
		}
		opened, err := connect(db.path, cacheKiB, exclusive)
		if err != nil {
			return err
		}
		c.Conn = opened.Conn
		// The first read opens the write-ahead log.
		if err := c.Exec("PRAGMA user_version"); err != nil {
			return err
		}
	}
	files, err := statFiles(db.path)
	if err == nil {
		db.files = files
		db.exclusive.Store(exclusive)
	}
	return err
}

// disconnect closes the connections, which checkpoints the write-ahead log.
func (db *database) disconnect() error {
	var errs []error
	for _, c := range slices.Backward(db.conns) {
		if c.Conn != nil {
			errs = append(errs, c.Close())
			c.Conn = nil
		}
	}
	return errors.Join(errs...)
}

// leaveExclusive replaces exclusive connections once there is space, so that other processes can
// read the store again. The writer calls it between transactions. It does nothing while a view is
// running.
func (db *database) leaveExclusive() error {
	if !db.exclusive.Load() || db.disk.full(db.path) || db.checkFiles() != nil {
		return nil
	}
	if !db.reconnecting.TryLock() {
		return nil
	}
	defer db.reconnecting.Unlock()
	// Take every reader out of the pool until this function returns.
	for range cap(db.readers) {
		select {
		case r := <-db.readers:
			defer func() { db.readers <- r }()
		default:
			return nil
		}
	}
	err := db.connect()
	if err != nil {
		db.logger.Error("reopening the store failed", "error", err)
	}
	return err
}

// lastRevision returns the highest revision issued so far.
func lastRevision(c *conn) (int64, error) {
	revision, err := c.int64("SELECT seq FROM sqlite_sequence WHERE name = 'log'")
	if err != nil {
		return 0, fmt.Errorf("read revision: %w", err)
	}
	return revision, nil
}

// Read implements [sqlstore.Backend].
func (db *database) Read(ctx context.Context, f func(sqlstore.Conn, sqlstore.Position) error) (err error) {
	var c *conn
	select {
	case c = <-db.readers:
	case <-ctx.Done():
		return ctx.Err()
	case <-db.ctx.Done():
		return store.ErrClosed
	}
	defer func() {
		err = db.damage.observe(err)
		db.readers <- c
	}()
	if err := c.Exec("BEGIN"); err != nil {
		return fmt.Errorf("begin view: %w", err)
	}
	defer func() {
		if rollbackErr := c.rollback(); err == nil {
			err = rollbackErr
		}
	}()
	revision, err := lastRevision(c)
	if err != nil {
		return fmt.Errorf("begin view: %w", err)
	}
	return f(c, sqlstore.Position{Revision: revision})
}

// Write implements [sqlstore.Backend].
func (db *database) Write(f func(sqlstore.WriteConn, *sqlstore.Head) error) error {
	select {
	case db.written <- struct{}{}:
	default:
	}
	return db.asWriter(func(c *conn) error { return db.write(c, f) })
}

func (db *database) write(c *conn, f func(sqlstore.WriteConn, *sqlstore.Head) error) error {
	head := db.head
	err := db.checkFiles()
	if err == nil {
		err = db.transactWithReserve(func() error {
			head = db.head
			return f(c, &head)
		})
	}
	switch {
	case isFull(err):
		return fmt.Errorf("%w: %w", store.ErrFull, err)
	case err != nil:
		return fmt.Errorf("write to the store: %w", err)
	case head.Revision != db.head.Revision:
		writeMark(db.mark, head.Revision)
	}
	db.head = head
	return nil
}

// Observe implements [sqlstore.Backend].
func (db *database) Observe(err error) error { return db.damage.observe(err) }

// Maintain implements [sqlstore.Backend].
func (db *database) Maintain() error { return db.asWriter(db.maintain) }

func (db *database) maintain(c *conn) error {
	if err := db.leaveExclusive(); err != nil {
		return err
	}
	db.refillIfDue()
	if err := db.wal.truncateIfLarge(c); err != nil {
		db.logger.Warn("write-ahead log truncation failed; will retry", "error", err)
	}
	return nil
}

// Close implements [store.Store]. It rejects new updates and views and waits for running ones.
func (db *database) Close() error {
	db.closeOnce.Do(func() {
		db.checker.mu.Lock() // No verification starts after this.
		db.stop()
		db.checker.mu.Unlock()
		db.Stop()
		db.background.Wait()
		for range cap(db.readers) {
			<-db.readers
		}
		// Closing deletes the write-ahead log. Keep its space for the next start, if the reserve lacks any.
		err := db.disconnect()
		_ = db.reserve.refill(0)
		db.closeErr = errors.Join(err, db.release())
	})
	return db.closeErr
}

// release closes the connections and releases the lock.
func (db *database) release() error {
	_ = db.mark.Close() // may be nil
	return errors.Join(db.disconnect(), db.lock.Close())
}
