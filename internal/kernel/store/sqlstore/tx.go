package sqlstore

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
	"uuid"

	"freehold.dev/freehold/internal/kernel/store"
)

// tx is one update: a savepoint in the writer's transaction.
type tx struct {
	reader
	writes WriteConn
	now    time.Time
	// next is the revision that the update gets if it changes an object.
	next    int64
	changes []change
	// latest maps each object to the index of its last entry in changes.
	latest map[objectKey]int
	// dbErr is the first database error. It fails the update even if the callback ignores it.
	dbErr error
}

type objectKey struct{ kind, name string }

var _ store.Tx = (*tx)(nil)

// exec runs a statement and records any error in dbErr.
func (t *tx) exec(sql string, args ...any) error {
	if t.ended {
		return errTxDone
	}
	return t.recordErr(t.conn.Exec(sql, args...))
}

// insert is like exec, for [WriteConn.Insert].
func (t *tx) insert(table, sql string, args ...any) (int64, error) {
	if t.ended {
		return 0, errTxDone
	}
	id, err := t.writes.Insert(table, sql, args...)
	return id, t.recordErr(err)
}

func (t *tx) recordErr(err error) error {
	if err != nil && t.dbErr == nil {
		t.dbErr = err
	}
	return err
}

// Create implements [store.Tx].
func (t *tx) Create(o *store.Object) error {
	if err := t.create(o); err != nil {
		return fmt.Errorf("create %s %q: %w", o.Kind, o.Name, err)
	}
	return nil
}

func (t *tx) create(o *store.Object) error {
	if err := checkJSON(o); err != nil {
		return err
	}
	k, err := t.kind(o.Kind)
	if err != nil {
		return err
	}
	if o.Name == "" {
		return fmt.Errorf("name is required")
	}
	if err := t.takeName(o.Kind, o.Name); err != nil {
		return err
	}
	obj := *o
	if obj.UID == "" {
		obj.UID = uuid.New().String()
	}
	obj.Generation, obj.Revision = 1, t.next
	obj.CreatedAt = t.now
	obj.UpdatedAt = t.now
	obj.DeletionTimestamp = nil
	rec, data := k.newRecord(&obj)
	stored := storedRecord{record: rec}
	if stored.id, err = t.insert("objects", "INSERT INTO objects (id, kind, name, data) VALUES (?, ?, ?, ?)", o.Kind, o.Name, data); err != nil {
		return err
	}
	if err := t.recordErr(insertTerms(t.conn, stored, rec.terms())); err != nil {
		return err
	}
	*o = obj
	t.rows[objectKey{o.Kind, o.Name}] = objectRow{stored.id, data}
	t.log(change{op: created, record: rec})
	return nil
}

// takeName returns [store.ErrExists] if an object has the name. The name is no longer vacant afterward.
func (t *tx) takeName(kind, name string) error {
	knownVacant := t.vacant.has(store.Query{Kind: kind, Name: name})
	t.vacant.occupy(kind, name)
	if knownVacant {
		return nil
	}
	id, err := queryInt(t.conn, "SELECT id FROM objects WHERE kind = ? AND name = ?", kind, name)
	if err != nil {
		return t.recordErr(err)
	}
	if id != 0 {
		return store.ErrExists
	}
	return nil
}

// Update implements [store.Tx].
func (t *tx) Update(o *store.Object) error {
	if err := t.update(o); err != nil {
		return fmt.Errorf("update %s %q: %w", o.Kind, o.Name, err)
	}
	return nil
}

func (t *tx) update(o *store.Object) error {
	if err := checkJSON(o); err != nil {
		return err
	}
	k, err := t.kind(o.Kind)
	if err != nil {
		return err
	}
	before, err := t.load(o.Kind, o.Name)
	if err != nil {
		return err
	}
	if o.Revision != before.object.Revision {
		return store.ErrConflict
	}
	obj := *before.object
	obj.Labels = o.Labels
	obj.Annotations = o.Annotations
	obj.Finalizers = o.Finalizers
	obj.Spec, obj.Status = o.Spec, o.Status
	switch {
	case obj.Deleting() && len(obj.Finalizers) == 0:
		obj.Revision, obj.UpdatedAt = t.next, t.now
		if err := t.remove(k, before, &obj); err != nil {
			return err
		}
	case sameContent(&obj, before.object):
		// A no-op keeps the revision.
	default:
		if !bytes.Equal(obj.Spec, before.object.Spec) {
			obj.Generation++
		}
		obj.Revision, obj.UpdatedAt = t.next, t.now
		if err := t.replace(k, before, &obj); err != nil {
			return err
		}
	}
	*o = obj
	return nil
}

