// Package resource serves metadata/spec/status kinds from one [Definition] each.
//
// From a definition it derives the routes (list, get, create, update, merge patch, delete, status
// and watch), dry runs, metadata validation, the OpenAPI operations and the discovery entry. The
// server derives store kinds, audit subjects and event subjects from the same [Registry].
package resource

import (
	"context"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Definition describes a kind with the spec S and the status T. Only Info is required.
//
// The hooks that take a [Change] run in the order listed, inside a transaction that may be
// repeated or rolled back. They must have no effects outside it, and use [Compute] for slow work.
//
// Keep Definition out of the method signatures and fields of widely used types. Every package that
// uses such a type compiles the kind's routes again, which takes about a second.
type Definition[S, T any] struct {
	*Info

	// GenerateName names an object that is created without a name.
	GenerateName func(c *Change[S, T]) (string, error)
	// Default completes c.New on create and update.
	Default func(ctx context.Context, c *Change[S, T]) error
	// Validate checks c.New on create and update. Its field errors are reported together with
	// those of the standard metadata validation.
	Validate func(c *Change[S, T]) (field.ErrorList, error)
	// BeforeDelete may reject the deletion of c.Old, or prepare it by writing to the store.
	BeforeDelete func(ctx context.Context, c *Change[S, T]) error
	// AfterWrite updates related records after any write.
	AfterWrite func(ctx context.Context, c *Change[S, T]) error
	// Consequences lists what the write destroys or interrupts, other than a deleted object itself.
	// It sees the store after the write, and must not change it. It runs for every write, because
	// one that would destroy a protected object is refused. It should skip slow work that only a
	// preview needs unless c.DryRun is set.
	Consequences func(c *Change[S, T]) ([]meta.Consequence, error)
	// SkipCascade means that the objects in Consequences stay in place, so no others are lost with them.
	SkipCascade bool
	// Cascade lists the objects, normally of this kind, that are lost together with others of any
	// kind. It is called again for what it and other kinds add. Objects that are stored below a
	// deleted parent are added without it.
	Cascade func(r store.Reader, lost Losses) ([]meta.Consequence, error)
	// AfterCommit runs once a write has committed, before the response is sent. created reports
	// whether the object is new.
	AfterCommit func(created bool)

	// Snapshot captures the state that depends on the object with the given stored name. A dry
	// run reports the difference between the snapshots before and after the write.
	Snapshot func(r store.Reader, name string) (Snapshot, error)

	// Redact removes secrets from a spec before it is served to a caller without Info.RevealRole.
	// spec is a shallow copy. Clients send redacted specs back, so Default must restore the secrets
	// from c.Old.
	Redact func(spec *S)
	// Derive sets the fields that are computed from the object whenever it is served.
	Derive func(obj *meta.Resource[S, T])
	// EditableWhileDeleting allows changes of the spec while the object or its parent is being
	// deleted, for kinds whose teardown may need a correction.
	EditableWhileDeleting bool
	// KeepStatus copies from old the fields that a status update must not change.
	KeepStatus func(status *T, old T)
	// Join sets the fields that are computed from other objects. Changes to those objects cause no
	// watch event.
	Join func(r store.Reader, obj *meta.Resource[S, T]) error
	// Summarize completes the summary that is derived from the conditions and Info.Health.
	Summarize func(obj *meta.Resource[S, T], s *meta.Summary)
	// Convert is for a kind whose wire format is not [meta.Resource]. It applies to watch events
	// and the schema; all other verbs of such a kind must be CustomVerbs.
	Convert func(obj meta.Resource[S, T]) any

	// ToManifest replaces the parts of a spec that have a meaning only on this server, for exports and diffs.
	ToManifest func(r store.Reader, spec *S) error
	// FromManifest adjusts the spec of a manifest before it is written. old is zero for a new object.
	FromManifest func(w *SetWrite, spec *S, old S) error
	// Export adjusts what Info.Manifests exports of an object.
	Export func(r store.Reader, obj *store.Resource[S, T], e *Export) error
}

// Snapshot is state that a dry run compares.
type Snapshot interface {
	// Diff describes the changes since before, which has the same dynamic type. It runs outside
	// the transaction.
	Diff(ctx context.Context, before Snapshot) (*meta.DryRun, error)
}

// Ready returns the readiness of an object that needs no controller to become ready.
func Ready(m meta.Metadata) meta.Readiness {
	return meta.Readiness{
		ObservedGeneration: m.Generation,
		Conditions: []meta.Condition{
			{Type: meta.ConditionReady, Status: meta.ConditionTrue, LastTransitionTime: m.CreatedAt},
		},
	}
}

func (d *Definition[S, T]) objects() store.Type[S, T] { return store.Type[S, T]{Kind: d.Storage} }

// Get returns the stored object. It fails with [store.ErrNotFound] if the object or its parent does
// not exist, or if the object belongs to another parent.
func (d *Definition[S, T]) Get(r store.Reader, ref Ref) (*store.Resource[S, T], error) {
	obj, err := d.find(r, ref)
	if err != nil {
		return nil, err
	}
	return d.objects().Decode(obj)
}

// Read is like Get, but returns the object as it is served, redacted.
func (d *Definition[S, T]) Read(ctx context.Context, s store.Store, ref Ref) (meta.Resource[S, T], error) {
	return d.read(ctx, s, ref, false)
}

func (d *Definition[S, T]) read(ctx context.Context, s store.Store, ref Ref, reveal bool) (out meta.Resource[S, T], err error) {
	err = s.View(ctx, func(r store.Reader) error {
		obj, err := d.Get(r, ref)
		if err != nil {
			return err
		}
		out, err = d.renderJoined(r, obj, reveal)
		return err
	})
	return out, err
}

// List returns a page of parent's objects, or of all objects if parent is empty, redacted.
func (d *Definition[S, T]) List(ctx context.Context, s store.Store, parent string, in rest.ListInput) (meta.List[meta.Resource[S, T]], error) {
	return d.list(ctx, s, parent, in, false)
}

func (d *Definition[S, T]) list(
	ctx context.Context, s store.Store, parent string, in rest.ListInput, reveal bool,
) (out meta.List[meta.Resource[S, T]], err error) {
	q := d.query(Ref{Parent: parent})
	q.Offset = in.Offset
	q.Limit = in.Limit
	q.MaxBytes = rest.MaxListBytes
	q.NewestFirst = d.NewestFirst
	if q.Selector, err = in.Selector(); err != nil {
		return out, err
	}
	err = s.View(ctx, func(r store.Reader) error {
		if _, err := d.findParent(r, parent); err != nil {
			return err
		}
		objects, total, err := d.objects().List(r, q)
		if err != nil {
			return err
		}
		out.Metadata.ResourceVersion = r.Revision()
		out.Total = total
		out.Items = make([]meta.Resource[S, T], len(objects))
		for i, obj := range objects {
			if out.Items[i], err = d.renderJoined(r, obj, reveal); err != nil {
				return err
			}
		}
		return nil
	})
	return out, err
}

// Render converts a stored object to its wire form, applying Redact and Derive.
func (d *Definition[S, T]) Render(obj *store.Resource[S, T]) meta.Resource[S, T] {
	return d.render(obj, false)
}

func (d *Definition[S, T]) render(obj *store.Resource[S, T], reveal bool) meta.Resource[S, T] {
	out := meta.Resource[S, T]{
		APIVersion: meta.APIVersion,
		Kind:       d.Kind,
		Metadata:   d.renderMetadata(&obj.Metadata),
		Spec:       obj.Spec,
		Status:     obj.Status,
	}
	if d.Redact != nil && !reveal {
		d.Redact(&out.Spec)
	}
	if d.Derive != nil {
		d.Derive(&out)
	}
	return out
}

func (d *Definition[S, T]) renderJoined(r store.Reader, obj *store.Resource[S, T], reveal bool) (meta.Resource[S, T], error) {
	out := d.render(obj, reveal)
	if d.Join == nil {
		return out, nil
	}
	err := d.Join(r, &out)
	return out, err
}

func (d *Definition[S, T]) convert(obj meta.Resource[S, T]) any {
	if d.Convert == nil {
		return obj
	}
	return d.Convert(obj)
}
