package resource

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/api/validate/content"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	maxLabels     = 64
	maxFinalizers = 32

	// reservedPrefix marks the finalizers that belong to the server's controllers.
	reservedPrefix = "rezuscloud.io/"
)

// Invalid converts field errors to a 400 response. It returns nil if there are none.
func Invalid(errs ...*field.Error) error {
	if len(errs) == 0 {
		return nil
	}
	causes := make([]rest.Cause, len(errs))
	for i, e := range errs {
		causes[i] = rest.Cause{Field: e.Field, Message: e.ErrorBody()}
	}
	return rest.Invalid(causes...)
}

// Truncate shortens a client-supplied value for use in an error message or log.
func Truncate(s string) string {
	const limit = 128
	if len(s) <= limit {
		return s
	}
	return strings.ToValidUTF8(s[:limit], "") + "…"
}

// renderMetadata returns wire metadata whose lists and maps are never null.
func (k *Info) renderMetadata(m *store.Metadata) meta.Metadata {
	_, name := k.Locate(&store.Object{Name: m.Name})
	return meta.Metadata{
		Name: name, UID: m.UID, ResourceVersion: m.Revision, Generation: m.Generation,
		CreatedAt: m.CreatedAt, UpdatedAt: m.UpdatedAt, DeletionTimestamp: m.DeletionTimestamp,
		Finalizers:  append([]string{}, m.Finalizers...),
		Labels:      nonNil(m.Labels),
		Annotations: nonNil(m.Annotations),
	}
}

func nonNil(m map[string]string) map[string]string {
	if m == nil {
		return map[string]string{}
	}
	return m
}

// mergeMetadata copies the writable fields of in to m, which holds the stored metadata or, for a
// new object, the initial metadata. Managed keys are preserved, and so are the finalizers if
// in.Finalizers is nil. Removing one of the server's finalizers is an error unless force is set.
func (k *Info) mergeMetadata(m *store.Metadata, in *meta.Metadata, force bool) field.ErrorList {
	path := field.NewPath("metadata")
	old := *m
	m.Labels = nonNil(maps.Clone(in.Labels))
	m.Annotations = nonNil(maps.Clone(in.Annotations))
	for _, key := range k.IgnoredAnnotations {
		delete(m.Annotations, key)
	}
	if in.Finalizers != nil {
		m.Finalizers = slices.Clone(in.Finalizers)
	}
	return slices.Concat(
		validateLabels(in.Labels, path.Child("labels")),
		meta.ValidateAnnotations(in.Annotations, path.Child("annotations")),
		preserveManaged(m.Labels, old.Labels, k.managedLabels(), path.Child("labels")),
		preserveManaged(m.Annotations, old.Annotations, k.ManagedAnnotations, path.Child("annotations")),
		k.validateFinalizers(m.Finalizers, &old, force, path.Child("finalizers")),
	)
}

func (k *Info) managedLabels() []string {
	if k.Parent == nil {
		return k.ManagedLabels
	}
	return append([]string{k.ParentLabel}, k.ManagedLabels...)
}

// ValidateLabels checks labels that a client supplies for new top-level objects.
func (k *Info) ValidateLabels(labels map[string]string) error {
	return Invalid(k.mergeMetadata(&store.Metadata{}, &meta.Metadata{Labels: labels}, false)...)
}

// CheckName validates the name of a new object.
func (k *Info) CheckName(name string) field.ErrorList {
	path := field.NewPath("metadata", "name")
	switch {
	case name == "":
		return field.ErrorList{field.Required(path, "")}
	case name == "events" && !k.AllowEventsName:
		return field.ErrorList{field.Invalid(path, name, "is reserved for the watch route")}
	case k.ValidateName != nil:
		return k.ValidateName(name, path)
	}
	return invalidValue(path, name, validation.IsDNS1123Label(name))
}

func invalidValue(path *field.Path, value string, messages []string) (errs field.ErrorList) {
	for _, message := range messages {
		errs = append(errs, field.Invalid(path, Truncate(value), message))
	}
	return errs
}

