package sqlite

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"zombiezen.com/go/sqlite"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// Inspect calls f with a read-only snapshot of the store at path, which another process may have
// open. It returns [os.ErrNotExist] if there is no store, and [store.ErrVersion] if the schema version
// differs.
func Inspect(ctx context.Context, path string, kinds []store.Kind, f func(store.Reader) error) (err error) {
	return Export(ctx, path, func(s sqlstore.Source) error { return s.Inspect(kinds, f) })
}

// withReadOnly calls f with a read-only connection, without taking the lock file.
func withReadOnly(ctx context.Context, path, operation string, f func(*conn) error) (err error) {
	if err := ctx.Err(); err != nil {
		return err
	}
	if _, err := os.Stat(path); err != nil {
		return fmt.Errorf("%s store: %w", operation, err)
	}
	defer func() {
		if err != nil {
			err = fmt.Errorf("%s store %s: %w", operation, path, err)
		}
	}()
	target, err := fspath.Target(path)
	if err != nil {
		return err
	}
	if err := requireContent(target); err != nil {
		return err
	}
	if err := CheckVersion(target); err != nil {
		return err
	}
	marked := markedPath(path, target)
	mark := readMark(marked)
	raw, err := sqlite.OpenConn(target, sqlite.OpenReadOnly)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, raw.Close()) }()
	raw.SetBusyTimeout(busyTimeout)
	raw.SetInterrupt(ctx.Done())
	c := &conn{Conn: raw, strict: true}
	err = explainMove(checkFormat(c, marked, mark), path, target)
	// On a full disk, the process that has the store open may use exclusive connections, which make the
	// database look busy from here.
	busy := sqlite.ErrCode(err).ToPrimary() == sqlite.ResultBusy
	switch {
	case isFull(err) || (busy && new(disk).full(target)):
		return fmt.Errorf("%w: free space on its disk and try again: %w", store.ErrFull, err)
	case err != nil:
		return err
	}
	c.strict = false
	return f(c)
}

// busyTimeout is how long a read-only connection waits for the process that has the store open.
const busyTimeout = 10 * time.Second

// checkFormat returns an error unless c is a store of the current schema version that has reached
// the revision mark.
func checkFormat(c *conn, path string, mark int64) error {
	h, err := readHeader(c)
	if err != nil {
		return err
	}
	if !h.isStore() {
		return corruptf("its header is not that of a Freehold database")
	}
	if err := sqlstore.CheckVersion(h.version); err != nil {
		return err
	}
	return checkRevision(c, path, mark)
}
