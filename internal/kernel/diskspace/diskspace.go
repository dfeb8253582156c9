// Package diskspace keeps bulk data from using the last free space of a file system, which the
// database needs.
package diskspace

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"
)

// Usage describes a file system. It is zero for one that does not report its size.
type Usage struct {
	// Total and Available are in bytes. Available excludes the blocks that only root may use.
	Total, Available int64
}

// Of returns the usage of the file system that holds path, or would hold it if it were created.
func Of(path string) (Usage, error) {
	var stat unix.Statfs_t
	err := unix.Statfs(path, &stat)
	if parent := filepath.Dir(path); errors.Is(err, fs.ErrNotExist) && parent != path {
		return Of(parent)
	}
	if err != nil {
		return Usage{}, fmt.Errorf("get the free space of %s: %w", path, err)
	}
	block := uint64(stat.Bsize)
	return Usage{Total: int64(stat.Blocks * block), Available: int64(stat.Bavail * block)}, nil
}

// Floor returns the number of bytes that bulk data must leave available.
func (u Usage) Floor() int64 { return min(u.Total/8, 256<<20) }

// Low reports whether the available space is approaching the floor, or is below it.
func (u Usage) Low() bool { return u.Available < min(u.Total/4, 2<<30) }

// Admit returns a [*FullError] if writing size bytes would leave less than the floor.
func (u Usage) Admit(size int64) error {
	if u.Total == 0 || size <= u.Available-u.Floor() {
		return nil
	}
	return &FullError{Floor: u.Floor()}
}

// FullError refuses a write. It matches [syscall.ENOSPC]. Its message names no path and no amount
// that keeps changing, so that it can be shown to clients and stored in a condition.
type FullError struct{ Floor int64 }

func (e *FullError) Error() string {
	return fmt.Sprintf("not enough space on the server's disk, whose last %d MiB are reserved for the database; "+
		"delete images or snapshots, or enlarge the disk", e.Floor>>20)
}

func (e *FullError) Unwrap() error { return syscall.ENOSPC }

// Check returns a [*FullError] if size more bytes do not fit at path.
func Check(path string, size int64) error {
	u, err := Of(path)
	if err != nil {
		return err
	}
	return u.Admit(size)
}

// Guard returns a reader for data that the caller writes to disk as it reads it. Read returns the error
// of check instead of data that does not fit. If check consults the file system, concurrent writers
// together exceed its limit by at most one buffer each.
func Guard(r io.Reader, check func(size int64) error) io.Reader { return guard{r, check} }

type guard struct {
	source io.Reader
	check  func(size int64) error
}

func (g guard) Read(p []byte) (int, error) {
	n, err := g.source.Read(p)
	if n == 0 {
		return 0, err
	}
	if err := g.check(int64(n)); err != nil {
		return 0, err
	}
	return n, err
}
