// Package store defines a transactional object store with a watchable change log.
//
// The server, the VM host daemon and the node agent all use it. Packages sqlite and postgres
// implement [Store]; package storetest is the conformance suite for implementations.
package store

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"
)

var (
	// ErrNotFound means that no object, blob or claim has that name.
	ErrNotFound = errors.New("not found")
	// ErrExists means that an object with that kind and name already exists.
	ErrExists = errors.New("already exists")
	// ErrConflict means that the object has changed since the caller read it.
	ErrConflict = errors.New("the object has been modified; please apply your changes to the latest version")
	// ErrClaimed means that the unique key belongs to another owner.
	ErrClaimed = errors.New("already claimed")
	// ErrCompacted means that the requested revision is not in the change log.
	ErrCompacted = errors.New("revision was compacted")
	// ErrUnknownRevision is the case of ErrCompacted in which the revision is not part of the store's
	// history, as when a restore or a failover has lost it.
	ErrUnknownRevision = fmt.Errorf("%w, or the store was restored", ErrCompacted)
	// ErrFull means that the update was rolled back for lack of disk space.
	ErrFull = errors.New("no space left for the store")
	// ErrCorrupt means that stored data is damaged or lost.
	ErrCorrupt = errors.New("database is corrupt or incomplete")
	// ErrVersion means that the database has an older or newer schema version than this build supports.
	ErrVersion = errors.New("unsupported database format")
	// ErrUnavailable means that the database cannot be reached. The store recovers by itself. A
	// failed update has changed nothing, unless the error is also ErrOutcomeUnknown.
	ErrUnavailable = errors.New("database is unavailable")
	// ErrOutcomeUnknown is the ErrUnavailable of an update that may or may not have been committed.
	ErrOutcomeUnknown = fmt.Errorf("%w: the outcome of the commit is unknown", ErrUnavailable)
	// ErrClosed means that the store was closed.
	ErrClosed = errors.New("store is closed")
)

// Object is a stored record. Objects returned by a Reader or Watcher may be shared: call
// [Object.Clone] before modifying one.
type Object struct {
	Kind string
	// Name is unique within the kind. It may be a path, such as "prod/workers".
	Name string
	UID  string
	// Revision is the revision of the transaction that last wrote the object.
	Revision int64
	// Generation is incremented whenever Spec changes.
	Generation        int64
	CreatedAt         time.Time
	UpdatedAt         time.Time
	DeletionTimestamp *time.Time
	Finalizers        []string
	Labels            map[string]string
	Annotations       map[string]string
	Spec              json.RawMessage
	Status            json.RawMessage
}

// Clone returns a deep copy.
func (o *Object) Clone() *Object {
	c := o.cloneMetadata()
	c.Spec = slices.Clone(o.Spec)
	c.Status = slices.Clone(o.Status)
	return c
}

// cloneMetadata returns a copy that shares only Spec and Status with o.
func (o *Object) cloneMetadata() *Object {
	c := *o
	if o.DeletionTimestamp != nil {
		t := *o.DeletionTimestamp
		c.DeletionTimestamp = &t
	}
	c.Finalizers = slices.Clone(o.Finalizers)
	c.Labels = maps.Clone(o.Labels)
	c.Annotations = maps.Clone(o.Annotations)
	return &c
}

// Size returns the approximate size of the object, in bytes.
func (o *Object) Size() int {
	const fixed = 256
	size := fixed + len(o.Spec) + len(o.Status)
	for _, m := range []map[string]string{o.Labels, o.Annotations} {
		for key, value := range m {
			const perEntry = 48
			size += perEntry + len(key) + len(value)
		}
	}
	return size
}

// Deleting reports whether deletion has been requested.
func (o *Object) Deleting() bool { return o.DeletionTimestamp != nil }

// Kind registers a kind of object with a backend.
type Kind struct {
	Name string
	// Version is the schema version of Spec and Status (default 1). Older objects are upgraded on
	// read: Upgrades[v] converts version v to v+1, so Upgrades[0] is unused.
	Version  int
	Upgrades []func(spec, status json.RawMessage) (json.RawMessage, json.RawMessage, error)
	// Indexes maps each index name to a pure function that returns an object's index values. If a
	// function's results change, rename the index or increment Version.
	Indexes map[string]func(*Object) []string
}

// Query selects objects of one kind. All fields but Kind are optional.
type Query struct {
	Kind string
	// Name is an exact name.
	Name string
	// Prefix is a name prefix, such as "prod/".
	Prefix   string
	Selector labels.Selector
	// Index and Value select by one of Kind.Indexes.
	Index, Value string

	// Offset, Limit and NewestFirst apply only to List. Results are sorted by name or, with
	// NewestFirst, in reverse order of creation.
	Offset, Limit int
	NewestFirst   bool
	// MaxBytes, if set, ends a page of List once it has at least two objects and the sum of their
	// [Object.Size] reaches MaxBytes. It also makes Changes omit the oldest batches that do not fit.
	MaxBytes int
}

// List is one page of objects as of Revision. Total counts the matches on all pages.
type List struct {
	Objects  []*Object
	Total    int
	Revision int64
}

// Entry is a row of an append-only table.
type Entry struct {
	ID   int64
	Time time.Time
	// Key groups rows, for example by tenant UID.
	Key  string
	Data []byte
}

// Scan selects rows of an append-only table in order of ID. After and Before are exclusive bounds
// on the ID. All fields are optional.
type Scan struct {
	Key           string
	After, Before int64
	NewestFirst   bool
	Limit         int
}

