package postgres

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

const (
	// callTimeout is how long a call waits for a response from the server.
	callTimeout = 5 * time.Second
	// minBandwidth, in bytes per second, extends the timeout of a large write.
	minBandwidth = 4 << 20
	// Deferred statements are sent once their number or their total size reaches these limits.
	maxPending      = 1000
	maxPendingBytes = 1 << 20
)

// conn implements [sqlstore.WriteConn]. It defers statements that return no rows, and sends them
// together with the next query or the commit.
type conn struct {
	pg *pgconn.PgConn
	// generation is [database.generation] at the time of connecting.
	generation int64
	timeout    time.Duration
	// deadline, if set, also limits calls.
	deadline time.Time
	prepared map[string]*pgconn.StatementDescription

	pending      []statement
	pendingBytes int
	// savepoint is the index in pending at which the nested transaction starts, or one of the
	// constants below. A SAVEPOINT statement is needed only if writes of the nested transaction are sent
	// before it ends. Writes that are still pending can be undone by dropping them.
	savepoint int
	writes    int64
	// lastID holds the highest ID of each table, in a write transaction.
	lastID map[string]int64
	// err is the first error of the transaction, which PostgreSQL has therefore aborted. cause is
	// that error as pgconn returned it.
	err, cause error
}

const (
	noSavepoint   = -1
	savepointSent = -2
)

// statement is a statement with its arguments, which are all bytea or bigint, in binary format.
type statement struct {
	sql    string
	values [][]byte
	types  []uint32
	once   bool // do not prepare and cache the statement
	// each, if set, receives the rows.
	each func(sqlstore.Row) error
}

var binaryFormat = []int16{pgtype.BinaryFormatCode}

// row implements [sqlstore.Row].
type row struct{ *pgconn.ResultReader }

func (r row) Int64(column int) int64  { return int64(binary.BigEndian.Uint64(r.Values()[column])) }
func (r row) Text(column int) string  { return string(r.Values()[column]) }
func (r row) Bytes(column int) []byte { return append([]byte{}, r.Values()[column]...) }

// translate converts a statement from SQLite's dialect: it numbers the parameters, and removes the
// hints for SQLite's planner.
func translate(sql string) string {
	withoutHints := strings.NewReplacer("+?", "?", "CROSS JOIN", "JOIN").Replace(sql)
	parts := strings.Split(withoutHints, "?")
	for i := range parts[1:] {
		parts[i] += "$" + strconv.Itoa(i+1)
	}
	return strings.Join(parts, "")
}

func (c *conn) appendStatement(s statement, args []any) {
	s.values = make([][]byte, len(args))
	s.types = make([]uint32, len(args))
	for i, a := range args {
		// Copy into non-nil slices, because pgconn sends a nil value as NULL.
		switch a := a.(type) {
		case string:
			s.values[i] = append([]byte{}, a...)
			s.types[i] = pgtype.ByteaOID
		case []byte:
			s.values[i] = append([]byte{}, a...)
			s.types[i] = pgtype.ByteaOID
		case int64:
			s.values[i] = binary.BigEndian.AppendUint64(nil, uint64(a))
			s.types[i] = pgtype.Int8OID
		case int:
			s.values[i] = binary.BigEndian.AppendUint64(nil, uint64(a))
			s.types[i] = pgtype.Int8OID
		default:
			c.err = fmt.Errorf("argument %d has unsupported type %T", i+1, a)
		}
		c.pendingBytes += len(s.values[i])
	}
	c.pending = append(c.pending, s)
}

// queue defers a statement that does not count as a write.
func (c *conn) queue(sql string, args ...any) { c.appendStatement(statement{sql: sql}, args) }

// Exec implements [sqlstore.Conn].
func (c *conn) Exec(sql string, args ...any) error {
	c.writes++
	c.queue(sql, args...)
	if len(c.pending) >= maxPending || c.pendingBytes >= maxPendingBytes {
		c.ensureSavepoint()
		return c.flush()
	}
	return c.err
}

// Query implements [sqlstore.Conn].
func (c *conn) Query(each func(sqlstore.Row) error, sql string, args ...any) error {
	c.ensureSavepoint()
	c.appendStatement(statement{sql: sql, each: each}, args)
	return c.flush()
}

// QueryOnce implements [sqlstore.Conn].
func (c *conn) QueryOnce(each func(sqlstore.Row) error, sql string, args ...any) error {
	c.ensureSavepoint()
	c.appendStatement(statement{sql: sql, each: each, once: true}, args)
	return c.flush()
}

