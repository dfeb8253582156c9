package sqlite

import (
	"errors"
	"fmt"
	"net/url"
	"os"
	"strings"
	"syscall"

	"zombiezen.com/go/sqlite"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// conn is a database connection. It is not safe for concurrent use.
type conn struct {
	*sqlite.Conn
	// damage, if set, records the corruption that statements run into.
	damage *damage
	// strict is set while only statements with fixed SQL text run. Those always compile against an
	// intact schema, so a compile error is reported as corruption.
	strict bool
}

// row is the current row of a query.
type row = sqlstore.Row

// stmtRow implements [sqlstore.Row].
type stmtRow struct{ *sqlite.Stmt }

func (r stmtRow) Int64(column int) int64 { return r.ColumnInt64(column) }
func (r stmtRow) Text(column int) string { return r.ColumnText(column) }

func (r stmtRow) Bytes(column int) []byte {
	b := make([]byte, r.ColumnLen(column))
	r.ColumnBytes(column, b)
	return b
}

// checkpointPages is the length of the write-ahead log that triggers a checkpoint. A longer log
// coalesces more writes to the same page.
const checkpointPages = 4000

// openConn opens an existing file. An exclusive connection keeps the index of the write-ahead log in
// memory instead of in a file, and therefore locks out other processes.
func openConn(path string, exclusive bool) (*sqlite.Conn, error) {
	if !exclusive {
		return sqlite.OpenConn(path, sqlite.OpenReadWrite)
	}
	path, err := fspath.Abs(path)
	if err != nil {
		return nil, err
	}
	uri := url.URL{Scheme: "file", Path: path, RawQuery: "vfs=unix-excl"}
	return sqlite.OpenConn(uri.String(), sqlite.OpenReadWrite|sqlite.OpenURI)
}

// connect opens and configures a strict connection to an existing file.
func connect(path string, cacheKiB int, exclusive bool) (*conn, error) {
	c, err := openConn(path, exclusive)
	if err != nil {
		return nil, err
	}
	wrapped := &conn{Conn: c, strict: true}
	// The lock file excludes other writers, so the database is busy only during recovery or a
	// checkpoint.
	c.SetBlockOnBusy()
	// Switching to a write-ahead log writes the header, which fixes the layout of a new file.
	layout := ""
	if info, err := os.Stat(path); err == nil && info.Size() == 0 {
		layout = autoVacuumSQL + ";"
	}
	err = wrapped.script(layout + fmt.Sprintf(`
		PRAGMA journal_mode = WAL;
		PRAGMA synchronous = FULL;
		PRAGMA wal_autocheckpoint = %d;
		PRAGMA cache_size = -%d;
		PRAGMA temp_store = MEMORY;`, checkpointPages, cacheKiB))
	if err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return wrapped, nil
}

// script runs several statements without arguments.
func (c *conn) script(sql string) error {
	for sql = strings.TrimSpace(sql); sql != ""; {
		s, trailing, err := c.PrepareTransient(sql)
		if err != nil {
			return c.prepareError(err)
		}
		if err := step(s, nil, nil); err != nil {
			_ = s.Finalize() // returns the same error
			return c.damage.observe(err)
		}
		if err := s.Finalize(); err != nil {
			return err
		}
		sql = strings.TrimSpace(sql[len(sql)-trailing:])
	}
	return nil
}

// Exec implements [sqlstore.Conn].
func (c *conn) Exec(sql string, args ...any) error { return c.Query(nil, sql, args...) }

// Query implements [sqlstore.Conn].
func (c *conn) Query(each func(row) error, sql string, args ...any) error {
	s, err := c.Prepare(sql)
	if err != nil {
		return c.prepareError(err)
	}
	if err := step(s, each, args); err != nil {
		_ = s.Reset() // returns the same error
		return c.damage.observe(err)
	}
	return s.Reset()
}

// QueryOnce implements [sqlstore.Conn].
func (c *conn) QueryOnce(each func(row) error, sql string, args ...any) error {
	s, _, err := c.PrepareTransient(sql)
	if err != nil {
		return c.prepareError(err)
	}
	if err := step(s, each, args); err != nil {
		_ = s.Finalize() // returns the same error
		return c.damage.observe(err)
	}
	return s.Finalize()
}

// prepareError classifies an error from compiling a statement.
func (c *conn) prepareError(err error) error {
	if c.strict && sqlite.ErrCode(err).ToPrimary() == sqlite.ResultError {
		err = corruptf("%w", err)
	}
	return c.damage.observe(err)
}

func step(s *sqlite.Stmt, each func(row) error, args []any) error {
	for i, a := range args {
		switch a := a.(type) {
		case nil:
			s.BindNull(i + 1)
		case string:
			s.BindText(i+1, a)
		case []byte:
			s.BindBytes(i+1, a)
		case int64:
			s.BindInt64(i+1, a)
		case int:
			s.BindInt64(i+1, int64(a))
		default:
			return fmt.Errorf("argument %d has unsupported type %T", i+1, a)
		}
	}
	for {
		more, err := s.Step()
		if err != nil || !more {
			return err
		}
		if each != nil {
			if err := each(stmtRow{s}); err != nil {
				return err
			}
		}
	}
}

// int64 returns the integer result of a query, or 0 if there is no row.
func (c *conn) int64(sql string, args ...any) (n int64, err error) {
	err = c.Query(func(r row) error {
		n = r.Int64(0)
		return nil
	}, sql, args...)
	return n, err
}

// transact runs f in a transaction, and rolls back on any error.
func (c *conn) transact(f func() error) error {
	if err := c.rollback(); err != nil {
		return err
	}
	if err := c.Exec("BEGIN IMMEDIATE"); err != nil {
		return fmt.Errorf("begin transaction: %w", err)
	}
	defer func() { _ = c.rollback() }() // retried before the next transaction
	if err := f(); err != nil {
		return err
	}
	return c.Exec("COMMIT")
}

// rollback rolls back the transaction, unless SQLite already did so after an error.
func (c *conn) rollback() error {
	if c.AutocommitEnabled() {
		return nil
	}
	return c.Exec("ROLLBACK")
}

// Insert implements [sqlstore.WriteConn].
func (c *conn) Insert(_, sql string, args ...any) (int64, error) {
	err := c.Exec(sql, append([]any{nil}, args...)...) // SQLite replaces NULL with the next ID.
	return c.LastInsertRowID(), err
}

// HasRows implements [sqlstore.WriteConn].
func (c *conn) HasRows(sql string, args [][]any) ([]bool, error) {
	found := make([]bool, len(args))
	for i := range args {
		err := c.Query(func(row) error {
			found[i] = true
			return nil
		}, sql, args[i]...)
		if err != nil {
			return nil, err
		}
	}
	return found, nil
}

// Savepoint implements [sqlstore.WriteConn].
func (c *conn) Savepoint() error { return c.Exec("SAVEPOINT request") }

// Release implements [sqlstore.WriteConn].
func (c *conn) Release(keep bool) error {
	if !keep {
		if err := c.Exec("ROLLBACK TO request"); err != nil {
			return err
		}
	}
	return c.Exec("RELEASE request")
}

// Writes implements [sqlstore.WriteConn].
func (c *conn) Writes() int64 {
	n, _ := c.int64("SELECT total_changes()")
	return n
}

// isFull reports whether err is due to a lack of space.
func isFull(err error) bool {
	code := sqlite.ErrCode(err)
	databaseFull := code.ToPrimary() == sqlite.ResultFull
	walIndexFailed := code == sqlite.ResultIOErrSHMSize || code == sqlite.ResultIOErrSHMOpen
	return databaseFull || walIndexFailed || errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}