// Delete implements [store.Tx].
func (t *tx) Delete(kind, name string, revision int64) (*store.Object, error) {
	o, err := t.delete(kind, name, revision)
	if err != nil {
		return nil, fmt.Errorf("delete: %w", err)
	}
	return o, nil
}

func (t *tx) delete(kindName, name string, revision int64) (*store.Object, error) {
	k, err := t.kind(kindName)
	if err != nil {
		return nil, err
	}
	before, err := t.load(kindName, name)
	if err != nil {
		return nil, err
	}
	if revision != 0 && revision != before.object.Revision {
		return nil, fmt.Errorf("%s %q: %w", kindName, name, store.ErrConflict)
	}
	if before.object.Deleting() {
		return before.object, nil
	}
	obj := *before.object.Clone()
	now := t.now
	obj.Revision = t.next
	obj.UpdatedAt = now
	obj.DeletionTimestamp = &now
	if len(obj.Finalizers) > 0 {
		err = t.replace(k, before, &obj)
	} else {
		err = t.remove(k, before, &obj)
	}
	return &obj, err
}

// replace overwrites a stored object.
func (t *tx) replace(k *kind, before storedRecord, obj *store.Object) error {
	rec, data := k.newRecord(obj)
	if err := t.exec("UPDATE objects SET data = ? WHERE id = ?", data, before.id); err != nil {
		return err
	}
	t.rows[objectKey{obj.Kind, obj.Name}] = objectRow{before.id, data}
	oldTerms := before.terms()
	newTerms := rec.terms()
	if err := deleteTerms(t.conn, before, without(oldTerms, newTerms)); err != nil {
		return t.recordErr(err)
	}
	if err := insertTerms(t.conn, before, without(newTerms, oldTerms)); err != nil {
		return t.recordErr(err)
	}
	t.log(change{op: updated, record: rec, previousLabels: before.object.Labels, previousTerms: before.indexTerms})
	return nil
}

// remove deletes a stored object. last is the state reported to watchers.
func (t *tx) remove(k *kind, before storedRecord, last *store.Object) error {
	rec, _ := k.newRecord(last)
	delete(t.rows, objectKey{last.Kind, last.Name})
	if err := t.exec("DELETE FROM objects WHERE id = ?", before.id); err != nil {
		return err
	}
	if err := t.recordErr(deleteTerms(t.conn, before, before.terms())); err != nil {
		return err
	}
	t.log(change{op: deleted, record: rec, previousLabels: before.object.Labels, previousTerms: before.indexTerms})
	return nil
}

// log records a change, merging it with an earlier change to the same object. Watchers see one
// event per object and transaction, or two if the object was deleted and recreated.
func (t *tx) log(c change) {
	key := objectKey{c.object.Kind, c.object.Name}
	i, again := t.latest[key]
	if !again || t.changes[i].op == deleted {
		if t.latest == nil {
			t.latest = map[objectKey]int{}
		}
		t.latest[key] = len(t.changes)
		t.changes = append(t.changes, c)
		return
	}
	earlier := &t.changes[i]
	switch {
	case earlier.op == created && c.op == deleted:
		// The object never existed outside this transaction, so watchers get no event.
		t.changes = slices.Delete(t.changes, i, i+1)
		delete(t.latest, key)
		for k, j := range t.latest {
			if j > i {
				t.latest[k] = j - 1
			}
		}
		return
	case earlier.op == created:
		c.op = created
	}
	c.previousLabels = earlier.previousLabels
	c.previousTerms = earlier.previousTerms
	*earlier = c
}

// finish writes the log entry. It returns a nil commit if no object changed.
func (t *tx) finish() (*commit, error) {
	if t.dbErr != nil {
		return nil, t.dbErr
	}
	if len(t.changes) == 0 {
		return nil, nil
	}
	encoded := encodeChanges(nil, t.changes)
	err := t.exec(appendLogSQL, t.next, t.now.UnixMicro(), encoded)
	if err != nil {
		return nil, fmt.Errorf("append to the log: %w", err)
	}
	return &commit{revision: t.next, changes: t.changes, size: len(encoded) + changeOverhead*len(t.changes)}, nil
}

