// Package fsutil has the file operations shared by disks, images and snapshots. Its errors omit
// host paths, because they can reach API clients.
package fsutil

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"
)

// TimestampTick is longer than the resolution of file timestamps.
const TimestampTick = 100 * time.Millisecond

// StripPath returns the cause of a path or link error, and any other error unchanged.
func StripPath(err error) error {
	var path *os.PathError
	var link *os.LinkError
	switch {
	case errors.As(err, &path):
		return path.Err
	case errors.As(err, &link):
		return link.Err
	}
	return err
}

// IsFull reports whether err was caused by a full file system or an exceeded quota.
func IsFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// Remove deletes the file at path if it exists.
func Remove(path string) error { return ignoreNotExist(os.Remove(path)) }

func ignoreNotExist(err error) error {
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	return StripPath(err)
}

// Sync flushes a file or directory to stable storage.
func Sync(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return StripPath(err)
	}
	defer f.Close()
	return StripPath(f.Sync())
}

// Chown changes the owner of f. It does nothing unless the process is root, so that tests can run
// unprivileged.
func Chown(f *os.File, uid, gid int) error {
	if os.Geteuid() != 0 {
		return nil
	}
	return StripPath(f.Chown(uid, gid))
}

// EnsureDir durably creates a directory if needed, and sets its mode and group.
func EnsureDir(path string, perm os.FileMode, gid int) error {
	if err := os.Mkdir(path, perm); err != nil && !errors.Is(err, os.ErrExist) {
		return StripPath(err)
	}
	dir, err := os.Open(path)
	if err != nil {
		return StripPath(err)
	}
	defer dir.Close()
	// Chmod is needed because Mkdir applies the umask.
	return errors.Join(StripPath(dir.Chmod(perm)), Chown(dir, -1, gid), Sync(filepath.Dir(path)))
}

// DiskUsage returns the bytes allocated to the given files, and to all files under the given directories. It counts
// hard links once and ignores files that do not exist. It skips the subdirectories of other users, where a
// compromised QEMU could make it slow or make it fail.
func DiskUsage(ctx context.Context, roots ...string) (sum int64, err error) {
	type fileID struct{ device, inode uint64 }
	seen := map[fileID]bool{}
	visit := func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return ignoreNotExist(err)
		}
		var stat syscall.Stat_t
		if err := syscall.Lstat(path, &stat); err != nil {
			return ignoreNotExist(err)
		}
		if d.IsDir() && int(stat.Uid) != os.Geteuid() && !slices.Contains(roots, path) {
			return fs.SkipDir
		}
		if id := (fileID{stat.Dev, stat.Ino}); d.Type().IsRegular() && !seen[id] {
			seen[id] = true
			sum += stat.Blocks * 512 // stat counts 512-byte blocks on every file system
		}
		return ctx.Err()
	}
	for _, root := range roots {
		err = errors.Join(err, filepath.WalkDir(root, visit))
	}
	return sum, err
}

// Allocated is a best-effort [DiskUsage] for a file or a small directory.
func Allocated(path string) int64 {
	sum, _ := DiskUsage(context.Background(), path)
	return sum
}
