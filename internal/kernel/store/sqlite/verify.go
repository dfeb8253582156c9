package sqlite

import (
	"context"
	"fmt"
	"strings"

	"freehold.dev/freehold/internal/kernel/store/sqlstore"
)

// Verify reads the whole store at path, which another process may have open. It returns
// [store.ErrCorrupt] if it finds damage. intact is like [Options.Intact].
func Verify(ctx context.Context, path string, intact func(name string, data []byte) bool) error {
	return withReadOnly(ctx, path, "verify", func(c *conn) error {
		c.strict = true
		return verify(c, intact)
	})
}

// verify checks the structure of the file and decodes every row, because SQLite does not check the
// contents of values.
func verify(c *conn, intact func(name string, data []byte) bool) error {
	err := c.QueryOnce(func(r row) error {
		if text := r.Text(0); text != "ok" {
			problem := strings.TrimPrefix(text, "*** in database main ***")
			oneLine := strings.Join(strings.Fields(problem), " ")
			return corruptf("%s", oneLine)
		}
		return nil
	}, "PRAGMA integrity_check(1)")
	if err != nil {
		return err
	}
	value := func(r row) bool {
		return intact == nil || intact(r.Text(1), r.Bytes(2))
	}
	// Each query names every column, which checks the schema too.
	for _, table := range []struct {
		name, columns string
		valid         func(row) bool
	}{
		{"objects", "id, kind, name, data", validObject},
		{"log", "revision, time, changes", validChanges},
		{"blobs", "rowid, name, data, size, created", value},
		{"entries", "id, table_name, data, key, time", value},
		{"terms", "kind, field, value, name, id", nil},
		{"claims", "field, value, owner", nil},
		{"kinds", "kind, version, indexes", nil},
		{"metadata", "name, value", nil},
	} {
		sql := fmt.Sprintf("SELECT %s FROM %s", table.columns, table.name)
		if table.valid == nil {
			sql += " LIMIT 0"
		}
		err := c.QueryOnce(func(r row) error {
			if !table.valid(r) {
				return corruptf("row %d of table %s cannot be decoded", r.Int64(0), table.name)
			}
			return nil
		}, sql)
		if err != nil {
			return err
		}
	}
	return nil
}

func validObject(r row) bool { return sqlstore.ValidObject(r.Text(1), r.Text(2), r.Bytes(3)) }

func validChanges(r row) bool { return sqlstore.ValidChanges(r.Bytes(2)) }
