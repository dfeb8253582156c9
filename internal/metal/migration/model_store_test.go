package migration

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

// modelNow is the model's clock. Every time derived from it is stored as modelNow, so a backoff or a
// shutdown's grace period is over by the next step.
var modelNow = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// normalize removes the details that would distinguish equivalent states. Regular expressions are too
// slow for this under the race detector.
func normalize(status []byte) []byte {
	return []byte(replaceRest(replaceRest(replaceRest(string(status), `"2030-`, "01-01T00:00:00Z"), `"code":"`, ""), `"message":"`, ""))
}

// replaceRest replaces what follows each prefix, up to the end of the JSON string.
func replaceRest(text, prefix, rest string) string {
	parts := strings.Split(text, prefix)
	for i, part := range parts[1:] {
		parts[i+1] = rest + part[strings.IndexByte(part, '"'):]
	}
	return strings.Join(parts, prefix)
}

// records is the immutable content of a store. Equal contents have the same address.
type records struct {
	objects   map[string]*store.Object
	vm        *vm.Record
	migration *Record
}

// memoryStore is the store of the host that is taking a step.
type memoryStore struct {
	store.Store
	host     *host
	interned map[string]*records
	decoded  map[string]any
	// failures is the number of upcoming updates that fail.
	failures int
	// committed, if set, is called after the next update.
	committed func()
}

func (s *memoryStore) View(_ context.Context, f func(store.Reader) error) error {
	return f(&memoryTx{objects: s.host.objects})
}

func (s *memoryStore) Update(_ context.Context, f func(store.Tx) error) error {
	if s.failures > 0 {
		s.failures--
		return store.ErrFull
	}
	tx := &memoryTx{objects: maps.Clone(s.host.objects)}
	if err := f(tx); err != nil {
		return err
	}
	s.host.records = s.intern(tx)
	if f := s.committed; f != nil {
		s.committed = nil
		f()
	}
	return nil
}

func (s *memoryStore) intern(tx *memoryTx) *records {
	var parts []string
	for _, name := range slices.Sorted(maps.Keys(tx.objects)) {
		o := tx.objects[name]
		parts = append(parts, name, strconv.FormatBool(o.Deleting()), string(o.Spec), string(o.Status))
	}
	key := strings.Join(parts, " ")
	r := s.interned[key]
	if r == nil {
		r = &records{objects: tx.objects, vm: decode(s, tx, vm.Records, modelVM), migration: decode(s, tx, Records, modelID)}
		s.interned[key] = r
	}
	return r
}

// decode returns a shared copy of a record, or nil if there is none.
func decode[S, T any](s *memoryStore, tx *memoryTx, t store.Type[S, T], name string) *store.Resource[S, T] {
	o, err := tx.Get(t.Kind.Name, name)
	if err != nil {
		return nil
	}
	key := strconv.FormatBool(o.Deleting()) + string(o.Spec) + string(o.Status)
	r, ok := s.decoded[key].(*store.Resource[S, T])
	if !ok {
		r, _ = t.Decode(o)
		s.decoded[key] = r
	}
	return r
}

// memoryTx has no revisions, because the model writes a record only in the step that read it.
type memoryTx struct {
	store.Tx
	objects map[string]*store.Object
}

func (tx *memoryTx) Get(kind, name string) (*store.Object, error) {
	if o := tx.objects[kind+"/"+name]; o != nil {
		return o, nil
	}
	return nil, store.ErrNotFound
}

func (tx *memoryTx) List(q store.Query) (*store.List, error) {
	l := &store.List{}
	for _, o := range tx.objects {
		if o.Kind == q.Kind {
			l.Objects = append(l.Objects, o)
		}
	}
	return l, nil
}

func (tx *memoryTx) Create(o *store.Object) error {
	if _, err := tx.Get(o.Kind, o.Name); err == nil {
		return store.ErrExists
	}
	o.Revision, o.UpdatedAt, o.Status = 1, modelNow, normalize(o.Status)
	tx.objects[o.Kind+"/"+o.Name] = o
	return nil
}

func (tx *memoryTx) Update(o *store.Object) error {
	if _, err := tx.Get(o.Kind, o.Name); err != nil {
		return err
	}
	delete(tx.objects, o.Kind+"/"+o.Name)
	if o.Deleting() && len(o.Finalizers) == 0 {
		return nil
	}
	return tx.Create(o)
}

func (tx *memoryTx) Delete(kind, name string, _ int64) (*store.Object, error) {
	o, err := tx.Get(kind, name)
	if err != nil {
		return nil, err
	}
	o = o.Clone()
	o.DeletionTimestamp = &modelNow
	return o, tx.Update(o)
}

func (tx *memoryTx) Claim(index, value, _ string) error {
	tx.objects[index+"/"+value] = &store.Object{Kind: index}
	return nil
}

func (tx *memoryTx) Release(index, value string) error {
	delete(tx.objects, index+"/"+value)
	return nil
}
