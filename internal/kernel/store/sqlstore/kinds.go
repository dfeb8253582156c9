package sqlstore

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/kernel/store"
)

// Reindex rebuilds the terms of kinds whose version or indexes have changed, and reports whether there
// were any. It fails if a kind was written by a newer release. c must be in a write transaction.
func (db *Store) Reindex(c Conn) (changed bool, err error) {
	stale, err := db.kinds.stale(c)
	if err != nil {
		return false, fmt.Errorf("read kind versions: %w", err)
	}
	for k, version := range stale {
		if version > int64(k.Version) {
			return false, fmt.Errorf("kind %q has stored version %d, newer than the supported version %d: upgrade Freehold", k.Name, version, k.Version)
		}
	}
	for k := range stale {
		if err := reindexKind(c, k); err != nil {
			return false, fmt.Errorf("index kind %q: %w", k.Name, err)
		}
		if err := c.Exec(`INSERT INTO kinds (kind, version, indexes) VALUES (?, ?, ?)
			ON CONFLICT (kind) DO UPDATE SET version = excluded.version, indexes = excluded.indexes`, k.Name, k.Version, k.indexNames()); err != nil {
			return false, fmt.Errorf("record version of kind %q: %w", k.Name, err)
		}
	}
	return len(stale) > 0, nil
}

// stale returns the stored version of each kind that was last indexed with another definition.
func (s kindSet) stale(c Conn) (map[*kind]int64, error) {
	stale := map[*kind]int64{}
	for _, k := range s {
		stale[k] = 0
	}
	return stale, c.Query(func(r Row) error {
		k := s[r.Text(0)]
		if k == nil {
			return nil
		}
		version, indexes := r.Int64(1), r.Text(2)
		if version == int64(k.Version) && indexes == k.indexNames() {
			delete(stale, k)
		} else {
			stale[k] = version
		}
		return nil
	}, "SELECT kind, version, indexes FROM kinds")
}

func (k *kind) indexNames() string { return strings.Join(slices.Sorted(maps.Keys(k.Indexes)), ",") }

// reindexKind rewrites every object of a kind with the current version and terms. Revisions are
// kept, because nothing changes for clients.
func reindexKind(c Conn, k *kind) error {
	if err := c.Exec("DELETE FROM terms WHERE kind = ?", k.Name); err != nil {
		return err
	}
	last := int64(0)
	for {
		var stored []storedRecord
		if err := c.Query(func(r Row) error {
			rec, err := k.decode(r.Bytes(1))
			stored = append(stored, storedRecord{id: r.Int64(0), record: rec})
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
			if err := c.Exec("UPDATE objects SET data = ? WHERE id = ?", s.encode(nil), s.id); err != nil {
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
