package sqlite

import (
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/diskspace"
)

const (
	reserveSuffix = ".reserve"
	// maxReserve is the size of the reserve, unless that exceeds a sixteenth of the file system.
	maxReserve = 32 << 20
	// reserveStep is how much of the reserve is released at a time. It is small, because whatever has
	// filled the disk may take the part that the store does not use at once.
	reserveStep = 128 << 10
	// refillMargin is the free space that refilling leaves while the store is open.
	refillMargin   = 1 << 20
	refillInterval = time.Second
)

// reserve is a file that occupies space until the store needs it. It is only a precaution, so its
// failures are not those of the store. The zero value holds nothing. Except for size, it belongs to
// the writer.
type reserve struct {
	path     string // of the database
	size     atomic.Int64
	refilled time.Time
}

// open finds the reserve of the database at path, without creating one. On a full disk, it releases
// enough to open the database.
func (r *reserve) open(path string) {
	r.path = path
	if info, err := os.Stat(path + reserveSuffix); err == nil {
		r.size.Store(info.Size())
	}
	if u, err := diskspace.Of(path); err == nil && u.Available < reserveStep {
		r.release(reserveStep)
	}
}

// release frees up to n bytes, and reports whether it freed any.
func (r *reserve) release(n int64) bool {
	info, err := os.Stat(r.path + reserveSuffix)
	if r.path == "" || err != nil || info.Size() == 0 {
		r.size.Store(0)
		return false
	}
	size := max(info.Size()-n, 0)
	if os.Truncate(r.path+reserveSuffix, size) != nil {
		r.size.Store(0)
		return false
	}
	r.size.Store(size)
	return true
}

// refill grows the file toward its full size, but leaves margin bytes free.
func (r *reserve) refill(margin int64) error {
	if r.path == "" {
		return nil
	}
	r.refilled = time.Now()
	u, err := diskspace.Of(r.path)
	if err != nil {
		return err
	}
	var size int64
	if info, err := os.Stat(r.path + reserveSuffix); err == nil {
		size = info.Size()
	}
	r.size.Store(size)
	missing := min(min(maxReserve, u.Total/16)-size, u.Available-margin)
	if missing <= 0 {
		return nil
	}
	f, err := openBeside(r.path, reserveSuffix)
	if err != nil {
		return fmt.Errorf("open the reserve: %w", err)
	}
	defer func() { _ = f.Close() }()
	err = unix.Fallocate(int(f.Fd()), 0, size, missing)
	if errors.Is(err, unix.EOPNOTSUPP) {
		_, err = f.WriteAt(make([]byte, missing), size)
	}
	if err != nil {
		return fmt.Errorf("grow the reserve: %w", err)
	}
	r.size.Store(size + missing)
	return nil
}

// refillIfDue refills the reserve, at most once in each refillInterval.
func (db *database) refillIfDue() {
	if time.Since(db.reserve.refilled) < refillInterval {
		return
	}
	if err := db.reserve.refill(refillMargin); err != nil {
		db.logger.Debug("refilling the reserve failed; will retry", "error", err)
	}
}

// transactWithReserve runs f in a transaction of the writer. While that fails for lack of space, it
// makes room and runs f again: first by reusing the write-ahead log, then by releasing the reserve.
func (db *database) transactWithReserve(f func() error) error {
	c := db.conns[0]
	err := c.transact(f)
	if db.reserve.path == "" {
		return err
	}
	for step := int64(0); isFull(err); step = max(2*step, reserveStep) {
		if step > 0 && !db.reserve.release(step) {
			break
		}
		_ = checkpoint(c, "RESTART") // may need space itself; the next round releases more
		err = c.transact(f)
	}
	return err
}
