package sqlite

import (
	"context"
	"errors"
	"fmt"
	"os"

	"zombiezen.com/go/sqlite"

	"freehold.dev/freehold/internal/kernel/store"
)

// Inspect calls f with a read-only snapshot of the store at path, which another process may have
// open. It returns [os.ErrNotExist] if there is no store, and an error if the schema version
// differs.
func Inspect(ctx context.Context, path string, kinds []store.Kind, f func(store.Reader) error) (err error) {
	set, err := newKindSet(kinds)
	if err != nil {
		return fmt.Errorf("inspect store: %w", err)
	}
	return withReadOnly(ctx, path, "inspect", func(c *conn) error {
		if err := c.exec("BEGIN"); err != nil {
			return err
		}
		revision, err := lastRevision(c)
		if err != nil {
			return err
		}
		r := &reader{conn: c, kinds: set, revision: revision}
		defer func() { r.ended = true }()
		return f(r)
	})
}

// withReadOnly calls f with a read-only connection, without taking the lock file.
func withReadOnly(ctx context.Context, path, what string, f func(*conn) error) (err error) {
	if err := ctx.Err(); err != nil {
		return err
	}
	if _, err := os.Stat(path); err != nil {
		return fmt.Errorf("%s store: %w", what, err)
	}
	defer func() {
		if err != nil {
			err = fmt.Errorf("%s store %s: %w", what, path, explainCorruption(err))
		}
	}()
	raw, err := sqlite.OpenConn(path, sqlite.OpenReadOnly)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, raw.Close()) }()
	raw.SetBlockOnBusy()
	raw.SetInterrupt(ctx.Done())
	c := &conn{raw}
	version, err := c.int64("PRAGMA user_version")
	if err != nil {
		return err
	}
	id, err := c.int64("PRAGMA application_id")
	if err != nil {
		return err
	}
	if id != applicationID || version != schemaVersion {
		return errors.New("not a Freehold store, or unsupported schema version")
	}
	return f(c)
}
