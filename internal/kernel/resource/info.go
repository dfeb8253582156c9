package resource

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

// Info is the part of a [Definition] that is independent of its Go types. Kind, Singular, Plural
// and Storage are required.
type Info struct {
	Kind        string // "NodeGroup"
	Singular    string // "node-group"
	Plural      string // "node-groups", also the collection's path segment
	ShortNames  []string
	Description string

	// Storage holds the stored kind's name, version and indexes.
	Storage store.Kind
	// Manifests says how the objects are exported and applied, or why they are not exported.
	Manifests meta.ManifestRules
	// HasCredential replaces [SeemsSecret] for Manifests.SensitiveFields whose format the kind knows.
	HasCredential func(text string) bool

	// Parent is the top-level kind that owns the objects. They are served below the parent's path
	// and stored as "<parent>/<name>".
	Parent *Info
	// ParentLabel is the label that the server sets to the parent's name. Required with Parent.
	ParentLabel string
	// ParentIndex, an index of ParentLabel, makes the parent optional: objects have global names,
	// are created in a top-level collection, and also appear below the parent that a controller
	// assigns them to.
	ParentIndex string

	// Verbs are the operations to serve. The default is all of them.
	Verbs []meta.Verb
	// CustomVerbs are listed in discovery, but served by routes that the kind registers itself.
	CustomVerbs []meta.Verb
	// ReadRole and WriteRole default to view and edit. Writing the status always requires admin.
	ReadRole, WriteRole rest.Access
	// RevealRole is the role that is exempt from [Definition.Redact]. By default, none is.
	RevealRole rest.Access
	// WriteOnLeader makes other replicas forward writes to the leader. Set it if the kind's hooks need
	// state that only the leader has.
	WriteOnLeader bool
	// NewestFirst orders lists by creation instead of by name.
	NewestFirst bool
	// Loss tells the user what is lost with a deleted object, if that is not obvious.
	Loss string
	// DeleteFlags maps extra boolean query parameters of DELETE to their descriptions.
	DeleteFlags map[string]string
	// AdminDeleteFlags lists the DeleteFlags that require the admin role, besides [FlagForce].
	AdminDeleteFlags []string

	// Columns are the table columns other than the name, the age and a required parent.
	Columns        []meta.Column
	AlternateNames []string
	// Conditions lists the types of conditions besides Ready and Stalled. The CLI refuses to wait for others.
	Conditions []string
	// DisplayName is a JSONPath template of the name to show, if names are opaque IDs.
	DisplayName string
	// Health classifies the states that are not simply ready, stalled or in progress.
	Health summary.Rules

	// Finalizers are added on creation. Only an admin can remove them, with ?force=true.
	Finalizers []string
	// NoFinalizers forbids finalizers, so that deletion is always immediate.
	NoFinalizers bool
	// ManagedLabels and ManagedAnnotations are keys that only controllers may change.
	ManagedLabels, ManagedAnnotations []string
	// IgnoredAnnotations are the ManagedAnnotations whose value in a request is dropped instead of
	// refused, so that the copy of an object can be created.
	IgnoredAnnotations []string
	// ValidateName replaces the rule that a name is a DNS-1123 label.
	ValidateName func(name string, path *field.Path) field.ErrorList

	// The remaining fields are exceptions to the naming rules. Most kinds do not need them.

	// AllowEventsName permits an object named "events". A GET without ?watch=true then returns that
	// object instead of the collection's recent events.
	AllowEventsName bool
	// PathParam names the object's path parameter. The default is "name", or "id" below a parent.
	PathParam string
	// OperationIDs renames generated operation IDs, which are also the audit actions.
	OperationIDs *strings.Replacer
}

// Ref identifies an object or, without a name, a collection. Parent is empty at the top level.
type Ref struct{ Parent, Name string }

// Describe implements [Kind].
func (k *Info) Describe() *Info { return k }

// Nested reports whether names are unique only within a parent.
func (k *Info) Nested() bool { return k.Parent != nil && k.ParentIndex == "" }

// Viewable reports whether every authenticated user may read the kind.
func (k *Info) Viewable() bool { return k.readRole() == rest.View }

// Locate returns the parent and name under which a stored object is served.
func (k *Info) Locate(obj *store.Object) (parent, name string) {
	if k.Nested() {
		parent, name, _ = strings.Cut(obj.Name, "/")
		return parent, name
	}
	return obj.Labels[k.ParentLabel], obj.Name
}

func (k *Info) readRole() rest.Access { return cmp.Or(k.ReadRole, rest.View) }

func (k *Info) writeRole() rest.Access { return cmp.Or(k.WriteRole, rest.Edit) }

func (k *Info) verbs() []meta.Verb {
	if k.Verbs != nil {
		return k.Verbs
	}
	return []meta.Verb{
		meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate,
		meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete, meta.VerbUpdateStatus,
	}
}

// Serves reports whether this package generates the route for verb.
func (k *Info) Serves(verb meta.Verb) bool { return slices.Contains(k.verbs(), verb) }

// words converts a name such as "node-group" to prose.
func words(name string) string { return strings.ReplaceAll(name, "-", " ") }

func (k *Info) storedName(ref Ref) string {
	if k.Nested() {
		return ref.Parent + "/" + ref.Name
	}
	return ref.Name
}

func (k *Info) query(ref Ref) store.Query {
	q := store.Query{Kind: k.Storage.Name}
	if ref.Name != "" {
		q.Name = k.storedName(ref)
	} else if k.Nested() && ref.Parent != "" {
		q.Prefix = ref.Parent + "/"
	}
	if k.ParentIndex != "" && ref.Parent != "" {
		q.Index, q.Value = k.ParentIndex, ref.Parent
	}
	return q
}

// findParent returns the parent object with the given name, or nil if name is empty.
func (k *Info) findParent(r store.Reader, name string) (*store.Object, error) {
	if name == "" {
		return nil, nil
	}
	return k.Parent.find(r, Ref{Name: name})
}

func (k *Info) find(r store.Reader, ref Ref) (*store.Object, error) {
	if _, err := k.findParent(r, ref.Parent); err != nil {
		return nil, err
	}
	obj, err := r.Get(k.Storage.Name, k.storedName(ref))
	if err != nil {
		return nil, k.nameError(err, ref.Name)
	}
	if parent, _ := k.Locate(obj); ref.Parent != "" && parent != ref.Parent {
		return nil, fmt.Errorf("%w in %s %q", k.nameError(store.ErrNotFound, ref.Name), words(k.Parent.Singular), ref.Parent)
	}
	return obj, nil
}

// nameError rewrites a store error to use the API's names instead of the stored ones.
func (k *Info) nameError(err error, name string) error {
	for _, known := range []error{store.ErrNotFound, store.ErrExists} {
		if errors.Is(err, known) {
			return fmt.Errorf("%s %q %w", words(k.Singular), Truncate(name), known)
		}
	}
	return err
}
