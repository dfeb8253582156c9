package sqlite

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"freehold.dev/freehold/internal/kernel/store/sqlstore"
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

// Export calls f with a read-only snapshot of the store at path, which another process may have open.
// It returns [os.ErrNotExist] if there is no store, and an error if the schema version differs.
func Export(ctx context.Context, path string, f func(sqlstore.Source) error) error {
	return withReadOnly(ctx, path, "read", func(c *conn) (err error) {
		s := sqlstore.Source{Conn: c}
		if err := c.Exec("BEGIN"); err != nil {
			return fmt.Errorf("begin snapshot: %w", err)
		}
		if s.Revision, err = lastRevision(c); err != nil {
			return err
		}
		if s.LastEntry, err = c.int64("SELECT seq FROM sqlite_sequence WHERE name = 'entries'"); err != nil {
			return fmt.Errorf("read last entry ID: %w", err)
		}
		return f(s)
	})
}

// Import creates a closed store at path, which must not exist, from a snapshot.
func Import(path string, from sqlstore.Source) (err error) {
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return fmt.Errorf("create store: %w", err)
	}
	if err := f.Close(); err != nil {
		return fmt.Errorf("create store: %w", err)
	}
	c, err := connect(path, writerCacheKiB, false)
	if err != nil {
		return fmt.Errorf("open store %s: %w", path, err)
	}
	defer func() { err = errors.Join(err, c.Close()) }()
	if err := createSchema(c); err != nil {
		return err
	}
	return c.transact(func() error {
		if err := from.CopyTo(c); err != nil {
			return err
		}
		return errors.Join(
			c.Exec("DELETE FROM sqlite_sequence"),
			c.Exec("INSERT INTO sqlite_sequence (name, seq) VALUES ('log', ?), ('entries', ?)", from.Revision, from.LastEntry),
		)
	})
}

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
		revision = sqlstore.UnusedRevision(revision, time.Now())
		return errors.Join(
			c.Exec("DELETE FROM log"),
			c.Exec("UPDATE sqlite_sequence SET seq = ? WHERE name = 'log'", revision),
			c.Exec("UPDATE metadata SET value = ? WHERE name = 'compacted'", revision),
		)
	})
	if err != nil {
		return fmt.Errorf("bump revision of store %s: %w", path, err)
	}
	return nil
}
