package postgres

import (
	"context"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// writerSettings make a writer check for a stalled lock holder twice a second, and end its own session
// if it stops between statements.
const writerSettings = `
	SET lock_timeout = '500ms';
	SET idle_in_transaction_session_timeout = '4s';`

// evictSQL ends the session that holds the lock if it has been waiting for its client for 3 seconds.
// No timeout of the server covers a session that waits in the middle of a pipeline or of a result.
// xmax is the transaction that has locked the row.
const evictSQL = `
	SELECT a.pid::bigint, pg_terminate_backend(a.pid)::int::bigint
	FROM pg_catalog.pg_stat_activity AS a
	WHERE a.backend_xid = (SELECT xmax FROM freehold_head)
		AND a.wait_event_type = 'Client' AND a.state_change < clock_timestamp() - interval '3 seconds'`

// Write implements [sqlstore.Backend].
func (db *database) Write(f func(sqlstore.WriteConn, *sqlstore.Head) error) error {
	err := db.write(context.Background(), func(c *conn, head *sqlstore.Head) error { return f(c, head) })
	if err != nil {
		return fmt.Errorf("write to the store: %w", err)
	}
	return nil
}

func (db *database) write(ctx context.Context, f func(*conn, *sqlstore.Head) error) error {
	var head state
	if err := db.begin(ctx, time.Now().Add(beginTimeout), &db.writer, writerSettings, func(c *conn) (err error) {
		head, err = db.lockEpoch(c)
		return err
	}); err != nil {
		return err
	}
	defer db.end(&db.writer)
	c := db.writer.conn
	revision, writes := head.Revision, c.writes
	if err := f(c, &head.Head); err != nil {
		return err
	}
	if c.writes == writes {
		// Nothing was written. The deferred rollback is faster than a commit, which waits for the disk.
		return c.err
	}
	if head.Revision != revision {
		c.queue("SELECT pg_notify('"+channel+"', encode(?, 'escape'))", db.id)
	}
	return db.commit(c, head)
}

const orReplaceSQL = " ON CONFLICT (name) DO UPDATE SET value = excluded.value"

// commit stores the head and the ID of the commit, and commits.
func (db *database) commit(c *conn, head state) error {
	c.saveHead(head.Head)
	id := commitID{writer: head.writer, number: head.latest.number + 1}
	c.queue("INSERT INTO metadata VALUES ('writer', ?), (?, ?)"+orReplaceSQL, id.writer, id.rowName(), id.number)
	if err := c.commit(); err != nil {
		db.history.retireWriter()
		return err
	}
	db.history.recordCommit(id, head.Rollbacks)
	return nil
}

// lockEpoch is like lock, but first begins a new epoch if the current one has ended. That takes a
// transaction of its own, because watchers advance to the returned revision even if the caller rolls back.
func (db *database) lockEpoch(c *conn) (state, error) {
	head, err := db.lock(c)
	if err != nil || !head.epochEnded {
		return head, err
	}
	if err := db.beginEpoch(c, head); err != nil {
		return state{}, fmt.Errorf("begin an epoch: %w", err)
	}
	head, err = db.lock(c)
	if err == nil && head.epochEnded {
		return state{}, fmt.Errorf("%w: it was replaced again while an epoch began", store.ErrUnavailable)
	}
	return head, err
}

// lock begins a transaction and locks freehold_head. It waits until shortly before c.deadline. While it
// waits, it terminates the session of a lock holder that has stalled; see evictSQL.
func (db *database) lock(c *conn) (state, error) {
	for {
		c.queue(beginWrite)
		// A statement that waits for the lock does not see the holder's commit ID, so the head is read
		// by a second one in the same round trip.
		c.queue("SELECT 1 FROM freehold_head FOR UPDATE")
		head, err := db.readHead(c)
		if err == nil {
			return head, nil
		}
		if sqlState(err) != codeLockTimeout || time.Until(c.deadline) < time.Second {
			return state{}, err
		}
		c.rollback()
		// Eviction fails if the holder uses another PostgreSQL role. Only the holder's own session
		// timeouts can then release the lock.
		if evicted, _ := c.ints(evictSQL); evicted != nil {
			db.logger.Warn("ended a database session that stalled while it held the store's lock", "pid", evicted[0])
		}
		c.rollback()
	}
}

func (c *conn) saveHead(head sqlstore.Head) {
	c.queue("UPDATE freehold_head SET revision = ?, time = ?, layout = ?, last_object = ?, last_entry = ?",
		head.Revision, head.Time.UnixMicro(), head.Layout, c.lastID["objects"], c.lastID["entries"])
}
