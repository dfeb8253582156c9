package fsutil

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"syscall"
)

// ReadUntrusted reads a file of up to maxBytes whose content and directory a VM's user may control. It rejects
// special files, and links to files that the directory's owner may be unable to read.
func ReadUntrusted(path string, maxBytes int64) ([]byte, error) {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, StripPath(err)
	}
	defer f.Close()
	var file, dir syscall.Stat_t
	if err := errors.Join(syscall.Fstat(int(f.Fd()), &file), syscall.Stat(filepath.Dir(path), &dir)); err != nil {
		return nil, err
	}
	foreign := dir.Uid != 0 && file.Uid != dir.Uid
	if foreign || file.Mode&syscall.S_IFMT != syscall.S_IFREG {
		return nil, errors.New("not a regular file of the virtual machine's user")
	}
	data, err := io.ReadAll(io.LimitReader(f, maxBytes+1))
	if int64(len(data)) > maxBytes {
		return nil, fmt.Errorf("larger than %d KiB", maxBytes>>10)
	}
	return data, StripPath(err)
}