// Claim implements [store.Tx].
func (t *tx) Claim(index, value, owner string) error {
	holder, err := t.Claimed(index, value)
	switch {
	case errors.Is(err, store.ErrNotFound):
		if err := t.exec("INSERT INTO claims (field, value, owner) VALUES (?, ?, ?)", index, value, owner); err != nil {
			return fmt.Errorf("claim %s %q: %w", index, value, err)
		}
	case err != nil:
		return t.recordErr(err)
	case holder != owner:
		return fmt.Errorf("%s %q: %w by %s", index, value, store.ErrClaimed, holder)
	}
	return nil
}

// Release implements [store.Tx].
func (t *tx) Release(index, value string) error {
	return t.exec("DELETE FROM claims WHERE field = ? AND value = ?", index, value)
}

// PutBlob implements [store.Tx].
func (t *tx) PutBlob(name string, data []byte) error {
	err := t.exec(`INSERT INTO blobs (name, size, created, data) VALUES (?, ?, ?, ?)
		ON CONFLICT (name) DO UPDATE SET size = excluded.size, created = excluded.created, data = excluded.data`,
		name, len(data), t.now.UnixMicro(), data)
	if err != nil {
		return fmt.Errorf("put blob %q: %w", name, err)
	}
	return nil
}

// DeleteBlob implements [store.Tx].
func (t *tx) DeleteBlob(name string) error {
	return t.exec("DELETE FROM blobs WHERE name = ?", name)
}

// Append implements [store.Tx].
func (t *tx) Append(table, key string, data []byte) (int64, error) {
	id, err := t.insert("entries", "INSERT INTO entries (id, table_name, key, time, data) VALUES (?, ?, ?, ?, ?)", table, key, t.now.UnixMicro(), data)
	if err != nil {
		return 0, fmt.Errorf("append to table %q: %w", table, err)
	}
	return id, nil
}

// Trim implements [store.Tx].
func (t *tx) Trim(table, key string, below int64) error {
	if key == "" {
		return t.exec("DELETE FROM entries WHERE table_name = ? AND id < ?", table, below)
	}
	return t.exec("DELETE FROM entries WHERE table_name = ? AND key = ? AND id < ?", table, key, below)
}

// newRecord returns the record of o and its encoding. The record is decoded from that encoding, so it
// shares no memory with o and equals what a watcher would read from the log table.
func (k *kind) newRecord(o *store.Object) (record, []byte) {
	rec := record{version: k.Version, object: o, indexTerms: k.indexTerms(o)}
	data := rec.encode(nil)
	rec, _ = decodeRecord(data) // cannot fail on the output of encode
	return rec, data
}

func insertTerms(c Conn, r storedRecord, terms []term) error {
	for _, t := range terms {
		err := c.Exec("INSERT INTO terms (kind, field, value, name, id) VALUES (?, ?, ?, ?, ?)",
			r.object.Kind, t.field, t.value, r.object.Name, r.id)
		if err != nil {
			return err
		}
	}
	return nil
}

func deleteTerms(c Conn, r storedRecord, terms []term) error {
	for _, t := range terms {
		err := c.Exec("DELETE FROM terms WHERE kind = ? AND field = ? AND value = ? AND name = ?",
			r.object.Kind, t.field, t.value, r.object.Name)
		if err != nil {
			return err
		}
	}
	return nil
}

// without returns the terms of a that are not in b, which must be sorted.
func without(a, b []term) []term {
	var rest []term
	for _, t := range a {
		if _, found := slices.BinarySearchFunc(b, t, term.compare); !found {
			rest = append(rest, t)
		}
	}
	return rest
}

func sameContent(a, b *store.Object) bool {
	sameMetadata := maps.Equal(a.Labels, b.Labels) && maps.Equal(a.Annotations, b.Annotations) && slices.Equal(a.Finalizers, b.Finalizers)
	return sameMetadata && bytes.Equal(a.Spec, b.Spec) && bytes.Equal(a.Status, b.Status)
}

func checkJSON(o *store.Object) error {
	if len(o.Spec) > 0 && !json.Valid(o.Spec) {
		return fmt.Errorf("spec is not valid JSON")
	}
	if len(o.Status) > 0 && !json.Valid(o.Status) {
		return fmt.Errorf("status is not valid JSON")
	}
	return nil
}
