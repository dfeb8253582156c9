package postgres

import (
	"errors"
	"fmt"

	"freehold.dev/freehold/internal/kernel/store"
)

// An epoch is a run of commits on one copy of the data, between two starts of PostgreSQL. A standby or
// a restored database begins a new epoch before its first commit. The row "origin" of table metadata
// records where the current epoch began.

const (
	startTimeSQL = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint"
	// movedSQL is true if the current epoch began elsewhere. The origin is the sum of PostgreSQL's start
	// time, which differs for a physical copy, and the 32-bit ID of the transaction that wrote the row,
	// which differs for a logical one.
	movedSQL = "NOT EXISTS (SELECT FROM metadata WHERE name = 'origin' AND value = " + startTimeSQL + " + xmin::text::bigint)"
)

// queueEpoch makes the current transaction begin an epoch.
func (c *conn) queueEpoch() {
	c.queue("INSERT INTO metadata VALUES ('origin', " + startTimeSQL + " + txid_current() % 4294967296)" + orReplaceSQL)
}

// beginEpoch begins an epoch, skips the revisions that another copy of the database may have issued,
// and commits. The caller must hold the lock.
func (db *database) beginEpoch(c *conn, head state) error {
	if err := head.Skip(c); err != nil {
		return err
	}
	c.queueEpoch()
	err := db.commit(c, head)
	if errors.Is(err, store.ErrOutcomeUnknown) {
		// The outcome of the caller's update is known: it has not run.
		return fmt.Errorf("%w: %w", store.ErrUnavailable, c.cause)
	}
	return err
}

// missingKeySQL returns a row if a table lacks its primary key.
const missingKeySQL = `
	SELECT 1::bigint FROM unnest('{objects,terms,log,claims,blobs,entries,kinds,metadata}'::text[]) AS name
	WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_index WHERE indrelid = to_regclass(name) AND indisprimary)`

// checkRestored returns [store.ErrUnavailable] while a dump is being restored. A dump creates the
// primary key of each table after it has loaded the rows.
func (c *conn) checkRestored() error {
	missing, err := c.ints(missingKeySQL)
	if err != nil {
		return fmt.Errorf("check for an unfinished restore: %w", err)
	}
	if missing != nil {
		return fmt.Errorf("%w: a table has no primary key; finish restoring the database", store.ErrUnavailable)
	}
	return nil
}