func validateLabels(labels map[string]string, path *field.Path) (errs field.ErrorList) {
	if len(labels) > maxLabels {
		return field.ErrorList{field.TooMany(path, len(labels), maxLabels)}
	}
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		errs = append(errs, invalidValue(path, key, content.IsLabelKey(key))...)
		errs = append(errs, invalidValue(path.Key(Truncate(key)), labels[key], content.IsLabelValue(labels[key]))...)
	}
	return errs
}

// preserveManaged copies the managed keys from old to m and rejects attempts to change them.
func preserveManaged(m, old map[string]string, keys []string, path *field.Path) (errs field.ErrorList) {
	for _, key := range keys {
		if value, ok := m[key]; ok && value != old[key] {
			errs = append(errs, field.Forbidden(path.Key(key), "is managed by the server; omit it or leave it unchanged"))
		}
		if old[key] != "" {
			m[key] = old[key]
		}
	}
	return errs
}

func (k *Info) validateFinalizers(finalizers []string, old *store.Metadata, force bool, path *field.Path) (errs field.ErrorList) {
	if k.NoFinalizers && len(finalizers) > 0 {
		return field.ErrorList{field.Forbidden(path, words(k.Plural)+" cannot have finalizers")}
	}
	if len(finalizers) > maxFinalizers {
		return field.ErrorList{field.TooMany(path, len(finalizers), maxFinalizers)}
	}
	for i, f := range finalizers {
		switch path := path.Index(i); {
		case slices.Contains(finalizers[:i], f):
			errs = append(errs, field.Duplicate(path, Truncate(f)))
		case slices.Contains(old.Finalizers, f):
			// The remaining rules apply only to finalizers that are being added.
		case old.Deleting():
			errs = append(errs, field.Forbidden(path, "cannot add a finalizer to an object that is being deleted"))
		case strings.HasPrefix(f, reservedPrefix):
			errs = append(errs, field.Forbidden(path, "the prefix "+reservedPrefix+" is reserved for the server"))
		case !strings.Contains(f, "/"):
			errs = append(errs, field.Invalid(path, Truncate(f), "must be prefixed with a domain, such as example.com/backup"))
		default:
			errs = append(errs, invalidValue(path, f, content.IsLabelKey(f))...)
		}
	}
	for _, f := range old.Finalizers {
		owned := strings.HasPrefix(f, reservedPrefix) || slices.Contains(k.Finalizers, f)
		if !force && owned && !slices.Contains(finalizers, f) {
			errs = append(errs, field.Forbidden(path, f+" is removed by its controller; an admin can remove it with ?force=true"))
		}
	}
	return errs
}

// checkType checks the optional kind and apiVersion of a request body.
func (k *Info) checkType(apiVersion, kind string) error {
	var errs field.ErrorList
	if apiVersion != "" && apiVersion != meta.APIVersion {
		errs = append(errs, field.NotSupported(field.NewPath("apiVersion"), Truncate(apiVersion), []string{meta.APIVersion}))
	}
	if kind != "" && kind != k.Kind {
		errs = append(errs, field.NotSupported(field.NewPath("kind"), Truncate(kind), []string{k.Kind}))
	}
	return Invalid(errs...)
}

// checkPreconditions checks that an update refers to the current version of the named object.
func checkPreconditions(in *meta.Metadata, name string, revision int64) error {
	path := field.NewPath("metadata")
	var errs field.ErrorList
	if in.Name != "" && in.Name != name {
		errs = append(errs, field.Invalid(path.Child("name"), Truncate(in.Name), fmt.Sprintf("must match the name in the URL, %q", name)))
	}
	if in.ResourceVersion <= 0 {
		errs = append(errs, field.Required(path.Child("resourceVersion"), "send the resourceVersion that you read"))
	}
	if len(errs) == 0 && in.ResourceVersion != revision {
		return store.ErrConflict
	}
	return Invalid(errs...)
}
