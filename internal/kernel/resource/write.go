package resource

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	jsonpatch "github.com/evanphx/json-patch/v5"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Create validates and stores a new object. It ignores req.Name and the status of in.
func (d *Definition[S, T]) Create(ctx context.Context, s store.Store, req Request, in *meta.Resource[S, T]) (*Result[S, T], error) {
	req.Name = in.Metadata.Name
	if req.Name != "" {
		self := store.Query{Kind: d.Storage.Name, Name: d.storedName(req.Ref)}
		ctx = store.ExpectEmpty(ctx, append(req.kinds.orphanQueries(d.Info, req.Name), self)...)
	}
	return d.write(ctx, s, req, in, func(c *Change[S, T]) error {
		parent, err := d.findParent(c.Tx, c.Parent)
		if err != nil {
			return err
		}
		if parent != nil && parent.Deleting() {
			return rest.Conflict("cannot create %s: %s %q is being deleted", words(d.Singular), words(d.Parent.Singular), c.Parent)
		}
		if c.Name == "" && d.GenerateName != nil {
			if c.Name, err = d.GenerateName(c); err != nil {
				return err
			}
		}
		c.New = &store.Resource[S, T]{Spec: in.Spec}
		c.New.Name = d.storedName(c.Ref)
		c.New.Finalizers = slices.Clone(d.Finalizers)
		if err := d.admit(ctx, c); err != nil {
			return err
		}
		if !c.InSet() {
			delete(c.New.Annotations, meta.AnnotationSet) // a set must not prune a copy of its object
		}
		for _, f := range d.Finalizers {
			if !slices.Contains(c.New.Finalizers, f) {
				c.New.Finalizers = append(c.New.Finalizers, f)
			}
		}
		if err := d.objects().Create(c.Tx, c.New); err != nil {
			return d.nameError(err, c.Name)
		}
		return c.kinds.deleteOrphans(c.Tx, d.Info, c.Name)
	})
}

// Update replaces the spec, labels, annotations and finalizers. It returns [store.ErrConflict] if
// the resourceVersion of in is not the current one.
func (d *Definition[S, T]) Update(ctx context.Context, s store.Store, req Request, in *meta.Resource[S, T]) (*Result[S, T], error) {
	return d.write(ctx, s, req, in, func(c *Change[S, T]) error {
		if err := d.loadForUpdate(c); err != nil {
			return err
		}
		c.New.Spec = in.Spec
		if err := d.admit(ctx, c); err != nil {
			return err
		}
		c.Removed = c.New.Deleting() && len(c.New.Finalizers) == 0
		return d.objects().Update(c.Tx, c.New)
	})
}

func (d *Definition[S, T]) updateStatus(ctx context.Context, s store.Store, req Request, in *meta.Resource[S, T]) (*Result[S, T], error) {
	return d.write(ctx, s, req, in, func(c *Change[S, T]) error {
		if err := d.loadForUpdate(c); err != nil {
			return err
		}
		c.New.Status = in.Status
		if d.KeepStatus != nil {
			d.KeepStatus(&c.New.Status, c.Old.Status)
		}
		return d.objects().Update(c.Tx, c.New)
	})
}

// Delete removes an object or, if it has finalizers, sets its deletion timestamp.
func (d *Definition[S, T]) Delete(ctx context.Context, s store.Store, req Request) (*Result[S, T], error) {
	return d.write(ctx, s, req, nil, func(c *Change[S, T]) (err error) {
		if c.Old, err = d.Get(c.Tx, c.Ref); err != nil {
			return err
		}
		if c.ResourceVersion != 0 && c.ResourceVersion != c.Old.Revision {
			return store.ErrConflict
		}
		if meta.Protected(c.Old.Annotations) && !c.Old.Deleting() {
			return ProtectedError(d.describeDeletion(c.Old).DisplayObject())
		}
		if d.BeforeDelete != nil {
			if err := d.BeforeDelete(ctx, c); err != nil {
				return err
			}
		}
		obj, err := c.Tx.Delete(d.Storage.Name, c.Old.Name, 0)
		if err != nil {
			return err
		}
		c.Removed = len(obj.Finalizers) == 0
		c.New, err = d.objects().Decode(obj)
		return err
	})
}

func (d *Definition[S, T]) loadForUpdate(c *Change[S, T]) (err error) {
	if c.Old, err = d.Get(c.Tx, c.Ref); err != nil {
		return err
	}
	updated := *c.Old
	c.New = &updated
	return checkPreconditions(&c.Input.Metadata, c.Name, c.Old.Revision)
}

