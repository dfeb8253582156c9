package sqlite

import "fmt"

// schemaVersion is stored in user_version. To change the tables, increment it and add a migration.
const schemaVersion = 1

// applicationID ("FRHD") distinguishes a store from other SQLite files.
const applicationID = 0x46524844

// migrations[v] migrates from schema version v to v+1. A new file has version 0.
var migrations = []string{0: `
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
INSERT INTO sqlite_sequence (name, seq) VALUES ('log', 1);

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
	id    INTEGER PRIMARY KEY AUTOINCREMENT,
	list  TEXT NOT NULL,
	key   TEXT NOT NULL,
	time  INTEGER NOT NULL,
	data  BLOB NOT NULL
);
CREATE INDEX entries_by_list ON entries (list);
CREATE INDEX entries_by_key ON entries (list, key);

-- The version and index names with which each kind was last indexed.
CREATE TABLE kinds (
	kind    TEXT PRIMARY KEY,
	version INTEGER NOT NULL,
	indexes TEXT NOT NULL
) WITHOUT ROWID;

-- compacted: the highest revision that was dropped from the log.
CREATE TABLE facts (
	name  TEXT PRIMARY KEY,
	value INTEGER NOT NULL
) WITHOUT ROWID;
INSERT INTO facts VALUES ('compacted', 0);
`}

// migrate upgrades the tables, in one transaction. It creates them unless mustExist is set.
func migrate(c *conn, mustExist bool) error {
	version, err := c.int64("PRAGMA user_version")
	if err != nil {
		return err
	}
	id, err := c.int64("PRAGMA application_id")
	if err != nil {
		return err
	}
	tables, err := c.int64("SELECT count(*) FROM sqlite_schema")
	if err != nil {
		return err
	}
	switch {
	case version == 0 && tables == 0 && !mustExist:
	case tables == 0:
		return corruptf("it has no tables")
	case mustExist && id != applicationID, id == applicationID && version < 1:
		return corruptf("its header is not that of a Freehold database")
	case id != applicationID:
		return fmt.Errorf("not a Freehold database; move the file or use another path")
	case version > schemaVersion:
		return fmt.Errorf("schema version %d is newer than the supported version %d: upgrade Freehold or restore a backup", version, schemaVersion)
	case version == schemaVersion:
		return nil
	}
	return c.transact(func() error {
		for _, step := range migrations[version:] {
			if err := c.script(step); err != nil {
				return err
			}
		}
		return c.script(fmt.Sprintf("PRAGMA application_id = %d; PRAGMA user_version = %d", applicationID, schemaVersion))
	})
}
