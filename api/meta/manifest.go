package meta

import (
	"encoding/json"
	"strings"
)

// ManifestsPath is the route that returns an [Export] and accepts a [ManifestSet].
const ManifestsPath = "/api/v1/manifests"

// AnnotationSet names the set of manifests that created an object, and may therefore prune it. It is
// ignored in a manifest.
const AnnotationSet = "freehold.dev/set"

// AnnotationIncomplete says what a manifest lacks to create its object, such as a password. Such a
// manifest updates an existing object, and is otherwise skipped. Applying it does not store the annotation.
const AnnotationIncomplete = "freehold.dev/incomplete"

// ManifestRules say how the objects of a kind are exported and applied. Fields are named by their
// dotted path below spec, which passes through lists: "configPatches.patch".
type ManifestRules struct {
	Exported bool   `json:"exported" doc:"Whether the objects are declared state, which is exported and can be pruned."`
	Reason   string `json:"reason,omitempty" doc:"Why the objects are not exported."`
	Order    int    `json:"order,omitempty" doc:"Kinds are applied in ascending order, and deleted in descending order. Ties keep the order of discovery."`

	Reproducible     bool              `json:"reproducible,omitempty" doc:"Whether a manifest can restore a deleted object, because it has no data or identity. The CLI prunes others only with confirmation."`
	OwnerLabel       string            `json:"ownerLabel,omitempty" doc:"A label that marks objects which belong to another one. They are neither exported nor pruned."`
	LocalFields      []string          `json:"localFields,omitempty" doc:"Fields of the spec, such as counters, that are not exported and that a manifest need not repeat."`
	LocalAnnotations []string          `json:"localAnnotations,omitempty" doc:"Annotations that are not exported."`
	SensitiveFields  []string          `json:"sensitiveFields,omitempty" doc:"Fields of the spec that an export redacts if they seem to contain a credential."`
	FileFields       []string          `json:"fileFields,omitempty" doc:"Fields of the spec that the CLI can read from a file. The manifest names it in a field with the suffix File."`
	Resets           map[string]any    `json:"resets,omitempty" doc:"For fields of the spec that an update keeps if they are omitted, the values that they get when they are removed from a manifest."`
	References       map[string]string `json:"references,omitempty" doc:"For fields of the spec that name another object, its kind. If that object is skipped as incomplete, so is this one."`
}

// VisitField calls visit with each object in v that could hold the field at a dotted path, and with the
// field's key. v is decoded JSON.
func VisitField(v any, path string, visit func(holder map[string]any, key string)) {
	switch v := v.(type) {
	case []any:
		for _, item := range v {
			VisitField(item, path, visit)
		}
	case map[string]any:
		if key, rest, nested := strings.Cut(path, "."); nested {
			VisitField(v[key], rest, visit)
		} else {
			visit(v, key)
		}
	}
}

// FieldAt returns the value at a dotted path that passes through no list, or nil. v is decoded JSON.
func FieldAt(v any, path string) any {
	for key := range strings.SplitSeq(path, ".") {
		holder, _ := v.(map[string]any)
		v = holder[key]
	}
	return v
}

// Manifest is the declared state of one object.
type Manifest struct {
	ObjectReference
	Labels      map[string]string `json:"labels,omitempty" doc:"The labels, except those that the server manages."`
	Annotations map[string]string `json:"annotations,omitempty" doc:"The annotations, except those that the server manages."`
	Spec        json.RawMessage   `json:"spec,omitempty" doc:"The spec, with the content of a stream configuration in place of its version."`
}

// ManifestItem is a manifest to apply.
type ManifestItem struct {
	Manifest
	RemoveLabels      []string `json:"removeLabels,omitempty" doc:"Labels to remove, besides those that the object's previous manifest had and this one lacks."`
	RemoveAnnotations []string `json:"removeAnnotations,omitempty" doc:"Annotations to remove, likewise."`
}

// ManifestSet is a request to apply manifests: all of them or none.
type ManifestSet struct {
	Items      []ManifestItem `json:"items" doc:"The manifests, in any order."`
	Name       string         `json:"name,omitempty" doc:"The set's name, a DNS-1123 label. New objects get it in the annotation freehold.dev/set."`
	Prune      bool           `json:"prune,omitempty" doc:"Delete the objects of the named set that are not among the items."`
	CreateOnly bool           `json:"createOnly,omitempty" doc:"Fail if one of the objects exists."`
}

// ManifestAction is what applying a set does to an object.
type ManifestAction string

// The actions.
const (
	ActionCreated    ManifestAction = "created"
	ActionConfigured ManifestAction = "configured"
	ActionUnchanged  ManifestAction = "unchanged"
	ActionSkipped    ManifestAction = "skipped"  // see AnnotationIncomplete
	ActionPruned     ManifestAction = "pruned"   // its deletion has begun
	ActionDeferred   ManifestAction = "deferred" // it can be pruned only when other pruned objects are gone
)

// ManifestResult is the outcome for one object.
type ManifestResult struct {
	Object   ObjectReference `json:"object" doc:"The object."`
	Action   ManifestAction  `json:"action" enum:"created,configured,unchanged,skipped,pruned,deferred" doc:"What happened to the object. A deferred one is still in use, and can be pruned once the pruned ones are gone."`
	Before   *Manifest       `json:"before,omitempty" doc:"The earlier state of an object that was changed or pruned."`
	After    *Manifest       `json:"after,omitempty" doc:"The state of an object that was created or changed."`
	Warnings []string        `json:"warnings,omitempty" doc:"Warnings about the object."`
	DryRun   *DryRun         `json:"dryRun,omitempty" doc:"The effects of the change. Returned only with dryRun=true."`
}

// ManifestResults is the response to a [ManifestSet].
type ManifestResults struct {
	Items []ManifestResult `json:"items" doc:"The outcomes, in the order in which the objects were written."`
}

// Export is the declared state of a server at one revision.
type Export struct {
	Items []Manifest   `json:"items" doc:"The manifests, sorted by the order of their kinds, and then by parent and name."`
	Notes []ExportNote `json:"notes" doc:"What was left out, and what another server needs besides the manifests."`
}

// ExportNote describes something that an export lacks.
type ExportNote struct {
	Object  ObjectReference `json:"object" doc:"The object or, without a name, the kind that the note is about."`
	Message string          `json:"message" doc:"What is missing, and how to supply it."`
}
