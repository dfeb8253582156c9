package sqlstore

import (
	"fmt"
	"strings"

	"freehold.dev/freehold/internal/kernel/store"
)

// Source is a snapshot of a store, from which a store of any backend can be created.
type Source struct {
	Conn     Conn
	Revision int64
	// LastEntry is the highest ID that the append-only tables have issued.
	LastEntry int64
}

// copied lists the tables that CopyTo copies. Each letter of types is a column's type: integer,
// string or bytes.
var copied = []struct{ table, columns, types string }{
	{"objects", "id, kind, name, data", "issb"},
	{"terms", "kind, field, value, name, id", "ssssi"},
	{"claims", "field, value, owner", "sss"},
	{"blobs", "name, size, created, data", "siib"},
	{"entries", "id, table_name, key, time, data", "issib"},
	{"kinds", "kind, version, indexes", "sis"},
}

// CopyTo copies all rows to the empty tables of c. It omits the change log, which it marks as
// compacted. The caller must set the revision and the ID counters.
func (s Source) CopyTo(c Conn) error {
	for _, t := range copied {
		insert := "INSERT INTO " + t.table + " (" + t.columns + ") VALUES (?" + strings.Repeat(", ?", len(t.types)-1) + ")"
		args := make([]any, len(t.types))
		err := s.Conn.Query(func(r Row) error {
			for i, kind := range t.types {
				switch kind {
				case 'i':
					args[i] = r.Int64(i)
				case 's':
					args[i] = r.Text(i)
				default:
					args[i] = r.Bytes(i)
				}
			}
			return c.Exec(insert, args...)
		}, "SELECT "+t.columns+" FROM "+t.table)
		if err != nil {
			return fmt.Errorf("copy table %s: %w", t.table, err)
		}
	}
	return c.Exec("UPDATE metadata SET value = ? WHERE name = 'compacted'", s.Revision)
}

// Inspect calls f with a reader of the snapshot.
func (s Source) Inspect(kinds []store.Kind, f func(store.Reader) error) error {
	set, err := newKindSet(kinds)
	if err != nil {
		return err
	}
	r := &reader{conn: s.Conn, kinds: set, revision: s.Revision}
	defer func() { r.ended = true }()
	return f(r)
}
