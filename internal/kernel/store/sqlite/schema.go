package sqlite

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/kernel/store"
)

// schemaVersion is stored in user_version. To change the tables, increment it and add a migration.
const schemaVersion = 1

// applicationID ("FRHD") distinguishes a store from other SQLite files.
const applicationID = 0x46524844

// migrations[v] migrates from schema version v to v+1. A new file has version 0.
var migrations = []string{0: `
-- Current objects. data is an encoded record (codec.go). id reflects creation order.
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

// reindex rebuilds the terms of kinds whose version or indexes have changed. It fails if a kind was
// written by a newer release.
func reindex(c *conn, kinds kindSet) error {
	for _, k := range kinds {
		want := strings.Join(slices.Sorted(maps.Keys(k.Indexes)), ",")
		var version int64
		var have string
		if err := c.query(func(r row) error {
			version, have = r.ColumnInt64(0), r.ColumnText(1)
			return nil
		}, "SELECT version, indexes FROM kinds WHERE kind = ?", k.Name); err != nil {
			return err
		}
		switch {
		case version > int64(k.Version):
			return fmt.Errorf("kind %q has stored version %d, newer than the supported version %d: upgrade Freehold", k.Name, version, k.Version)
		case version == int64(k.Version) && have == want:
			continue
		}
		if err := c.transact(func() error {
			if err := reindexKind(c, k); err != nil {
				return fmt.Errorf("index kind %q: %w", k.Name, err)
			}
			return c.exec("INSERT OR REPLACE INTO kinds (kind, version, indexes) VALUES (?, ?, ?)", k.Name, k.Version, want)
		}); err != nil {
			return err
		}
	}
	return nil
}

// reindexKind rewrites every object of a kind with the current version and terms. Revisions are
// kept, because nothing changes for clients.
func reindexKind(c *conn, k *kind) error {
	if err := c.exec("DELETE FROM terms WHERE kind = ?", k.Name); err != nil {
		return err
	}
	last := int64(0)
	for {
		var stored []storedRecord
		if err := c.query(func(r row) error {
			rec, err := k.decode(columnBytes(r, 1))
			stored = append(stored, storedRecord{id: r.ColumnInt64(0), record: rec})
			return err
		}, "SELECT id, data FROM objects WHERE kind = ? AND id > ? ORDER BY id LIMIT 200", k.Name, last); err != nil {
			return err
		}
		if len(stored) == 0 {
			return nil
		}
		for _, s := range stored {
			last = s.id
			s.indexTerms = k.indexTerms(s.object)
			if err := c.exec("UPDATE objects SET data = ? WHERE id = ?", s.encode(nil), s.id); err != nil {
				return err
			}
			if err := insertTerms(c, s, s.terms()); err != nil {
				return err
			}
		}
	}
}

type kind struct{ store.Kind }

// kindSet holds the registered kinds by name.
type kindSet map[string]*kind

func newKindSet(declared []store.Kind) (kindSet, error) {
	kinds := kindSet{}
	for _, d := range declared {
		d.Version = max(d.Version, 1)
		switch {
		case d.Name == "":
			return nil, fmt.Errorf("a kind has no name")
		case kinds[d.Name] != nil:
			return nil, fmt.Errorf("kind %q is registered twice", d.Name)
		case len(d.Upgrades) < d.Version && d.Version > 1:
			return nil, fmt.Errorf("kind %q is at version %d but has upgrades for %d", d.Name, d.Version, len(d.Upgrades))
		}
		kinds[d.Name] = &kind{d}
	}
	return kinds, nil
}

func (s kindSet) get(name string) (*kind, error) {
	if k := s[name]; k != nil {
		return k, nil
	}
	return nil, fmt.Errorf("kind %q is not registered with the store", name)
}

// indexTerms returns the index terms of o, sorted and deduplicated.
func (k *kind) indexTerms(o *store.Object) []term {
	var terms []term
	for name, values := range k.Indexes {
		for _, v := range values(o) {
			terms = append(terms, term{indexField(name), v})
		}
	}
	slices.SortFunc(terms, term.compare)
	return slices.Compact(terms)
}

// decode decodes a record and upgrades it to the kind's current version.
func (k *kind) decode(data []byte) (record, error) {
	rec, err := decodeRecord(data)
	if err != nil {
		return rec, err
	}
	return rec, k.upgrade(&rec)
}

func (k *kind) upgrade(rec *record) error {
	if rec.version > k.Version {
		return fmt.Errorf("%s %q has stored version %d, newer than the supported version %d: upgrade Freehold", k.Name, rec.object.Name, rec.version, k.Version)
	}
	for ; rec.version < k.Version; rec.version++ {
		spec, status, err := k.Upgrades[rec.version](rec.object.Spec, rec.object.Status)
		if err != nil {
			return fmt.Errorf("upgrade %s %q from version %d: %w", k.Name, rec.object.Name, rec.version, err)
		}
		rec.object.Spec, rec.object.Status = spec, status
	}
	return nil
}
