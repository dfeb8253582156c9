package postgres

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
)

const (
	// channel announces commits. The payload is the ID of the handle that committed.
	channel = "freehold"
	// pollInterval is how often the log is read without a notification. This also detects a dead
	// connection, and finds this handle's commits whose outcome was unknown.
	pollInterval = time.Second
	// reconnectDelay is the pause before the tail connects again.
	reconnectDelay = 250 * time.Millisecond
)

// tail delivers the commits of other handles to watchers until the store is closed.
func (db *database) tail() {
	failing := false
	caughtUpAt := time.Now()
	for {
		err := db.listen(func() {
			if failing {
				db.logger.Info("reconnected to the database", "database", db.String())
				db.SetStalled(nil)
			}
			failing = false
			caughtUpAt = time.Now()
		})
		if db.ctx.Err() != nil {
			return
		}
		if !failing {
			db.logger.Warn("following the change log failed; will retry", "database", db.String(), "error", err)
		}
		failing = true
		if time.Since(caughtUpAt) >= callTimeout {
			db.SetStalled(fmt.Errorf("follow the change log: %w", err))
		}
		select {
		case <-time.After(reconnectDelay):
		case <-db.ctx.Done():
			return
		}
	}
}

// listen follows the log on one connection until that fails. It calls caughtUp after each read.
func (db *database) listen(caughtUp func()) error {
	notified := false
	c, err := db.connect(db.ctx, "LISTEN "+channel, func(_ *pgconn.PgConn, n *pgconn.Notification) {
		notified = notified || n.Payload != db.id
	})
	if err != nil {
		return err
	}
	defer c.close()
	socket := c.pg.Conn()
	defer context.AfterFunc(db.ctx, func() { _ = socket.Close() })()
	for {
		notified = false
		head, err := db.readHead(c)
		if errors.Is(err, errConcurrentRollback) {
			continue
		}
		if err == nil {
			err = db.CatchUp(c, head.Position)
		}
		if err != nil {
			if isTimeout(err) {
				db.generation.CompareAndSwap(c.generation, c.generation+1)
			}
			return err
		}
		caughtUp()
		ctx, cancel := context.WithTimeout(db.ctx, pollInterval)
		for !notified && err == nil {
			err = c.pg.WaitForNotification(ctx)
		}
		cancel()
		if c.pg.IsClosed() {
			return classify(err)
		}
	}
}
