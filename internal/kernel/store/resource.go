package store

import (
	"encoding/json"
	"errors"
	"fmt"
	"time"
)

// Metadata holds the fields common to all resources. See [Object].
type Metadata struct {
	Name              string
	UID               string
	Revision          int64
	Generation        int64
	CreatedAt         time.Time
	UpdatedAt         time.Time
	DeletionTimestamp *time.Time
	Finalizers        []string
	Labels            map[string]string
	Annotations       map[string]string
}

// Deleting reports whether deletion has been requested.
func (m *Metadata) Deleting() bool { return m.DeletionTimestamp != nil }

// Resource is an object with a typed spec S and status T. The caller may modify it.
type Resource[S, T any] struct {
	Metadata
	Spec   S
	Status T
}

// Type gives typed access to the objects of one kind.
type Type[S, T any] struct{ Kind Kind }

// Decode converts a stored object to a resource that shares no memory with it.
func (t Type[S, T]) Decode(o *Object) (*Resource[S, T], error) {
	r := &Resource[S, T]{Metadata: metadataOf(o.cloneMetadata())}
	if len(o.Spec) > 0 {
		if err := json.Unmarshal(o.Spec, &r.Spec); err != nil {
			return nil, fmt.Errorf("decode spec of %s %q: %w", t.Kind.Name, o.Name, DecodeError(err))
		}
	}
	if len(o.Status) > 0 {
		if err := json.Unmarshal(o.Status, &r.Status); err != nil {
			return nil, fmt.Errorf("decode status of %s %q: %w", t.Kind.Name, o.Name, DecodeError(err))
		}
	}
	return r, nil
}

// DecodeError wraps ErrCorrupt around an error from decoding stored JSON, if the JSON is malformed.
func DecodeError(err error) error {
	if _, malformed := errors.AsType[*json.SyntaxError](err); malformed {
		return fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return err
}

// metadataOf returns a shallow copy of the metadata of o.
func metadataOf(o *Object) Metadata {
	return Metadata{
		Name: o.Name, UID: o.UID, Revision: o.Revision, Generation: o.Generation,
		CreatedAt: o.CreatedAt, UpdatedAt: o.UpdatedAt, DeletionTimestamp: o.DeletionTimestamp,
		Finalizers: o.Finalizers, Labels: o.Labels, Annotations: o.Annotations,
	}
}

// Encode converts a resource to its stored form.
func (t Type[S, T]) Encode(r *Resource[S, T]) (*Object, error) {
	spec, err := json.Marshal(r.Spec)
	if err != nil {
		return nil, fmt.Errorf("encode spec of %s %q: %w", t.Kind.Name, r.Name, err)
	}
	status, err := json.Marshal(r.Status)
	if err != nil {
		return nil, fmt.Errorf("encode status of %s %q: %w", t.Kind.Name, r.Name, err)
	}
	return &Object{
		Kind: t.Kind.Name, Name: r.Name, UID: r.UID, Revision: r.Revision, Generation: r.Generation,
		CreatedAt: r.CreatedAt, UpdatedAt: r.UpdatedAt, DeletionTimestamp: r.DeletionTimestamp,
		Finalizers: r.Finalizers, Labels: r.Labels, Annotations: r.Annotations,
		Spec: spec, Status: status,
	}, nil
}

// Get returns the named resource, or ErrNotFound.
func (t Type[S, T]) Get(r Reader, name string) (*Resource[S, T], error) {
	o, err := r.Get(t.Kind.Name, name)
	if err != nil {
		return nil, err
	}
	return t.Decode(o)
}

// List returns one page of resources and the total number that match q.
func (t Type[S, T]) List(r Reader, q Query) ([]*Resource[S, T], int, error) {
	q.Kind = t.Kind.Name
	l, err := r.List(q)
	if err != nil {
		return nil, 0, err
	}
	out := make([]*Resource[S, T], len(l.Objects))
	for i, o := range l.Objects {
		if out[i], err = t.Decode(o); err != nil {
			return nil, 0, err
		}
	}
	return out, l.Total, nil
}

// Create is the typed form of [Tx.Create]. It updates the metadata of r in place.
func (t Type[S, T]) Create(tx Tx, r *Resource[S, T]) error {
	return t.write(r, tx.Create)
}

// Update is the typed form of [Tx.Update]. It updates the metadata of r in place.
func (t Type[S, T]) Update(tx Tx, r *Resource[S, T]) error {
	return t.write(r, tx.Update)
}

func (t Type[S, T]) write(r *Resource[S, T], put func(*Object) error) error {
	o, err := t.Encode(r)
	if err != nil {
		return err
	}
	if err := put(o); err != nil {
		return err
	}
	r.Metadata = metadataOf(o)
	return nil
}
