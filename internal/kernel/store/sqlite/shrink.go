package sqlite

import (
	"errors"
	"fmt"
	"os"
	"time"

	"freehold.dev/freehold/internal/kernel/diskspace"
)

const (
	// shrinkDelay is the time from a write to the next look at the size of the files.
	shrinkDelay = 10 * time.Second
	// spareBytes of free pages stay in the file for new data, which then needs no space on the disk.
	spareBytes = 2 << 20
	// maxShrinkPages limits the pages that one transaction releases, and so the time for which updates wait.
	maxShrinkPages = 256
	// autoVacuumSQL lets a file release its free pages. It applies only to an empty file. A [Snapshot] inherits it.
	autoVacuumSQL = "PRAGMA auto_vacuum = INCREMENTAL"
)

// pageUsage describes the pages of a database.
type pageUsage struct {
	pageSize, total, free int64
	// releasable is false if the file was created without autoVacuumSQL.
	releasable bool
}

func readPageUsage(c *conn) (u pageUsage, _ error) {
	err := c.QueryOnce(func(r row) error {
		u = pageUsage{pageSize: r.Int64(0), total: r.Int64(1), free: r.Int64(2), releasable: r.Int64(3) != 0}
		return nil
	}, "SELECT * FROM pragma_page_size, pragma_page_count, pragma_freelist_count, pragma_auto_vacuum")
	if err != nil {
		return u, fmt.Errorf("count free pages: %w", err)
	}
	return u, nil
}

// excess returns the number of free pages beyond spareBytes.
func (u pageUsage) excess() int64 { return u.free - spareBytes/u.pageSize }

// shouldShrink reports whether the file can release much space. A store of steady size reuses its free pages instead.
func (u pageUsage) shouldShrink() bool {
	return u.releasable && u.free > u.total/4 && u.excess()*u.pageSize > spareBytes
}

// asWriter calls f between two write transactions, with the writer's connection.
func (db *database) asWriter(f func(*conn) error) error {
	db.writing <- struct{}{}
	defer func() { <-db.writing }()
	return f(db.conns[0])
}

// shrinkLoop returns unused space to the file system, after the store was opened and after writes, until the
// store is closed. The compaction of the change log counts as a write, so a failure is retried.
func (db *database) shrinkLoop() {
	for {
		select {
		case <-time.After(shrinkDelay):
		case <-db.ctx.Done():
			return
		}
		if err := db.shrink(); err != nil {
			db.logger.Warn("shrinking the database failed; will retry", "error", err)
		}
		select {
		case <-db.written:
		case <-db.ctx.Done():
			return
		}
	}
}

// shrink releases free pages in short transactions, and then truncates the files. It never draws on the
// reserve: while a long view holds back checkpoints, it would use that up without freeing anything.
func (db *database) shrink() error {
	if !db.isIntact() {
		return nil
	}
	var u pageUsage
	err := db.asWriter(func(c *conn) (err error) {
		u, err = readPageUsage(c)
		return err
	})
	if err != nil {
		return err
	}
	if u.shouldShrink() {
		err = db.releasePages()
	}
	return errors.Join(err, db.asWriter(func(c *conn) error { return db.truncateFiles(c, u.total*u.pageSize) }))
}

func (db *database) isIntact() bool { return db.damage.err() == nil && db.checkFiles() == nil }

// releasePages moves data from the end of the file into free pages, until only spareBytes of those remain.
// Each step has to fit in the write-ahead log, so it takes smaller ones on a full disk.
func (db *database) releasePages() error {
	for step, done := int64(maxShrinkPages), false; !done && db.ctx.Err() == nil; {
		err := db.asWriter(func(c *conn) error {
			if err := checkpoint(c, "PASSIVE"); err != nil {
				return err
			}
			u, err := readPageUsage(c)
			if err != nil {
				return err
			}
			done = u.excess() <= 0
			if done {
				return nil
			}
			return c.transact(func() error { return c.script(fmt.Sprintf("PRAGMA incremental_vacuum(%d)", min(step, u.excess()))) })
		})
		switch {
		case isFull(err) && step > 1:
			step /= 4
		case err != nil:
			return fmt.Errorf("release free pages: %w", err)
		}
	}
	return nil
}

// truncateFiles cuts released pages off the database file, which a long view may have prevented before, and empties
// the write-ahead log. On a disk that is nearly full, the log keeps its space for the next updates. sizeBefore is
// the size of the database before any pages were released.
func (db *database) truncateFiles(c *conn, sizeBefore int64) error {
	u, err := readPageUsage(c)
	if err != nil {
		return err
	}
	file, err := os.Stat(db.path)
	if err != nil {
		return err
	}
	if max(sizeBefore, file.Size()) <= u.total*u.pageSize {
		return nil
	}
	mode := "PASSIVE"
	if db.hasRoom(walLimit) {
		mode = "TRUNCATE"
	}
	if err := checkpoint(c, mode); err != nil {
		return fmt.Errorf("checkpoint the write-ahead log: %w", err)
	}
	return db.reserve.refill(refillMargin) // before anything else takes the space
}

// hasRoom reports whether the disk of the store has at least that many bytes available.
func (db *database) hasRoom(bytes int64) bool {
	u, err := diskspace.Of(db.path)
	return err == nil && u.Available >= bytes
}
