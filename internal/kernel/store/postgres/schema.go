package postgres

import (
	"errors"
	"fmt"
)

// schemaVersion is stored in freehold_head. To change the tables, increment it and add a migration.
const schemaVersion = 1

// migrations[v] migrates from schema version v to v+1. Package sqlite documents the tables that both
// backends have. Strings are bytea, so that they compare bytewise and may contain any byte.
var migrations = []string{0: `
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
	id   bigint NOT NULL,
	list bytea NOT NULL,
	key  bytea NOT NULL,
	time bigint NOT NULL,
	data bytea NOT NULL,
	PRIMARY KEY (list, id)
);
CREATE INDEX entries_by_key ON entries (list, key, id);

CREATE TABLE kinds (
	kind    bytea PRIMARY KEY,
	version bigint NOT NULL,
	indexes bytea NOT NULL
);

CREATE TABLE facts (
	name  bytea PRIMARY KEY,
	value bigint NOT NULL
);
INSERT INTO facts VALUES ('compacted', 0);
`}

// storedVersion returns the schema version, or 0 if there are no tables.
func storedVersion(c *conn) (int64, error) {
	// Unlike to_regclass, this sees tables that were created while the transaction waited for a lock.
	found, err := c.ints("SELECT 1::bigint FROM pg_catalog.pg_tables WHERE tablename = 'freehold_head' AND schemaname = ANY (current_schemas(false))")
	if err != nil || found == nil {
		return 0, err
	}
	head, err := c.head("SELECT version FROM freehold_head")
	if err != nil {
		return 0, err
	}
	return head[0], nil
}

// head runs a query of freehold_head whose first column is the version, which must not be newer.
func (c *conn) head(sql string) ([]int64, error) {
	values, err := c.ints(sql)
	switch {
	case err != nil:
		return nil, err
	case values == nil:
		return nil, errors.New("table freehold_head is empty: restore a backup")
	case values[0] > schemaVersion:
		return nil, fmt.Errorf("schema version %d is newer than the supported version %d: upgrade Freehold or restore a backup", values[0], schemaVersion)
	}
	return values, nil
}

// migrate creates or upgrades the tables in the current transaction. An advisory lock excludes other
// processes that do the same.
func migrate(c *conn) error {
	version, err := storedVersion(c)
	if err != nil || version == schemaVersion {
		return err
	}
	c.queue("SELECT pg_advisory_xact_lock(?)", 0x46524844) // "FRHD"
	if version, err = storedVersion(c); err != nil || version == schemaVersion {
		return err
	}
	for _, step := range migrations[version:] {
		if err := c.script(step); err != nil {
			return fmt.Errorf("create tables, which needs a database or schema that only Freehold uses: %w", err)
		}
	}
	return c.Exec("UPDATE freehold_head SET version = ?", schemaVersion)
}
