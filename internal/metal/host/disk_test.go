package host

import (
	"errors"
	"testing"

	"golang.org/x/sys/unix"
)

func TestDiskFault(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*unix.Statfs_t)
		want   error
	}{
		"healthy":                 {func(*unix.Statfs_t) {}, nil},
		"only root's blocks left": {func(fs *unix.Statfs_t) { fs.Bavail = 0 }, ErrDiskFull},
		"no inodes":               {func(fs *unix.Statfs_t) { fs.Ffree = 0 }, ErrNoInodes},
		"no inode limit":          {func(fs *unix.Statfs_t) { fs.Files, fs.Ffree = 0, 0 }, nil},
		"no size limit":           {func(fs *unix.Statfs_t) { fs.Blocks, fs.Bavail = 0, 0 }, nil},
		"read-only":               {func(fs *unix.Statfs_t) { fs.Flags = unix.ST_RDONLY }, ErrReadOnly},
	} {
		fs := unix.Statfs_t{Bsize: 4096, Blocks: 1 << 20, Bfree: 1 << 18, Bavail: 1 << 17, Files: 1000, Ffree: 500}
		c.change(&fs)
		if got := diskFault(&fs); !errors.Is(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