// BlobInfo describes a stored blob.
type BlobInfo struct {
	Name      string
	Size      int64
	CreatedAt time.Time
}

// Reader is a consistent view of the store.
type Reader interface {
	// Revision returns the latest revision visible in this view.
	Revision() int64
	// Rollbacks returns how often the open store has found that the database lost commits, as in a
	// failover or a restore. Revisions and data that were read at another count are invalid.
	Rollbacks() int64
	// Get returns the named object, or ErrNotFound.
	Get(kind, name string) (*Object, error)
	List(q Query) (*List, error)
	// Claimed returns the owner of a unique key, or ErrNotFound.
	Claimed(index, value string) (owner string, err error)
	// Blob returns the contents of a blob, or ErrNotFound.
	Blob(name string) ([]byte, error)
	// Blobs lists the blobs with the given name prefix, sorted by name.
	Blobs(prefix string) ([]BlobInfo, error)
	Scan(table string, s Scan) ([]Entry, error)
	// Changes returns the batches that a watcher of queries would receive after revision since,
	// oldest first. last limits how many of the latest log entries are examined. It returns
	// ErrCompacted like Watch, unless since is 0.
	Changes(since int64, last int, queries ...Query) ([]Batch, error)
}

// Tx is an atomic transaction that reads its own writes. It gets one new revision, unless it
// changes no object.
type Tx interface {
	Reader
	// Create stores a new object and sets its Revision, Generation, timestamps and, if empty, UID
	// in place. It returns ErrExists if the name is taken.
	Create(o *Object) error
	// Update replaces the labels, annotations, finalizers, spec and status, and sets the other
	// fields of o from the store. It returns ErrConflict if o.Revision is stale. A no-op update
	// keeps the revision and emits no event. Removing the last finalizer of an object that is being
	// deleted removes the object.
	Update(o *Object) error
	// Delete removes an object or, if it has finalizers, sets its DeletionTimestamp once. It
	// returns the resulting object, or ErrConflict if revision is nonzero and stale.
	Delete(kind, name string, revision int64) (*Object, error)

	// Claim binds a unique key to owner. It returns ErrClaimed if the key has another owner.
	Claim(index, value, owner string) error
	// Release frees a unique key. It is idempotent.
	Release(index, value string) error

	// PutBlob stores bytes that are not part of the change log.
	PutBlob(name string, data []byte) error
	DeleteBlob(name string) error

	// Append adds a row to an append-only table and returns its ID.
	Append(table, key string, data []byte) (int64, error)
	// Trim removes the rows of key whose IDs are less than below. An empty key matches all rows.
	Trim(table, key string, below int64) error
}

// EventType is the type of a change, as seen by one watcher.
type EventType string

// The event types.
const (
	Added    EventType = "ADDED"
	Modified EventType = "MODIFIED"
	Deleted  EventType = "DELETED"
)

// Event is a change to one object. An object that starts to match the watcher's query is Added, and
// one that stops matching is Deleted. Object is its latest state.
type Event struct {
	Type   EventType
	Object *Object
}

// Batch holds the events of one transaction.
type Batch struct {
	// Revision is the revision to resume after. It increases with every batch.
	Revision int64
	Events   []Event
	// Initial marks a snapshot: one Added event for each object at Revision. A watch from revision
	// 0 always starts with a snapshot, even an empty one.
	Initial bool
}

// Size returns the sum of the [Object.Size] of the events.
func (b Batch) Size() (size int) {
	for _, e := range b.Events {
		size += e.Object.Size()
	}
	return size
}

// Oldest starts a watch at the oldest retained change, without a snapshot.
const Oldest int64 = -1

// Watcher is a cursor in the change log. It does not buffer events for a slow consumer.
type Watcher interface {
	// Next blocks until the next matching batch. It returns ErrCompacted if the cursor has fallen
	// behind the retained log or the database has lost commits, and ErrClosed if the watcher or store
	// is closed. It may be called again after a context error or ErrUnavailable.
	Next(ctx context.Context) (Batch, error)
	// Ready returns the next batch if that needs no waiting or I/O. If ok is false, call Next.
	Ready() (b Batch, ok bool)
	Close()
}

// Store is a durable object store. A successful Update survives a crash or power loss.
type Store interface {
	// View calls f with a consistent snapshot that is valid until f returns. The number of
	// concurrent views is limited. Once ctx is done, long reads stop and return its error.
	View(ctx context.Context, f func(Reader) error) error
	// Update runs f in a transaction and commits if f returns nil. Updates run serially.
	//
	// f may run more than once, so it must have no side effects. Calling Update or Compact from f
	// deadlocks. A panic in f is returned as an error. Canceling ctx has no effect once f has
	// started.
	Update(ctx context.Context, f func(Tx) error) error
	// Watch watches the objects that match any of queries. It starts with a snapshot if since is 0,
	// at the oldest retained change if since is Oldest, and otherwise after revision since. It returns
	// ErrCompacted if the log no longer holds every change after since.
	Watch(ctx context.Context, since int64, queries ...Query) (Watcher, error)
	// Compact deletes log entries older than keep, except for the last min entries.
	Compact(ctx context.Context, keep time.Duration, min int) error
	// Check returns an error if the store cannot be written, or ErrCorrupt if any operation has found
	// corruption since it was opened. Regular calls also search for corruption in the background.
	// The cost does not grow with the rate of calls, and a healthy store is not written.
	Check(ctx context.Context) error
	Close() error
}
