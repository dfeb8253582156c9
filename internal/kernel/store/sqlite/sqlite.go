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
	"sync"
	"time"

	"freehold.dev/freehold/internal/kernel/atomicfile"
	"freehold.dev/freehold/internal/kernel/store"
)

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
	// Readers is the maximum number of concurrent views (default 4).
	Readers int
	// RecentBytes approximately limits the memory that holds recent changes for watchers (default 8
	// MiB).
	RecentBytes int
}

func (o Options) withDefaults() Options {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	o.Keep = cmp.Or(o.Keep, 24*time.Hour)
	o.KeepEntries = cmp.Or(o.KeepEntries, 10_000)
	o.CompactEvery = cmp.Or(o.CompactEvery, 10*time.Minute)
	o.Readers = cmp.Or(o.Readers, 4)
	o.RecentBytes = cmp.Or(o.RecentBytes, 8<<20)
	return o
}

const (
	writerCacheKiB = 8 << 10
	readerCacheKiB = 512
)

// database implements [store.Store].
type database struct {
	kinds   kindSet
	lock    *os.File
	writer  *writer
	feed    *feed
	readers chan *conn
	// conns holds every connection, the writer's first.
	conns []*conn

	closeOnce  sync.Once
	closeErr   error
	background sync.WaitGroup
	stop       context.CancelFunc
}

var _ store.Store = (*database)(nil)

// Open opens or creates the store at path, with mode 0600. It fails if the file is in use, is not a
// store, or was written by a newer release.
func Open(ctx context.Context, path string, options Options) (store.Store, error) {
	kinds, err := newKindSet(options.Kinds)
	if err != nil {
		return nil, fmt.Errorf("open store: %w", err)
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, fmt.Errorf("open store: %w", err)
	}
	lock, err := lockFile(ctx, path)
	if err != nil {
		return nil, err
	}
	db := &database{kinds: kinds, lock: lock}
	options = options.withDefaults()
	if err := db.prepare(path, options); err != nil {
		return nil, errors.Join(fmt.Errorf("open store %s: %w", path, explainCorruption(err)), db.release())
	}
	db.start(options)
	return db, nil
}

// prepare opens the connections and migrates the file.
func (db *database) prepare(path string, o Options) error {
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
	// Open may have created the directory too, but not in a parent that it cannot access.
	if err := atomicfile.SyncDir(filepath.Dir(filepath.Dir(path))); err != nil && !errors.Is(err, os.ErrPermission) {
		return err
	}
	c, err := connect(path, writerCacheKiB)
	if err != nil {
		return err
	}
	db.conns = append(db.conns, c)
	if err := migrate(c); err != nil {
		return err
	}
	if err := reindex(c, db.kinds); err != nil {
		return err
	}
	revision, err := lastRevision(c)
	if err != nil {
		return err
	}
	newest, err := c.int64("SELECT time FROM log ORDER BY revision DESC LIMIT 1")
	if err != nil {
		return err
	}
	db.readers = make(chan *conn, o.Readers)
	for range o.Readers {
		r, err := connect(path, readerCacheKiB)
		if err != nil {
			return err
		}
		db.conns = append(db.conns, r)
		db.readers <- r
	}
	db.feed = newFeed(revision, o.RecentBytes)
	db.writer = &writer{
		conn: c, wal: wal{path: path + "-wal", limit: walLimit},
		kinds: db.kinds, feed: db.feed, logger: o.Logger,
		revision: revision, now: time.UnixMicro(newest).UTC(),
		queue: make(chan *request), closing: make(chan struct{}), stopped: make(chan struct{}),
	}
	return nil
}

func (db *database) start(o Options) {
	ctx, stop := context.WithCancel(context.Background())
	db.stop = stop
	go db.writer.run(nil)
	db.background.Go(func() { db.compactLoop(ctx, o) })
	db.background.Go(func() { db.feed.notifyLoop(ctx.Done()) })
}

// lastRevision returns the highest revision issued so far.
func lastRevision(c *conn) (int64, error) {
	return c.int64("SELECT seq FROM sqlite_sequence WHERE name = 'log'")
}

// View implements [store.Store].
func (db *database) View(ctx context.Context, f func(store.Reader) error) error {
	return db.view(ctx, func(r *reader) error { return f(r) })
}

func (db *database) view(ctx context.Context, f func(*reader) error) (err error) {
	if err := ctx.Err(); err != nil {
		return err
	}
	select {
	case <-db.writer.closing:
		return store.ErrClosed
	default:
	}
	var c *conn
	select {
	case c = <-db.readers:
	case <-ctx.Done():
		return ctx.Err()
	case <-db.writer.closing:
		return store.ErrClosed
	}
	defer func() {
		err = explainCorruption(err)
		db.readers <- c
	}()
	if err := c.exec("BEGIN"); err != nil {
		return fmt.Errorf("begin view: %w", err)
	}
	defer func() {
		if ended := c.rollback(); err == nil {
			err = ended
		}
	}()
	revision, err := lastRevision(c)
	if err != nil {
		return fmt.Errorf("begin view: %w", err)
	}
	r := &reader{conn: c, kinds: db.kinds, revision: revision}
	defer func() { r.ended = true }()
	return f(r)
}

// Update implements [store.Store].
func (db *database) Update(ctx context.Context, f func(store.Tx) error) error {
	return db.writer.submit(ctx, func(t *tx) error { return f(t) })
}

// Close implements [store.Store]. It rejects new updates and views and waits for running ones.
func (db *database) Close() error {
	db.closeOnce.Do(func() {
		close(db.writer.closing)
		db.stop()
		<-db.writer.stopped
		db.background.Wait()
		for range cap(db.readers) {
			<-db.readers
		}
		db.closeErr = db.release()
	})
	return db.closeErr
}

// release closes the connections, which checkpoints the write-ahead log, and releases the lock.
func (db *database) release() error {
	var errs []error
	for i := len(db.conns) - 1; i >= 0; i-- {
		errs = append(errs, db.conns[i].Close())
	}
	return errors.Join(append(errs, db.lock.Close())...)
}
