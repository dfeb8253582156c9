// Package atomicfile writes files atomically and durably.
package atomicfile

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"syscall"

	"github.com/google/renameio/v2"

	"freehold.dev/freehold/internal/kernel/fspath"
)

// Write replaces the file at path with data and sets its mode to perm, regardless of the umask and
// of any previous mode. After a crash the file has either its old or its new contents; once Write
// returns nil, it has the new ones. A crash may leave a temporary file in the same directory, named
// with a dot, the base name and a random suffix. If path is a symbolic link, Write replaces its
// target.
func Write(path string, data []byte, perm os.FileMode) error {
	return WriteFunc(path, perm, func(w io.Writer) error {
		_, err := w.Write(data)
		return err
	})
}

// WriteFunc is like [Write] but streams the contents from write. If write fails, path is unchanged.
func WriteFunc(path string, perm os.FileMode, write func(io.Writer) error) error {
	path, err := fspath.Target(path)
	if err != nil {
		return err
	}
	dir := filepath.Dir(path)
	f, err := renameio.NewPendingFile(path, renameio.WithTempDir(dir), renameio.WithStaticPermissions(perm))
	if err != nil {
		return err
	}
	defer func() { _ = f.Cleanup() }()
	if err := write(f); err != nil {
		return err
	}
	if err := f.CloseAtomicallyReplace(); err != nil {
		return err
	}
	return SyncDir(dir)
}

// SyncDir makes earlier creations, renames and removals in dir durable. It does nothing on a file
// system that cannot sync directories.
func SyncDir(dir string) error {
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	if err = f.Sync(); errors.Is(err, syscall.EINVAL) {
		err = nil
	}
	return errors.Join(err, f.Close())
}