// HasRows implements [sqlstore.WriteConn].
func (c *conn) HasRows(sql string, args [][]any) ([]bool, error) {
	c.ensureSavepoint()
	found := make([]bool, len(args))
	for i := range args {
		c.appendStatement(statement{sql: sql, each: func(sqlstore.Row) error {
			found[i] = true
			return nil
		}}, args[i])
	}
	return found, c.flush()
}

// ints runs a query and returns the columns of its last row, or nil if there is none.
func (c *conn) ints(sql string, args ...any) (values []int64, err error) {
	err = c.Query(func(r sqlstore.Row) error {
		values = make([]int64, len(r.(row).Values()))
		for i := range values {
			values[i] = r.Int64(i)
		}
		return nil
	}, sql, args...)
	return values, err
}

// Insert implements [sqlstore.WriteConn].
func (c *conn) Insert(table, sql string, args ...any) (int64, error) {
	c.lastID[table]++
	id := c.lastID[table]
	return id, c.Exec(sql, append([]any{id}, args...)...)
}

// Writes implements [sqlstore.WriteConn].
func (c *conn) Writes() int64 { return c.writes }

// Savepoint implements [sqlstore.WriteConn].
func (c *conn) Savepoint() error {
	c.savepoint = len(c.pending)
	return c.err
}

// ensureSavepoint puts SAVEPOINT before the first deferred write of the nested transaction, if any.
func (c *conn) ensureSavepoint() {
	if c.savepoint >= 0 && c.savepoint < len(c.pending) {
		c.pending = slices.Insert(c.pending, c.savepoint, statement{sql: "SAVEPOINT request"})
		c.savepoint = savepointSent
	}
}

// Release implements [sqlstore.WriteConn].
func (c *conn) Release(keep bool) error {
	switch {
	case c.savepoint == savepointSent && keep:
		c.queue("RELEASE request")
	case c.savepoint == savepointSent:
		c.pending = nil
		c.queue("ROLLBACK TO request")
		c.queue("RELEASE request")
	case !keep:
		c.writes -= int64(len(c.pending) - c.savepoint)
		c.pending = c.pending[:c.savepoint]
	}
	c.savepoint = noSavepoint
	return c.err
}

// flush sends the deferred statements in one round trip, and passes their rows to their callbacks.
func (c *conn) flush() error {
	statements, size := c.pending, c.pendingBytes
	c.pending = nil
	c.pendingBytes = 0
	// pending is now empty, so an index into it becomes 0. The negative constants stay as they are.
	c.savepoint = min(c.savepoint, 0)
	if c.err != nil {
		return c.err
	}
	// The deadline is on the socket instead of a context, so that it can be extended while rows arrive.
	extended := c.extend(time.Duration(size) * time.Second / minBandwidth)
	defer c.clearDeadline()
	var batch pgconn.Batch
	for _, s := range statements {
		if s.once {
			batch.ExecParams(translate(s.sql), s.values, s.types, binaryFormat, binaryFormat)
			continue
		}
		description, err := c.prepare(s)
		if err != nil {
			return c.fail(err)
		}
		batch.ExecPrepared(description.Name, s.values, binaryFormat, binaryFormat)
	}
	results := c.pg.ExecBatch(context.Background(), &batch)
	defer func() { _ = results.Close() }() // in case each panics
	var eachErr error
	for i := 0; results.NextResult(); i++ {
		r := results.ResultReader()
		for r.NextRow() {
			if each := statements[i].each; each != nil && eachErr == nil {
				eachErr = each(row{r})
			}
			if time.Since(extended) > time.Second {
				extended = c.extend(0)
			}
		}
		if _, err := r.Close(); err != nil {
			return c.fail(err)
		}
	}
	if err := results.Close(); err != nil {
		return c.fail(err)
	}
	return eachErr
}

func (c *conn) prepare(s statement) (*pgconn.StatementDescription, error) {
	if cached := c.prepared[s.sql]; cached != nil {
		return cached, nil
	}
	description, err := c.pg.Prepare(context.Background(), "s"+strconv.Itoa(len(c.prepared)), translate(s.sql), s.types)
	if err == nil {
		c.prepared[s.sql] = description
	}
	return description, err
}

// script runs several statements without arguments.
func (c *conn) script(sql string) error {
	if len(c.pending) > 0 || c.err != nil {
		if err := c.flush(); err != nil {
			return err
		}
	}
	c.extend(0)
	defer c.clearDeadline()
	if err := c.pg.Exec(context.Background(), sql).Close(); err != nil {
		return c.fail(err)
	}
	return nil
}

