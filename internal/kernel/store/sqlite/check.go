package sqlite

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// verifyRate limits the average rate of verification, in bytes per second, and so its CPU use.
	verifyRate = 256 << 10
	// verifyUnchanged is the interval of verification while the files appear unchanged.
	verifyUnchanged = time.Hour
	// verifyWait is how long Check waits for a verification that it starts.
	verifyWait = 500 * time.Millisecond
	// probeInterval limits the writes with which Check tests whether reserved blocks are usable.
	probeInterval = time.Second
	// minFree is the free space, in bytes, below which the disk counts as full.
	minFree = 256 << 10
)

// checker is the state of [database.Check].
type checker struct {
	mu      sync.Mutex
	running bool // whether a verification is in progress
	// The remaining fields describe the last verification.
	verified time.Time
	modified [2]int64      // modification times of the database and the write-ahead log
	pause    time.Duration // minimum time until the next one
	err      error
}

// Check implements [store.Store].
func (db *database) Check(ctx context.Context) error {
	if err := db.damage.err(); err != nil {
		return err
	}
	if done := db.startVerification(); done != nil {
		select {
		case <-done:
		case <-time.After(verifyWait):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if err := db.damage.err(); err != nil {
		return err
	}
	if err := db.checkFiles(); err != nil {
		return err
	}
	if db.reserve.size.Load() < minFree && db.disk.full(db.path) {
		return fmt.Errorf("%w: the disk is full; free space in the data directory", store.ErrFull)
	}
	if err := unix.Access(db.path, unix.W_OK); errors.Is(err, unix.EROFS) {
		return fmt.Errorf("write to the store: %w", err)
	}

	c := &db.checker
	c.mu.Lock()
	verifyErr := c.err
	c.mu.Unlock()
	// The empty update shows only that the writer is responsive.
	err := db.Update(ctx, func(store.Tx) error { return nil })
	return cmp.Or(db.CheckWrites(ctx), err, verifyErr)
}

// checkFiles returns an error if the open files are no longer the ones at the store's path.
func (db *database) checkFiles() error {
	db.reconnecting.RLock()
	defer db.reconnecting.RUnlock()
	return db.files.check(db.damage.remedy)
}

// startVerification starts a verification if one is due, and returns a channel that is closed when
// it ends. Otherwise it returns nil.
func (db *database) startVerification() <-chan struct{} {
	c := &db.checker
	c.mu.Lock()
	defer c.mu.Unlock()
	age := time.Since(c.verified)
	if c.running || age < c.pause || db.ctx.Err() != nil {
		return nil
	}
	files, err := statFiles(db.path)
	if err != nil || db.checkFiles() != nil {
		return nil
	}
	modified := [2]int64{files.db.ModTime().UnixNano(), files.wal.ModTime().UnixNano()}
	if modified == c.modified && age < verifyUnchanged && c.err == nil {
		return nil
	}
	c.running = true
	done := make(chan struct{})
	db.background.Go(func() {
		defer close(done)
		size, err := db.verify(db.ctx)
		if err != nil {
			err = fmt.Errorf("verify the database: %w", err)
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		c.running = false
		c.verified = time.Now()
		c.modified = modified
		c.err = err
		c.pause = time.Duration(max(1, size/verifyRate)) * time.Second
	})
	return done
}

// verify verifies the store and returns its size. It uses a new connection, because the others have
// cached pages.
func (db *database) verify(ctx context.Context) (size int64, err error) {
	db.reconnecting.RLock()
	defer db.reconnecting.RUnlock()
	defer func() { err = db.damage.observe(err) }()
	mark := readMark(db.path)
	raw, err := openConn(db.path, db.exclusive.Load())
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, raw.Close()) }()
	raw.SetInterrupt(ctx.Done())
	c := &conn{Conn: raw, strict: true}
	if err := checkFormat(c, db.path, mark); err != nil {
		return 0, err
	}
	if size, err = c.int64("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"); err != nil {
		return 0, err
	}
	return size, verify(c, db.intact)
}

// disk tracks the free space on the file system of a store.
type disk struct {
	mu       sync.Mutex
	tested   time.Time
	reserved bool // whether the last test could use reserved blocks
}

// full reports whether the file system of the file at path has less than minFree left.
func (d *disk) full(path string) bool {
	var fs unix.Statfs_t
	if unix.Statfs(path, &fs) != nil || fs.Blocks == 0 || fs.Bavail*uint64(fs.Bsize) >= minFree {
		return false
	}
	if fs.Bfree*uint64(fs.Bsize) < minFree {
		return true
	}
	// The remaining blocks are reserved. Only a write shows whether this process may use them.
	d.mu.Lock()
	defer d.mu.Unlock()
	if time.Since(d.tested) >= probeInterval {
		f, err := os.CreateTemp(filepath.Dir(path), ".space-*")
		if err == nil {
			_ = os.Remove(f.Name())
			_, err = f.Write(make([]byte, minFree))
			_ = f.Close()
		}
		d.tested = time.Now()
		d.reserved = err == nil
	}
	return !d.reserved
}

// outOfInodes reports whether no file can be created next to the one at path.
func outOfInodes(path string) bool {
	var fs unix.Statfs_t
	return unix.Statfs(path, &fs) == nil && fs.Files > 0 && fs.Ffree == 0
}
