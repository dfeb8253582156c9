package kubeapi

import (
	"cmp"
	"encoding/json"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"
	"uuid"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	utiljson "k8s.io/apimachinery/pkg/util/json"
)

// maxChanges is the length of the change log. A watch that falls further behind expires.
const maxChanges = 1000

// change is an entry of the change log.
type change struct {
	rev      uint64
	resource *Resource
	before   Object // nil for a new object
	object   Object // the new state, or the last state if deleted
	deleted  bool
}

// Store holds the objects of one cluster. It is safe for concurrent use.
type Store struct {
	onChange func()

	mu      sync.Mutex
	rev     uint64
	tag     uint32 // see [Position]
	objects map[*Resource]map[string]Object
	changes []change
	waiters chan struct{}
}

// Position orders the states of a store's replicas. Tag is random for each change, and breaks the tie
// between replicas that reach the same revision with different changes.
type Position struct {
	Revision uint64 `json:"revision"`
	Tag      uint32 `json:"tag"`
}

// After reports whether a replica at p replaces one at q.
func (p Position) After(q Position) bool {
	return cmp.Or(cmp.Compare(p.Revision, q.Revision), cmp.Compare(p.Tag, q.Tag)) > 0
}

type snapshot struct {
	Position
	Objects map[string][]map[string]any `json:"objects"`
}

func (r *Resource) key() string { return r.Group + "/" + r.Version + "/" + r.Plural }

// NewStore restores a store from a [Store.Snapshot]. If data is empty or invalid, the store has
// only the default namespaces. onChange, if not nil, is called after each change.
func NewStore(data []byte, onChange func()) *Store {
	s := &Store{onChange: onChange, objects: map[*Resource]map[string]Object{}}
	var snap snapshot
	// Unlike encoding/json, utiljson decodes integers as int64, as unstructured objects require.
	if utiljson.Unmarshal(data, &snap) != nil {
		s.seed()
		return s
	}
	s.rev, s.tag = snap.Revision, snap.Tag
	for _, r := range resources {
		for _, m := range snap.Objects[r.key()] {
			s.set(r, &unstructured.Unstructured{Object: m})
		}
	}
	return s
}

func objectKey(namespace, name string) string { return namespace + "/" + name }

func (s *Store) set(r *Resource, o Object) {
	if s.objects[r] == nil {
		s.objects[r] = map[string]Object{}
	}
	s.objects[r][objectKey(o.GetNamespace(), o.GetName())] = o
}

func (s *Store) seed() {
	for _, ns := range []string{"default", "kube-node-lease", "kube-public", "kube-system"} {
		o := NewObject(Namespaces, "", ns)
		o.SetLabels(map[string]string{"kubernetes.io/metadata.name": ns})
		o.Object["spec"] = map[string]any{"finalizers": []any{"kubernetes"}}
		o.Object["status"] = map[string]any{"phase": "Active"}
		s.put(Namespaces, o)
	}
}

// Reset deletes all objects and recreates the default namespaces.
func (s *Store) Reset() {
	s.mu.Lock()
	s.objects = map[*Resource]map[string]Object{}
	s.changes = nil
	s.seed()
	s.mu.Unlock()
	s.changed()
}

// Restore replaces all objects with those of a [Store.Snapshot]. Watches expire.
func (s *Store) Restore(data []byte) {
	from := NewStore(data, nil)
	s.mu.Lock()
	s.objects = from.objects
	s.changes = nil
	s.rev = max(s.rev, from.rev) + 1
	s.tag = rand.Uint32()
	s.mu.Unlock()
	s.changed()
}

// Replicate is like [Store.Restore], but also takes over the snapshot's position. It does nothing
// unless that position is after the store's own.
func (s *Store) Replicate(data []byte) {
	from := NewStore(data, nil)
	s.mu.Lock()
	if from.Position().After(Position{s.rev, s.tag}) {
		s.objects = from.objects
		s.changes = nil
		s.rev = from.rev
		s.tag = from.tag
	}
	s.mu.Unlock()
	s.changed()
}

// Snapshot returns the contents of the store as JSON.
func (s *Store) Snapshot() []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	snap := snapshot{Position: Position{s.rev, s.tag}, Objects: map[string][]map[string]any{}}
	for r, objects := range s.objects {
		for _, o := range objects {
			snap.Objects[r.key()] = append(snap.Objects[r.key()], o.Object)
		}
	}
	data, err := json.Marshal(snap)
	if err != nil {
		return nil
	}
	return data
}

// Revision returns a number that increases with every change.
func (s *Store) Revision() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rev
}

// Position returns the position of the latest change.
func (s *Store) Position() Position {
	s.mu.Lock()
	defer s.mu.Unlock()
	return Position{s.rev, s.tag}
}

// Get returns a copy of an object.
func (s *Store) Get(r *Resource, namespace, name string) (Object, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	o, ok := s.objects[r][objectKey(namespace, name)]
	if !ok {
		return nil, false
	}
	return o.DeepCopy(), true
}

