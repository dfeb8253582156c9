package audit

import (
	"bytes"
	"context"
	"slices"
	"time"

	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Recording audits the changes that API requests make to a store: one entry per object, in the same
// transaction. It skips changes made outside a request, and transactions that append their own
// entry.
type Recording struct {
	// Caller returns the name of the user in a request context.
	Caller func(context.Context) string
	// Ignored lists the kinds that are not audited.
	Ignored []string
	Now     func() time.Time
}

// Detail describes what a request did to an object.
type Detail struct {
	// Change is "created", "updated" or "deleted". A deleted object may still have finalizers.
	Change     string  `json:"change"`
	Generation int64   `json:"generation,omitempty"`
	Fields     []Field `json:"fields,omitempty"`
	// OmittedFields counts the changed fields omitted from Fields.
	OmittedFields int `json:"omittedFields,omitempty"`
	// RemovedFinalizers lists the finalizers that the request removed. Their cleanup may not have run.
	RemovedFinalizers []string `json:"removedFinalizers,omitempty"`
}

// Store wraps s so that its updates are audited.
func (r Recording) Store(s store.Store) store.Store { return &recordingStore{s, r} }

type recordingStore struct {
	store.Store
	Recording
}

// Update implements [store.Store].
func (s *recordingStore) Update(ctx context.Context, f func(store.Tx) error) error {
	if !rest.IsMutation(ctx) {
		return s.Store.Update(ctx, f)
	}
	return s.Store.Update(ctx, func(tx store.Tx) error {
		w := &auditTx{Tx: tx, byKey: map[[2]string]*change{}}
		if err := f(w); err != nil || w.audited {
			return err
		}
		return s.record(ctx, w)
	})
}

func (s *recordingStore) record(ctx context.Context, w *auditTx) error {
	for _, c := range w.changes {
		if slices.Contains(s.Ignored, c.kind) {
			continue
		}
		e, err := NewEntry(ctx, s.Caller(ctx)).WithDetail(c.detail())
		if err != nil {
			return err
		}
		e.Time = s.Now().UTC()
		e.Action = rest.OperationID(ctx)
		e.Kind = c.kind
		e.Name = c.name
		e.UID = c.after.UID
		if err := Append(w.Tx, e); err != nil {
			return err
		}
	}
	return nil
}

// auditTx is a transaction that tracks its changes.
type auditTx struct {
	store.Tx
	changes []*change
	byKey   map[[2]string]*change
	// audited is set if the transaction appended its own audit entry.
	audited bool
}

// change is the net effect of a transaction on one object.
type change struct {
	kind, name string
	// before is nil for a new object.
	before, after *store.Object
	deleted       bool
}

// Delete implements [store.Tx].
func (w *auditTx) Delete(kind, name string, revision int64) (*store.Object, error) {
	before, err := w.Get(kind, name)
	if err != nil {
		return nil, err
	}
	after, err := w.Tx.Delete(kind, name, revision)
	if err == nil && !before.Deleting() {
		w.track(before, after).deleted = true
	}
	return after, err
}

// Append implements [store.Tx].
func (w *auditTx) Append(name, key string, data []byte) (int64, error) {
	w.audited = w.audited || name == table
	return w.Tx.Append(name, key, data)
}

// Create implements [store.Tx].
func (w *auditTx) Create(o *store.Object) error {
	err := w.Tx.Create(o)
	if err == nil {
		w.track(nil, o)
	}
	return err
}

// Update implements [store.Tx].
func (w *auditTx) Update(o *store.Object) error {
	before, err := w.Get(o.Kind, o.Name)
	if err != nil {
		return err
	}
	if err := w.Tx.Update(o); err != nil {
		return err
	}
	alreadyTracked := w.byKey[[2]string{o.Kind, o.Name}] != nil
	if o.Revision != before.Revision || alreadyTracked {
		w.track(before, o)
	}
	return nil
}

func (w *auditTx) track(before, after *store.Object) *change {
	key := [2]string{after.Kind, after.Name}
	c := w.byKey[key]
	if c == nil {
		c = &change{kind: after.Kind, name: after.Name, before: before}
		w.changes = append(w.changes, c)
		w.byKey[key] = c
	}
	c.after = after
	return c
}

func (c *change) detail() Detail {
	switch {
	case c.deleted:
		return Detail{Change: "deleted", Generation: c.after.Generation}
	case c.before == nil:
		return Detail{Change: "created", Generation: c.after.Generation}
	}
	d := &differ{}
	d.diffJSON("spec", c.before.Spec, c.after.Spec)
	d.diffStrings("metadata.labels", c.before.Labels, c.after.Labels)
	d.diffStrings("metadata.annotations", c.before.Annotations, c.after.Annotations)
	if !bytes.Equal(c.before.Status, c.after.Status) {
		d.add(Field{Path: "status"})
	}
	removed := slices.DeleteFunc(slices.Clone(c.before.Finalizers), func(f string) bool { return slices.Contains(c.after.Finalizers, f) })
	return Detail{Change: "updated", Generation: c.after.Generation, Fields: d.fields, OmittedFields: d.omitted, RemovedFinalizers: removed}
}

// Unrecorded returns a view of tx whose writes are not audited. Use it for bookkeeping that the
// server does as a side effect of a request.
func Unrecorded(tx store.Tx) store.Tx {
	if audited, ok := tx.(*auditTx); ok {
		return audited.Tx
	}
	return tx
}
