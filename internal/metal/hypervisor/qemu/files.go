package qemu

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

func ensureDir(path string, mode os.FileMode, gid int) error {
	if err := os.Mkdir(path, mode); err != nil && !errors.Is(err, os.ErrExist) {
		return err
	}
	return errors.Join(os.Chmod(path, mode), os.Chown(path, 0, gid))
}

// ensureFile creates path with mode 0600 if necessary and sets its owner.
func ensureFile(path string, flags, uid, gid int) error {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY|unix.O_NOFOLLOW|flags, 0o600)
	if err != nil {
		return err
	}
	return errors.Join(f.Chown(uid, gid), f.Close())
}

// ensureCopy durably copies template to path unless a complete copy exists, and sets its owner.
func ensureCopy(path, template string, uid, gid int) error {
	content, err := os.ReadFile(template)
	if err != nil {
		return fmt.Errorf("read template: %w", err)
	}
	if info, err := os.Stat(path); err != nil || info.Size() < int64(len(content)) {
		if err := atomicfile.Write(path, content, 0o600); err != nil {
			return err
		}
	}
	return os.Lchown(path, uid, gid)
}

const maxLogBytes = 1 << 20

// truncateLog empties a log that exceeds maxLogBytes. The writer must use O_APPEND.
func truncateLog(path string) error {
	info, err := os.Stat(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err == nil && info.Size() <= maxLogBytes {
		return nil
	}
	return errors.Join(err, os.Truncate(path, 0))
}