// List returns copies of the objects in a namespace, or in all namespaces if it is empty, sorted by
// namespace and name.
func (s *Store) List(r *Resource, namespace string) []Object {
	list, _ := s.listAt(r, namespace)
	return list
}

func (s *Store) listAt(r *Resource, namespace string) ([]Object, uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var list []Object
	for _, key := range slices.Sorted(maps.Keys(s.objects[r])) {
		if o := s.objects[r][key]; namespace == "" || o.GetNamespace() == namespace {
			list = append(list, o.DeepCopy())
		}
	}
	return list, s.rev
}

// Put creates or replaces an object. It sets the UID, creation time and resource version on o.
func (s *Store) Put(r *Resource, o Object) {
	s.mu.Lock()
	s.put(r, o)
	s.mu.Unlock()
	s.changed()
}

// SetStatus replaces the status of the stored object that has the name of o, if there is one.
func (s *Store) SetStatus(r *Resource, o Object, status map[string]any) {
	_, _ = s.update(r, o.GetNamespace(), o.GetName(), func(stored Object) (Object, error) {
		if stored == nil {
			return nil, notFound(target{resource: r, name: o.GetName()})
		}
		stored.Object["status"] = status
		return stored, nil
	})
}

// CreateIfMissing stores o unless it exists, or its kind is not served.
func (s *Store) CreateIfMissing(o Object) {
	for _, r := range resources {
		if r.APIVersion() != o.GetAPIVersion() || r.Kind != o.GetKind() {
			continue
		}
		if r.Namespaced {
			o.SetNamespace(cmp.Or(o.GetNamespace(), "default"))
		}
		if _, ok := s.Get(r, o.GetNamespace(), o.GetName()); !ok {
			s.Put(r, o)
		}
	}
}

func (s *Store) put(r *Resource, o Object) {
	s.rev++
	old := s.objects[r][objectKey(o.GetNamespace(), o.GetName())]
	if old != nil {
		o.SetUID(old.GetUID())
		o.SetCreationTimestamp(old.GetCreationTimestamp())
	} else {
		o.SetUID(types.UID(uuid.New().String()))
		o.SetCreationTimestamp(metav1.NewTime(time.Now().UTC().Truncate(time.Second)))
	}
	o.SetResourceVersion(strconv.FormatUint(s.rev, 10))
	stored := o.DeepCopy()
	s.set(r, stored)
	s.log(change{rev: s.rev, resource: r, before: old, object: stored})
}

// update atomically stores the result of f, which receives a copy of the object, or nil if it does
// not exist.
func (s *Store) update(r *Resource, namespace, name string, f func(old Object) (Object, error)) (Object, error) {
	s.mu.Lock()
	o, err := f(s.objects[r][objectKey(namespace, name)].DeepCopy())
	if err == nil {
		s.put(r, o)
	}
	s.mu.Unlock()
	if err != nil {
		return nil, err
	}
	s.changed()
	return o, nil
}

// Delete removes and returns an object, or returns false if it does not exist. Deleting a namespace
// also deletes its contents.
func (s *Store) Delete(r *Resource, namespace, name string) (Object, bool) {
	s.mu.Lock()
	o, ok := s.objects[r][objectKey(namespace, name)]
	if ok {
		if r == Namespaces {
			for other, objects := range s.objects {
				for _, inside := range objects {
					if other.Namespaced && inside.GetNamespace() == name {
						s.delete(other, inside)
					}
				}
			}
		}
		s.delete(r, o)
	}
	s.mu.Unlock()
	if ok {
		s.changed()
	}
	return o, ok
}

func (s *Store) delete(r *Resource, o Object) {
	s.rev++
	delete(s.objects[r], objectKey(o.GetNamespace(), o.GetName()))
	last := o.DeepCopy()
	last.SetResourceVersion(strconv.FormatUint(s.rev, 10))
	s.log(change{rev: s.rev, resource: r, before: o, object: last, deleted: true})
}

func (s *Store) log(c change) {
	s.tag = rand.Uint32()
	s.changes = append(s.changes, c)
	s.changes = s.changes[max(0, len(s.changes)-maxChanges):]
}

func (s *Store) changed() {
	s.mu.Lock()
	if s.waiters != nil {
		close(s.waiters)
		s.waiters = nil
	}
	s.mu.Unlock()
	if s.onChange != nil {
		s.onChange()
	}
}

// since returns the changes after rev and a channel that is closed on the next change. It returns
// false if rev has been compacted.
func (s *Store) since(rev uint64) ([]change, <-chan struct{}, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.waiters == nil {
		s.waiters = make(chan struct{})
	}
	if rev < s.rev && (len(s.changes) == 0 || s.changes[0].rev > rev+1) {
		return nil, nil, false
	}
	i, _ := slices.BinarySearchFunc(s.changes, rev+1, func(c change, r uint64) int {
		return cmp.Compare(c.rev, r)
	})
	return slices.Clone(s.changes[i:]), s.waiters, true
}