// admit merges the request's metadata into c.New, then defaults and validates it.
func (d *Definition[S, T]) admit(ctx context.Context, c *Change[S, T]) error {
	var errs field.ErrorList
	if c.Old == nil {
		errs = d.CheckName(c.Name)
	}
	if d.Nested() {
		c.New.Labels = labels.Merge(c.New.Labels, labels.Set{d.ParentLabel: c.Parent})
	}
	// A new object may omit the server's finalizers, because Create adds them.
	mayOmitFinalizers := c.Force || c.Old == nil
	errs = append(errs, d.mergeMetadata(&c.New.Metadata, &c.Input.Metadata, mayOmitFinalizers)...)
	protectionErrs, err := d.validateProtection(c)
	if err != nil {
		return err
	}
	errs = append(errs, protectionErrs...)
	if d.Default != nil {
		if err := d.Default(ctx, c); err != nil {
			return err
		}
	}
	specErrs, err := d.validateSpec(c)
	if err != nil {
		return err
	}
	return Invalid(append(errs, specErrs...)...)
}

func (d *Definition[S, T]) validateSpec(c *Change[S, T]) (field.ErrorList, error) {
	if c.Old != nil && !d.EditableWhileDeleting && !EqualJSON(c.New.Spec, c.Old.Spec) {
		frozen := func(k *Info) field.ErrorList {
			return field.ErrorList{field.Forbidden(field.NewPath("spec"), "cannot be changed while the "+words(k.Singular)+" is being deleted")}
		}
		switch parent, err := d.findParent(c.Tx, c.Parent); {
		case err != nil:
			return nil, err
		case parent != nil && parent.Deleting():
			return frozen(d.Parent), nil
		case c.Old.Deleting():
			return frozen(d.Info), nil
		}
	}
	if d.Validate == nil {
		return nil, nil
	}
	return d.Validate(c)
}

// EqualJSON reports whether a and b have the same stored form.
func EqualJSON[V any](a, b V) bool {
	x, errX := json.Marshal(a)
	y, errY := json.Marshal(b)
	return errX == nil && errY == nil && bytes.Equal(x, y)
}

// maxPatchAttempts is high because many clients that patch one object can each conflict dozens of
// times.
const maxPatchAttempts = 100

// patch applies a JSON merge patch. It merges outside the transaction, so that a large patch cannot
// stall other writers, and retries on conflict unless the patch sets a resourceVersion.
func (d *Definition[S, T]) patch(ctx context.Context, s store.Store, req Request, patch []byte) (*Result[S, T], error) {
	// The merge takes time quadratic in the depth of the patch. Run the strict decoder first, because it
	// rejects JSON that is nested too deeply.
	if err := rest.NewDecoder[json.RawMessage]().Decode(patch, new(json.RawMessage)); err != nil {
		return nil, err
	}
	var header *struct {
		Metadata any `json:"metadata"`
	}
	if err := json.Unmarshal(patch, &header); err != nil || header == nil {
		return nil, rest.BadRequest("invalid JSON merge patch: the body must be a JSON object")
	}
	metadata, _ := header.Metadata.(map[string]any) // tryPatch rejects other types
	_, pinned := metadata["resourceVersion"]
	for attempt := 1; ; attempt++ {
		result, err := d.tryPatch(ctx, s, req, patch)
		if pinned || attempt == maxPatchAttempts || !errors.Is(err, store.ErrConflict) {
			return result, err
		}
	}
}

func (d *Definition[S, T]) tryPatch(ctx context.Context, s store.Store, req Request, patch []byte) (*Result[S, T], error) {
	current, err := d.read(ctx, s, req.Ref, req.reveal)
	if err != nil {
		return nil, err
	}
	doc, err := json.Marshal(current)
	if err != nil {
		return nil, fmt.Errorf("encode %s %q: %w", d.Singular, req.Name, err)
	}
	const copies = 4 // a small patch can make several copies of a large object
	defer rest.Hold(ctx, copies*len(doc))()
	if doc, err = jsonpatch.MergePatch(doc, patch); err != nil {
		return nil, rest.BadRequest("invalid JSON merge patch: %s", err)
	}
	// The original always lists its finalizers, so their absence means that the patch removed them.
	merged := &meta.Resource[S, T]{Metadata: meta.Metadata{Finalizers: []string{}}}
	if err := rest.NewDecoder[meta.Resource[S, T]]().Decode(doc, merged); err != nil {
		return nil, err
	}
	return d.Update(ctx, s, req, merged)
}
