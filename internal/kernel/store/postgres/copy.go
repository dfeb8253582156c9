package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// Export calls f with a read-only snapshot of the store at url, which other processes may have open.
// It fails if there is no store, or if the schema version differs.
func Export(ctx context.Context, url string, f func(sqlstore.Source) error) error {
	db, err := newDatabase(url)
	if err != nil {
		return err
	}
	err = db.maintain(ctx, beginRead, func(c *conn) error {
		exists, err := hasSchema(c)
		if err != nil {
			return err
		}
		if !exists {
			return errors.New("the database has no Freehold tables")
		}
		if err := c.checkRestored(); err != nil {
			return err
		}
		head, err := c.head("SELECT version, revision, last_entry FROM freehold_head")
		if err != nil {
			return err
		}
		return f(sqlstore.Source{Conn: c, Revision: head[1], LastEntry: head[2]})
	})
	if err != nil {
		return fmt.Errorf("read store %s: %w", db, cmp.Or(ctx.Err(), err))
	}
	return nil
}

// Import creates the store at url from a snapshot, in one transaction. It fails if the database has
// a store that holds any data.
func Import(ctx context.Context, url string, from sqlstore.Source) error {
	db, err := newDatabase(url)
	if err != nil {
		return err
	}
	err = db.maintain(ctx, beginWrite, func(c *conn) error {
		if err := ensureSchema(c); err != nil {
			return err
		}
		c.queue("SELECT 1 FROM freehold_head FOR UPDATE")
		used, err := c.ints(`SELECT 1::bigint WHERE EXISTS (TABLE objects) OR EXISTS (TABLE blobs)
			OR EXISTS (TABLE entries) OR EXISTS (TABLE claims) OR EXISTS (TABLE log)`)
		if err != nil {
			return fmt.Errorf("check for existing data: %w", err)
		}
		if used != nil {
			return errors.New("the database is not empty; create a new one")
		}
		c.queue("DELETE FROM kinds")
		// The snapshot does not continue the history of these tables.
		c.queue("DELETE FROM metadata WHERE name <> 'compacted'")
		if err := from.CopyTo(c); err != nil {
			return err
		}
		c.queue("UPDATE freehold_head SET revision = ?, layout = layout + 1, last_object = (SELECT coalesce(max(id), 0) FROM objects), last_entry = ?",
			from.Revision, from.LastEntry)
		return c.commit()
	})
	if err != nil {
		return fmt.Errorf("write store %s: %w", db, err)
	}
	return nil
}
