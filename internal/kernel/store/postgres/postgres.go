// Package postgres implements a store in a PostgreSQL database that several processes may share.
//
// Each process has one connection that writes, with group commit, a pool for views, and one that
// follows the change log. Writers exclude each other by locking one row. The connections keep session
// state, so a pooler in between must be in session mode.
package postgres

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/time/rate"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

const (
	// readers is the maximum number of concurrent views.
	readers = 8
	// beginTimeout limits the wait for a connection and, for an update, for the lock.
	beginTimeout = 7 * time.Second
	// maintenanceTimeout replaces callTimeout while a store is created, reindexed or copied.
	maintenanceTimeout = 2 * time.Minute
	readAheadBytes     = 256 << 10
)

// sessionSettings apply to all connections. The statements are written for nested loops over
// indexes, which must not depend on statistics: plans are cached, often while the tables are empty.
const sessionSettings = `
	SET statement_timeout = '4s';
	SET lock_timeout = 0;
	SET idle_in_transaction_session_timeout = '5min';
	SELECT set_config('synchronous_commit', 'on', false) WHERE current_setting('synchronous_commit') = 'off';
	SET plan_cache_mode = force_generic_plan;
	SET jit = off;
	SET max_parallel_workers_per_gather = 0;
	SET enable_seqscan = off;
	SET enable_bitmapscan = off;
	SET enable_hashjoin = off;
	SET enable_mergejoin = off;
	SET enable_material = off;`

// database implements [store.Store] and [sqlstore.Backend].
type database struct {
	*sqlstore.Store
	config *pgconn.Config
	logger *slog.Logger
	// checkLog limits the log entries of Check.
	checkLog rate.Sometimes
	// id is the payload of this handle's commit notifications, so that it can ignore its own.
	id     string
	writer slot
	// readers holds the idle slots.
	readers chan *slot
	// generation is incremented when a call times out. Older connections are then replaced, because
	// each of them could otherwise take another full timeout to fail.
	generation atomic.Int64
	history    history

	ctx        context.Context // of the background work
	stop       context.CancelFunc
	background sync.WaitGroup
	closeOnce  sync.Once
}

// slot holds a connection, or nil until one is needed.
type slot struct{ *conn }

// Open opens or creates the store in the database at url, which may also be a libpq connection
// string. It returns [store.ErrVersion] if the schema version differs. Errors never contain the password.
func Open(ctx context.Context, url string, options sqlstore.Options) (store.Store, error) {
	db, err := newDatabase(url)
	if err != nil {
		return nil, err
	}
	db.logger = cmp.Or(options.Logger, db.logger)
	options.ReadAhead = cmp.Or(options.ReadAhead, readAheadBytes)
	if db.Store, err = sqlstore.New(db, options); err != nil {
		return nil, fmt.Errorf("open store: %w", err)
	}
	var revision int64
	err = db.maintain(ctx, beginWrite, func(c *conn) error {
		if err := ensureSchema(c); err != nil {
			return err
		}
		return c.commit()
	})
	if err == nil {
		err = db.write(ctx, func(c *conn, head *sqlstore.Head) error {
			c.queue("SET LOCAL statement_timeout = 0")
			c.timeout = maintenanceTimeout
			changed, err := db.Reindex(c)
			revision = head.Revision
			if changed {
				head.Layout++
			}
			return err
		})
	}
	db.writer.close() // Later writes must not inherit maintenanceTimeout.
	if err != nil {
		return nil, fmt.Errorf("open store %s: %w", db, cmp.Or(ctx.Err(), err))
	}
	db.readers = make(chan *slot, readers)
	for range readers {
		db.readers <- &slot{}
	}
	db.ctx, db.stop = context.WithCancel(context.Background())
	db.Start(revision)
	db.background.Go(db.tail)
	return db, nil
}

func newDatabase(url string) (*database, error) {
	config, err := pgconn.ParseConfig(url)
	// In a URL, an unescaped delimiter puts part of the password into the host or the database name.
	misparsed := err == nil && strings.Contains(url, "://") && strings.Contains(config.Host+config.Database, "@")
	if err != nil || misparsed {
		// Do not return pgconn's error: it quotes the URL, and may fail to redact a malformed one.
		if path, ok := errors.AsType[*fs.PathError](err); ok {
			return nil, fmt.Errorf("invalid database URL: %w", path)
		}
		return nil, errors.New("invalid database URL: want postgres://USER:PASSWORD@HOST:PORT/DATABASE with valid libpq parameters; " +
			"percent-encode special characters in the password")
	}
	config.RuntimeParams["application_name"] = cmp.Or(config.RuntimeParams["application_name"], "freehold")
	// Of several hosts, use the primary. A standby would serve stale views.
	config.ValidateConnect = pgconn.ValidateConnectTargetSessionAttrsReadWrite
	severalHosts := slices.ContainsFunc(config.Fallbacks, func(f *pgconn.FallbackConfig) bool {
		return f.Host != config.Host || f.Port != config.Port
	})
	if severalHosts {
		config.ConnectTimeout = cmp.Or(config.ConnectTimeout, 2*time.Second) // for each host
	}
	return &database{config: config, id: rand.Text(), logger: slog.New(slog.DiscardHandler), checkLog: rate.Sometimes{Interval: time.Minute}}, nil
}

// String names the database, without credentials.
func (db *database) String() string {
	return net.JoinHostPort(db.config.Host, strconv.Itoa(int(db.config.Port))) + "/" + db.config.Database
}

