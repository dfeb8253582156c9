package sqlstore

import (
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/kernel/store"
)

// nameRange is an inclusive range of object names.
type nameRange struct{ first, last string }

// rangeOf returns a range that includes the name of every object that q matches.
func rangeOf(q store.Query) nameRange {
	if q.Name != "" {
		return nameRange{q.Name, q.Name}
	}
	return nameRange{q.Prefix, afterPrefix(q.Prefix)}
}

// vacancies holds, by kind, ranges of names in which a write transaction knows that there is no object.
// Ranges are added only when the transaction begins, so undoing an update cannot make one wrong.
type vacancies map[string][]nameRange

const occupiedSQL = "SELECT 1 FROM objects WHERE kind" + equalSQL + " AND name >= +? AND name <= +? LIMIT 1"

// findVacancies checks the [store.ExpectEmpty] hints of a batch in one round trip.
func findVacancies(c WriteConn, batch []*request) (vacancies, error) {
	var queries []store.Query
	for _, r := range batch {
		queries = append(queries, store.ExpectedEmpty(r.ctx)...)
	}
	if len(queries) == 0 {
		return nil, nil
	}
	args := make([][]any, len(queries))
	for i, q := range queries {
		names := rangeOf(q)
		args[i] = []any{q.Kind, names.first, names.last}
	}
	occupied, err := c.HasRows(occupiedSQL, args)
	if err != nil {
		return nil, fmt.Errorf("check for unused names: %w", err)
	}
	v := vacancies{}
	for i, q := range queries {
		if !occupied[i] {
			v[q.Kind] = append(v[q.Kind], rangeOf(q))
		}
	}
	return v, nil
}

// has reports whether q is known to match no object.
func (v vacancies) has(q store.Query) bool {
	known := v[q.Kind]
	return len(known) > 0 && slices.Contains(known, rangeOf(q))
}

// occupy removes the ranges that include the name of a new object.
func (v vacancies) occupy(kind, name string) {
	if known := v[kind]; len(known) > 0 {
		v[kind] = slices.DeleteFunc(known, func(r nameRange) bool { return r.first <= name && name <= r.last })
	}
}