// extend restarts the timeout of the current call, adding extra to it. It returns the current time.
func (c *conn) extend(extra time.Duration) time.Time {
	now := time.Now()
	deadline := now.Add(c.timeout + extra)
	if !c.deadline.IsZero() && c.deadline.Before(deadline) {
		deadline = c.deadline
	}
	_ = c.pg.Conn().SetDeadline(deadline) // If the connection is closed, the call fails.
	return now
}

func (c *conn) clearDeadline() {
	if !c.pg.IsClosed() { // Otherwise pgconn has set a deadline for its cleanup.
		_ = c.pg.Conn().SetDeadline(time.Time{})
	}
}

// commit sends the deferred statements and commits.
func (c *conn) commit() error {
	// Prepare first, so that a failure to do so is not mistaken for a failure of the commit.
	c.queue("COMMIT")
	if c.err != nil {
		return c.err
	}
	c.extend(0)
	for _, s := range c.pending {
		if _, err := c.prepare(s); err != nil {
			return c.fail(err)
		}
	}
	err := c.flush()
	if err == nil || provesRollback(err) {
		return err
	}
	return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, c.cause)
}

// provesRollback reports whether the error of a commit shows that nothing was committed. A lost
// connection or a fatal error does not, except for the timeout of an idle transaction.
func provesRollback(err error) bool {
	p := serverError(err)
	if p == nil {
		return false
	}
	return p.SeverityUnlocalized == "ERROR" || p.Code == codeIdleInTransaction
}

// rollback ends the transaction, if any. If ROLLBACK is impossible, it closes the connection, which
// also ends the transaction.
func (c *conn) rollback() {
	broken := errors.Is(c.err, store.ErrUnavailable) && sqlState(c.err) != codeLockTimeout
	c.pending = nil
	c.pendingBytes = 0
	c.savepoint = noSavepoint
	c.err = nil
	if broken {
		c.close()
		return
	}
	const idle = 'I'
	if c.pg.TxStatus() == idle {
		return
	}
	if err := c.script("ROLLBACK"); err != nil {
		c.close()
	}
}

func (c *conn) close() {
	ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
	defer cancel()
	_ = c.pg.Close(ctx)
}

// fail records the error that has aborted the transaction.
func (c *conn) fail(err error) error {
	c.cause = err
	c.err = classify(err)
	return c.err
}

// SQLSTATE codes.
const (
	codeReadOnly           = "25006"
	codeIdleInTransaction  = "25P03"
	codeUndefinedTable     = "42P01"
	codeNoConflictTarget   = "42P10"
	codeDuplicateStatement = "42P05"
	codeDiskFull           = "53100"
	codeLockTimeout        = "55P03"
)

// classify converts an error of pgconn to a store error.
func classify(err error) error {
	p := serverError(err)
	switch {
	case p == nil:
	// The connection failed.
	case p.Code == codeDiskFull:
		return fmt.Errorf("%w: %w", store.ErrFull, err)
	case p.Code == codeDuplicateStatement:
		return fmt.Errorf("%w; a connection pooler must be in session mode", err)
	case strings.HasPrefix(p.Code, "XX") && p.Code != "XX000":
		// Class XX reports corrupt data or indexes, except for XX000, the generic internal error.
		return fmt.Errorf("%w: %w", store.ErrCorrupt, err)
	case p.SeverityUnlocalized != "ERROR", p.Code == codeReadOnly, p.Code == codeLockTimeout:
		// The session ended, or the server cannot take writes at the moment.
	case p.Code == codeUndefinedTable, p.Code == codeNoConflictTarget:
		// A restore has dropped a table or its primary key.
	case !slices.Contains([]string{"08", "40", "53", "57", "58"}, p.Code[:min(2, len(p.Code))]):
		// Only the listed classes mean that the database is unavailable: connection exception,
		// transaction rollback, insufficient resources, operator intervention and system error.
		return err
	}
	if errors.Is(err, context.DeadlineExceeded) { // Callers would mistake it for their own deadline.
		return fmt.Errorf("%w: %s", store.ErrUnavailable, err.Error())
	}
	return fmt.Errorf("%w: %w", store.ErrUnavailable, err)
}

func serverError(err error) *pgconn.PgError {
	p, _ := errors.AsType[*pgconn.PgError](err)
	return p
}

func sqlState(err error) string {
	if p := serverError(err); p != nil {
		return p.Code
	}
	return ""
}

func isTimeout(err error) bool {
	e, ok := errors.AsType[net.Error](err)
	return ok && e.Timeout()
}