// connect opens a connection and applies sessionSettings and settings.
func (db *database) connect(ctx context.Context, settings string, notify pgconn.NotificationHandler) (*conn, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	config := db.config.Copy()
	generation := db.generation.Load()
	config.OnNotification = notify
	// After a timeout, pgconn would dial again to cancel the statement. Canceling a commit that waits
	// for a synchronous standby makes it visible, although a failover can still lose it. Therefore
	// refuse to dial once connect has returned.
	config.DialFunc = func(dialCtx context.Context, network, address string) (net.Conn, error) {
		if err := ctx.Err(); err != nil { // connect has returned
			return nil, err
		}
		return db.config.DialFunc(dialCtx, network, address)
	}
	config.AfterConnect = func(ctx context.Context, pg *pgconn.PgConn) error {
		return pg.Exec(ctx, sessionSettings+settings).Close()
	}
	pg, err := pgconn.ConnectConfig(ctx, config)
	if err != nil {
		return nil, classify(err)
	}
	return &conn{
		pg: pg, generation: generation, timeout: callTimeout, savepoint: noSavepoint,
		prepared: map[string]*pgconn.StatementDescription{},
	}, nil
}

// begin calls start, which begins a transaction, with the slot's connection. If the server has closed
// that connection, as it does when it restarts, begin tries again with a new one.
func (db *database) begin(ctx context.Context, deadline time.Time, s *slot, settings string, start func(*conn) error) (err error) {
	if s.conn != nil && (s.pg.IsClosed() || s.generation != db.generation.Load()) {
		s.close()
	}
	for {
		fresh := s.conn == nil
		if fresh {
			ctx, cancel := context.WithDeadline(ctx, deadline)
			s.conn, err = db.connect(ctx, settings, nil)
			cancel()
			if err != nil {
				return err
			}
		}
		s.deadline = deadline
		err = start(s.conn)
		s.deadline = time.Time{}
		if err == nil {
			return nil
		}
		db.end(s)
		if errors.Is(err, errConcurrentRollback) {
			continue
		}
		if fresh || !s.pg.IsClosed() || isTimeout(err) {
			return err
		}
		s.close()
	}
}

// end rolls back the slot's transaction, unless it has been committed. If the transaction timed out,
// end also advances db.generation, so that the other connections are replaced before their next use.
func (db *database) end(s *slot) {
	if isTimeout(s.err) {
		db.generation.CompareAndSwap(s.generation, s.generation+1)
	}
	s.rollback()
}

func (s *slot) close() {
	if s.conn != nil {
		s.conn.close()
		s.conn = nil
	}
}

const (
	beginRead  = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"
	beginWrite = "BEGIN ISOLATION LEVEL READ COMMITTED"
)

// maintain calls f in a transaction on a new connection that has long timeouts.
func (db *database) maintain(ctx context.Context, begin string, f func(*conn) error) error {
	c, err := db.connect(ctx, "SET statement_timeout = 0; SET idle_in_transaction_session_timeout = '60s';", nil)
	if err != nil {
		return err
	}
	defer c.close()
	socket := c.pg.Conn()
	defer context.AfterFunc(ctx, func() { _ = socket.Close() })()
	c.timeout = maintenanceTimeout
	c.queue(begin)
	return f(c)
}

// Read implements [sqlstore.Backend].
func (db *database) Read(ctx context.Context, f func(sqlstore.Conn, sqlstore.Position) error) error {
	deadline := time.Now().Add(beginTimeout)
	var s *slot
	select {
	case s = <-db.readers:
	case <-ctx.Done():
		return ctx.Err()
	case <-db.ctx.Done():
		return store.ErrClosed
	case <-time.After(beginTimeout):
		return fmt.Errorf("%w: timed out waiting for a connection", store.ErrUnavailable)
	}
	var head state
	if err := db.begin(ctx, deadline, s, "", func(c *conn) (err error) {
		c.queue(beginRead)
		head, err = db.readHead(c)
		return err
	}); err != nil {
		db.readers <- s
		return cmp.Or(ctx.Err(), fmt.Errorf("begin view: %w", err))
	}
	// End the transaction in the background, to save the caller a round trip. The goroutine cannot
	// outlive the store, because Close waits for every slot to be returned.
	defer func() {
		go func() {
			db.end(s)
			db.readers <- s
		}()
	}()
	// A database error aborts the snapshot, so report it even if f ignored it.
	return cmp.Or(f(s.conn, head.Position), s.err)
}

// Observe implements [sqlstore.Backend].
func (*database) Observe(err error) error { return err }

// Maintain implements [sqlstore.Backend].
func (*database) Maintain() error { return nil }

// Check implements [store.Store]. It takes the writers' lock only after a write has failed.
func (db *database) Check(ctx context.Context) error {
	err := db.View(ctx, func(store.Reader) error { return nil })
	if err == nil {
		err = db.CheckWrites(ctx)
	}
	if !errors.Is(err, store.ErrUnavailable) {
		return err
	}
	// The result is public, and connection errors name the database, its address and its user.
	db.checkLog.Do(func() { db.logger.Warn("the database is unavailable", "error", err) })
	return fmt.Errorf("%w; see the server's log", store.ErrUnavailable)
}

// Close implements [store.Store]. It rejects new updates and views and waits for running ones.
func (db *database) Close() error {
	db.closeOnce.Do(func() {
		db.stop()
		db.Stop()
		db.background.Wait()
		db.writer.close()
		for range readers {
			(<-db.readers).close()
		}
	})
	return nil
}
