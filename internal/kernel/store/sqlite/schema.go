package sqlite

import (
	"errors"
	"fmt"

	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// applicationID ("FRHD") distinguishes a store from other SQLite files.
const applicationID = 0x46524844

// schema creates the tables of [sqlstore.SchemaVersion], which is stored in user_version.
const schema = `
-- Current objects. data is an encoded record (see package sqlstore). id reflects creation order.
CREATE TABLE objects (
	id   INTEGER PRIMARY KEY,
	kind TEXT NOT NULL,
	name TEXT NOT NULL,
	data BLOB NOT NULL,
	UNIQUE (kind, name)
);

-- The index of labels ("label:<key>") and of each kind's indexes ("index:<name>").
CREATE TABLE terms (
	kind  TEXT NOT NULL,
	field TEXT NOT NULL,
	value TEXT NOT NULL,
	name  TEXT NOT NULL,
	id    INTEGER NOT NULL,
	PRIMARY KEY (kind, field, value, name)
) WITHOUT ROWID;

-- One row per transaction that changed objects. AUTOINCREMENT prevents reuse of revisions after
-- compaction. time is in Unix microseconds and never decreases.
CREATE TABLE log (
	revision INTEGER PRIMARY KEY AUTOINCREMENT,
	time     INTEGER NOT NULL,
	changes  BLOB NOT NULL
);
-- An empty store is at revision 1, so the first transaction gets revision 2.
INSERT INTO sqlite_sequence (name, seq) VALUES ('log', 1);

-- Unique keys, each bound to one owner.
CREATE TABLE claims (
	field TEXT NOT NULL,
	value TEXT NOT NULL,
	owner TEXT NOT NULL,
	PRIMARY KEY (field, value)
) WITHOUT ROWID;

CREATE TABLE blobs (
	name    TEXT PRIMARY KEY,
	size    INTEGER NOT NULL,
	created INTEGER NOT NULL,
	data    BLOB NOT NULL
);

-- Rows of the append-only tables. AUTOINCREMENT prevents reuse of IDs after trimming.
CREATE TABLE entries (
	id         INTEGER PRIMARY KEY AUTOINCREMENT,
	table_name TEXT NOT NULL,
	key        TEXT NOT NULL,
	time       INTEGER NOT NULL,
	data       BLOB NOT NULL
);
CREATE INDEX entries_by_table ON entries (table_name);
CREATE INDEX entries_by_key ON entries (table_name, key);

-- The version and index names with which each kind was last indexed.
CREATE TABLE kinds (
	kind    TEXT PRIMARY KEY,
	version INTEGER NOT NULL,
	indexes TEXT NOT NULL
) WITHOUT ROWID;

-- compacted: the highest revision that was dropped from the log.
CREATE TABLE metadata (
	name  TEXT PRIMARY KEY,
	value INTEGER NOT NULL
) WITHOUT ROWID;
INSERT INTO metadata VALUES ('compacted', 0);
`

// ensureSchema checks that c is a store of the supported version. In a new file it creates the tables,
// in one transaction, unless mustExist is set.
func ensureSchema(c *conn, mustExist bool) error {
	h, err := readHeader(c)
	if err != nil {
		return err
	}
	tables, err := c.int64("SELECT count(*) FROM sqlite_schema")
	if err != nil {
		return err
	}
	isFreehold := h.applicationID == applicationID
	switch {
	case h.version == 0 && tables == 0 && !mustExist:
		return createSchema(c)
	case tables == 0:
		return corruptf("it has no tables")
	case (mustExist && !isFreehold) || (isFreehold && h.version < 1):
		return corruptf("its header is not that of a Freehold database")
	case !isFreehold:
		return errors.New("not a Freehold database; move the file or use another path")
	}
	return sqlstore.CheckVersion(h.version)
}

func createSchema(c *conn) error {
	return c.transact(func() error {
		if err := c.script(schema); err != nil {
			return fmt.Errorf("create tables: %w", err)
		}
		return c.script(fmt.Sprintf("PRAGMA application_id = %d; PRAGMA user_version = %d", applicationID, sqlstore.SchemaVersion))
	})
}
