package sqlite

import (
	"context"
	"errors"
	"fmt"
	"os"
)

// Snapshot writes a consistent copy of the store at path to a new file with mode 0600. Another
// process may be writing to the store.
func Snapshot(ctx context.Context, path, to string) error {
	f, err := os.OpenFile(to, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("copy store: %w", err)
	}
	err = withReadOnly(ctx, path, "copy", func(c *conn) error { return c.Exec("VACUUM INTO ?", to) })
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return errors.Join(err, os.Remove(to))
	}
	return nil
}

// revisionBump must exceed the number of revisions that a store can issue after a backup, because
// clients may remember them.
const revisionBump = 1 << 32

// BumpRevision prepares the restored, closed store at path to replace its original. It advances the
// revision and clears the log, so that watches resumed from the original get ErrCompacted.
func BumpRevision(ctx context.Context, path string) (err error) {
	lock, err := lockFile(ctx, path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, lock.Close(), os.Remove(lock.Name())) }()
	c, err := connect(path, writerCacheKiB, false)
	if err != nil {
		return fmt.Errorf("bump revision of store %s: %w", path, err)
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	err = c.transact(func() error {
		revision, err := lastRevision(c)
		if err != nil {
			return err
		}
		return errors.Join(
			c.Exec("DELETE FROM log"),
			c.Exec("UPDATE sqlite_sequence SET seq = ? WHERE name = 'log'", revision+revisionBump),
			c.Exec("UPDATE facts SET value = ? WHERE name = 'compacted'", revision+revisionBump),
		)
	})
	if err != nil {
		return fmt.Errorf("bump revision of store %s: %w", path, err)
	}
	return nil
}
