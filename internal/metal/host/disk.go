package host

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"
)

// Below these limits a file system counts as full. File systems refuse writes before they reach zero.
const (
	minFreeBytes  = 16 << 20
	minFreeInodes = 16
)

// Faults of a file system.
var (
	ErrDiskFull = errors.New("the host's disk is full; free space on the host, or delete one of its virtual machines")
	ErrNoInodes = errors.New("the host's disk has no free inodes; delete files on the host")
	ErrReadOnly = errors.New("the host's disk is read-only; check the host's kernel log, and mount it read-write")
)

// CheckDisk returns why the file system of dir cannot take writes, or nil. It writes nothing, and its
// errors contain no paths.
func CheckDisk(dir string) error {
	var fs unix.Statfs_t
	if err := unix.Statfs(nearestExisting(dir), &fs); err != nil {
		return fmt.Errorf("the host's disk has failed: %w", err)
	}
	return diskFault(&fs)
}

func diskFault(fs *unix.Statfs_t) error {
	// A total of zero means that there is no fixed limit. Blocks that are reserved for root do not count
	// as free, because guests cannot use them.
	switch {
	case fs.Flags&unix.ST_RDONLY != 0:
		return ErrReadOnly
	case fs.Blocks > 0 && fs.Bavail*uint64(fs.Bsize) < minFreeBytes:
		return ErrDiskFull
	case fs.Files > 0 && fs.Ffree < minFreeInodes:
		return ErrNoInodes
	}
	return nil
}
