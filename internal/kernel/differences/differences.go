// Package differences lets a controller ask the operator whether the database or the observed object
// is right, when the database may be out of date.
//
// The controller that finds a difference owns its record. It calls [Record] in every reconcile that
// finds the difference, and changes nothing until Record returns a resolution. It calls [Clear] in the
// transaction that carries out the resolution, or once the difference or the object is gone.
package differences

import (
	"errors"
	"fmt"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Difference is a stored difference.
type Difference = store.Resource[meta.DifferenceSpec, meta.DifferenceStatus]

// Type is the stored kind.
var Type = store.Type[meta.DifferenceSpec, meta.DifferenceStatus]{Kind: store.Kind{Name: "difference"}}

// Name returns the name of the difference of an object, such as "virtualmachine-web" or, with a parent,
// "stream-edge:orders".
func Name(object meta.ObjectReference) string {
	name := object.Name
	if object.Parent != "" {
		name = object.Parent + ":" + name
	}
	return strings.ToLower(object.Kind) + "-" + name
}

func ofKind(kind string) store.Query {
	return store.Query{Kind: Type.Kind.Name, Prefix: strings.ToLower(kind) + "-"}
}

// Lookup returns the difference of an object, or nil if it has none.
func Lookup(r store.Reader, object meta.ObjectReference) (*Difference, error) {
	d, err := Type.Get(r, Name(object))
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	return d, err
}

// List returns the differences of the objects of one kind, such as "Tenant", sorted by name.
func List(r store.Reader, kind string) ([]*Difference, error) {
	list, _, err := Type.List(r, ofKind(kind))
	return list, err
}

// Record stores a finding, and returns the resolution that the operator chose for exactly that finding,
// or "" if there is none. A finding that has changed discards the resolution, so it must not contain
// anything that changes by itself, such as a time.
func Record(tx store.Tx, finding meta.Finding) (meta.Resolution, error) {
	d, err := Lookup(tx, finding.Object)
	switch {
	case err != nil:
		return "", fmt.Errorf("read the difference of %s: %w", finding.Object, err)
	case d == nil:
		d = &Difference{Status: meta.DifferenceStatus{Finding: finding}}
		d.Name = Name(finding.Object)
		err = Type.Create(tx, d)
	case resource.EqualJSON(d.Status.Finding, finding):
		return d.Spec.Resolution, nil
	default:
		d.Spec.Resolution = ""
		d.Status = meta.DifferenceStatus{Finding: finding}
		err = Type.Update(tx, d)
	}
	if err != nil {
		return "", fmt.Errorf("record the difference of %s: %w", finding.Object, err)
	}
	return "", nil
}

// Fail records why the resolution of an object's difference cannot be carried out, and discards it, so
// that the operator can choose again.
func Fail(tx store.Tx, object meta.ObjectReference, cause error) error {
	d, err := Lookup(tx, object)
	if d == nil {
		return err
	}
	d.Spec.Resolution = ""
	d.Status.Failure = cause.Error()
	return Type.Update(tx, d)
}

// Clear deletes the difference of an object, if it has one.
func Clear(tx store.Tx, object meta.ObjectReference) error {
	if _, err := tx.Delete(Type.Kind.Name, Name(object), 0); err != nil && !errors.Is(err, store.ErrNotFound) {
		return fmt.Errorf("delete the difference of %s: %w", object, err)
	}
	return nil
}

// Source wakes a controller when a difference of an object of the given kind changes. key returns the
// controller's key for the object.
func Source(kind string, key func(meta.ObjectReference) string) reconcile.Source {
	return reconcile.Source{Query: ofKind(kind), Keys: func(e store.Event) []string {
		d, err := Type.Decode(e.Object)
		if err != nil {
			return nil // a malformed object fails when it is read
		}
		return []string{key(d.Status.Object)}
	}}
}

// Hint returns the end of a message that directs the operator to the difference of an object.
func Hint(object meta.ObjectReference) string {
	return fmt.Sprintf(`see "freehold get differences", then run "freehold accept %[1]s" or "freehold enforce %[1]s"`, Name(object))
}

type change = resource.Change[meta.DifferenceSpec, meta.DifferenceStatus]

// Definition defines the Difference kind.
func Definition() *resource.Definition[meta.DifferenceSpec, meta.DifferenceStatus] {
	return &resource.Definition[meta.DifferenceSpec, meta.DifferenceStatus]{
		Info: &resource.Info{
			Kind: "Difference", Singular: "difference", Plural: "differences",
			Description: "A difference shows that an object has changed since the server's database was backed up. " +
				"The server leaves the object alone until you accept what exists or enforce the database.",
			Storage:      Type.Kind,
			Manifests:    meta.ManifestRules{Reason: "they describe this server's database"},
			Verbs:        []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbUpdate, meta.VerbPatch},
			WriteRole:    rest.Admin,
			NoFinalizers: true,
			Columns: []meta.Column{
				{Name: "TYPE", JSONPath: "{.status.type}"},
				{Name: "MESSAGE", JSONPath: "{.status.message}"},
				{Name: "RESOLUTION", JSONPath: "{.spec.resolution}", Wide: true},
			},
		},
		Validate: validate,
		Consequences: func(c *change) ([]meta.Consequence, error) {
			return c.New.Status.Outcome(c.New.Spec.Resolution).Consequences, nil
		},
		Derive: derive,
	}
}

func validate(c *change) (field.ErrorList, error) {
	path := field.NewPath("spec", "resolution")
	switch resolution := c.New.Spec.Resolution; resolution {
	case "":
	case meta.ResolutionAccept, meta.ResolutionEnforce:
		if refusal := c.New.Status.Outcome(resolution).Refusal; refusal != "" {
			return field.ErrorList{field.Forbidden(path, refusal)}, nil
		}
	default:
		supported := []meta.Resolution{meta.ResolutionAccept, meta.ResolutionEnforce}
		return field.ErrorList{field.NotSupported(path, resource.Truncate(string(resolution)), supported)}, nil
	}
	return nil, nil
}

// derive sets the conditions: a difference is stalled until it has a resolution.
func derive(d *meta.Difference) {
	d.Status.Readiness = meta.Readiness{ObservedGeneration: d.Metadata.Generation}
	set := func(conditionType string, status meta.ConditionStatus, reason, message string) {
		condition := meta.Condition{Type: conditionType, Status: status, Reason: reason, Message: message}
		meta.SetCondition(&d.Status.Conditions, condition, d.Metadata.CreatedAt)
	}
	if d.Spec.Resolution != "" {
		set(meta.ConditionReady, meta.ConditionFalse, "Resolving", d.Status.Outcome(d.Spec.Resolution).Description)
		return
	}
	set(meta.ConditionReady, meta.ConditionFalse, string(d.Status.Type), d.Status.Message)
	set(meta.ConditionStalled, meta.ConditionTrue, string(d.Status.Type), d.Status.Message)
}
