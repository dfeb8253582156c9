package resource

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// CheckProtection returns a conflict if c would destroy a protected object, directly or through a
// cascade. Writes are checked by the framework; a controller calls it before it acts on its own choice.
func (r Registry) CheckProtection(reader store.Reader, c meta.Consequence) error {
	list, err := r.expand(reader, []meta.Consequence{c})
	if err != nil {
		return err
	}
	return r.refuseProtected(reader, list)
}

// refuseProtected returns a conflict if list destroys a protected object.
func (r Registry) refuseProtected(reader store.Reader, list []meta.Consequence) error {
	var protected []string
	for _, c := range list {
		i := slices.IndexFunc(r, func(kind Kind) bool { return kind.Describe().Kind == c.Kind })
		if i < 0 || !c.Effect.Destructive() {
			continue
		}
		k := r[i].Describe()
		obj, err := reader.Get(k.Storage.Name, k.storedName(Ref{Parent: c.Parent, Name: c.Name}))
		switch {
		case errors.Is(err, store.ErrNotFound):
		case err != nil:
			return fmt.Errorf("check the protection of %s: %w", c.DisplayObject(), err)
		case meta.Protected(obj.Annotations) && !obj.Deleting():
			protected = append(protected, c.DisplayObject())
		}
	}
	if len(protected) == 0 {
		return nil
	}
	return ProtectedError(protected...)
}

// ProtectedError returns the conflict for a request that would destroy protected objects, each of which
// is named like "Node edge".
func ProtectedError(objects ...string) error {
	const limit = 10
	names := strings.Join(objects[:min(len(objects), limit)], ", ")
	if len(objects) > limit {
		names += fmt.Sprintf(" and %d more", len(objects)-limit)
	}
	if len(objects) == 1 {
		return rest.Conflict("%s is protected and would be lost; to proceed, remove its annotation %s", names, meta.AnnotationProtected)
	}
	return rest.Conflict("%s are protected and would be lost; to proceed, remove their annotation %s", names, meta.AnnotationProtected)
}

// validateProtection rejects protection that comes too late or could never be lifted.
func (d *Definition[S, T]) validateProtection(c *Change[S, T]) (field.ErrorList, error) {
	path := field.NewPath("metadata", "annotations").Key(meta.AnnotationProtected)
	alreadyProtected := c.Old != nil && meta.Protected(c.Old.Annotations)
	switch {
	case !meta.Protected(c.New.Annotations) || alreadyProtected:
		return nil, nil
	case !d.Serves(meta.VerbUpdate):
		return field.ErrorList{field.Forbidden(path, words(d.Plural)+" cannot be updated, so the protection could never be removed")}, nil
	}
	parentName, _ := d.Locate(&store.Object{Name: c.New.Name, Labels: c.New.Labels})
	parent, err := d.findParent(c.Tx, parentName)
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return nil, err
	}
	if c.New.Deleting() || (parent != nil && parent.Deleting()) {
		return field.ErrorList{field.Forbidden(path, "the "+words(d.Singular)+" is already being deleted")}, nil
	}
	return nil, nil
}
