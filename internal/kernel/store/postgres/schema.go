package postgres

import (
	"cmp"
	"context"
	"fmt"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// schema creates the tables of [sqlstore.SchemaVersion], which is stored in freehold_head. Package
// sqlite documents the tables that both backends have. Strings are bytea, so that they compare
// bytewise and may contain any byte.
const schema = `
-- One row, which every writer locks. See sqlstore.Head. last_object and last_entry are the highest
-- IDs issued. Sequences would cost a round trip for each.
CREATE TABLE freehold_head (
	version     bigint NOT NULL,
	revision    bigint NOT NULL,
	time        bigint NOT NULL,
	layout      bigint NOT NULL,
	last_object bigint NOT NULL,
	last_entry  bigint NOT NULL
);
INSERT INTO freehold_head VALUES (0, 1, 0, 0, 0, 0);

CREATE TABLE objects (
	id   bigint PRIMARY KEY,
	kind bytea NOT NULL,
	name bytea NOT NULL,
	data bytea NOT NULL,
	UNIQUE (kind, name)
);

CREATE TABLE terms (
	kind  bytea NOT NULL,
	field bytea NOT NULL,
	value bytea NOT NULL,
	name  bytea NOT NULL,
	id    bigint NOT NULL,
	PRIMARY KEY (kind, field, value, name)
);

CREATE TABLE log (
	revision bigint PRIMARY KEY,
	time     bigint NOT NULL,
	changes  bytea NOT NULL
);

CREATE TABLE claims (
	field bytea NOT NULL,
	value bytea NOT NULL,
	owner bytea NOT NULL,
	PRIMARY KEY (field, value)
);

CREATE TABLE blobs (
	name    bytea PRIMARY KEY,
	size    bigint NOT NULL,
	created bigint NOT NULL,
	data    bytea NOT NULL
);

CREATE TABLE entries (
	id         bigint NOT NULL,
	table_name bytea NOT NULL,
	key        bytea NOT NULL,
	time       bigint NOT NULL,
	data       bytea NOT NULL,
	PRIMARY KEY (table_name, id)
);
CREATE INDEX entries_by_key ON entries (table_name, key, id);

CREATE TABLE kinds (
	kind    bytea PRIMARY KEY,
	version bigint NOT NULL,
	indexes bytea NOT NULL
);

-- Also holds the epoch and the commit IDs; see epoch.go and history.go.
CREATE TABLE metadata (
	name  bytea PRIMARY KEY,
	value bigint NOT NULL
);
INSERT INTO metadata VALUES ('compacted', 0);
`

// CheckVersion returns store.ErrVersion if the database at url holds a store with another schema
// version. It changes nothing, and accepts a database without a store.
func CheckVersion(ctx context.Context, url string) error {
	db, err := newDatabase(url)
	if err != nil {
		return err
	}
	err = db.maintain(ctx, beginRead, func(c *conn) error {
		_, err := hasSchema(c)
		return err
	})
	if err != nil {
		return fmt.Errorf("read store %s: %w", db, cmp.Or(ctx.Err(), err))
	}
	return nil
}

// hasSchema reports whether the tables exist. It returns an error if they have another version.
func hasSchema(c *conn) (bool, error) {
	// Unlike to_regclass, this sees tables that were created while the transaction waited for a lock.
	found, err := c.ints("SELECT 1::bigint FROM pg_catalog.pg_tables WHERE tablename = 'freehold_head' AND schemaname = ANY (current_schemas(false))")
	if err != nil || found == nil {
		return false, err
	}
	_, err = c.head("SELECT version FROM freehold_head")
	return true, err
}

// head runs a query of freehold_head whose first column is the version, and checks that version.
func (c *conn) head(sql string, args ...any) ([]int64, error) {
	values, err := c.ints(sql, args...)
	switch {
	case err != nil:
		return nil, err
	case values == nil:
		return nil, fmt.Errorf("%w: table freehold_head is empty; restore a backup, or wait for the restore to finish", store.ErrUnavailable)
	}
	if err := sqlstore.CheckVersion(values[0]); err != nil {
		return nil, err
	}
	return values, nil
}

// ensureSchema creates the tables in the current transaction, unless they exist. An advisory lock
// excludes other processes that do the same.
func ensureSchema(c *conn) error {
	if exists, err := hasSchema(c); err != nil || exists {
		return err
	}
	c.queue("SELECT pg_advisory_xact_lock(?)", 0x46524844) // "FRHD"
	if exists, err := hasSchema(c); err != nil || exists {
		return err
	}
	if err := c.script(schema); err != nil {
		return fmt.Errorf("create tables, which needs a database or schema that only Freehold uses: %w", err)
	}
	c.queueEpoch()
	return c.Exec("UPDATE freehold_head SET version = ?", sqlstore.SchemaVersion)
}
