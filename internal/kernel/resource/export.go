package resource

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

// Export is what is exported of one object.
type Export struct {
	Labels, Annotations map[string]string
	Spec                map[string]any
	// Omit leaves the object out.
	Omit bool
	// Incomplete says what must happen before the manifest can create the object on another server.
	// See [meta.AnnotationIncomplete].
	Incomplete string
	// Notes tell the user what else is missing.
	Notes []string
}

// Lacks marks the manifest as incomplete, because it lacks the value of a field such as "spec.value".
func (e *Export) Lacks(field string) {
	e.Incomplete = fmt.Sprintf("%s is left out; on another server, create the object by hand, or complete a copy outside Git and remove the annotation %s",
		field, meta.AnnotationIncomplete)
}

// NoteCredential adds a note if text, the content of a field that every user can read, seems to contain a credential.
func (e *Export) NoteCredential(field, text string) {
	if SeemsSecret(text) {
		e.Notes = append(e.Notes, field+" is exported as it is, but may contain a credential")
	}
}

type exportInput struct {
	IncludeSensitive bool `query:"includeSensitive" doc:"Do not redact patches, stream configurations, user data and URLs that seem to contain credentials. Write-only fields are never exported."`
}

func (s *manifestServer) export(ctx context.Context, in *exportInput) (*Response[meta.Export], error) {
	var out meta.Export
	err := s.Store.View(ctx, func(r store.Reader) error {
		out = meta.Export{Items: []meta.Manifest{}, Notes: []meta.ExportNote{}}
		for _, kind := range s.ordered {
			if err := s.exportKind(ctx, r, kind, in.IncludeSensitive, &out); err != nil {
				return fmt.Errorf("export %s: %w", words(kind.Describe().Plural), err)
			}
		}
		return nil
	})
	return &Response[meta.Export]{out}, err
}

func (s *manifestServer) exportKind(ctx context.Context, r store.Reader, kind ManifestKind, includeSensitive bool, out *meta.Export) error {
	k := kind.Describe()
	leaveOut := func(reason string) {
		out.Notes = append(out.Notes, meta.ExportNote{Object: meta.ObjectReference{Kind: k.Kind}, Message: "left out: " + reason})
	}
	if s.Authorize(ctx, k.readRole()) != nil {
		leaveOut(fmt.Sprintf("they require the %s role", k.readRole()))
		return nil //nolint:nilerr // The note reports the missing role.
	}
	if !k.Manifests.Exported {
		some, err := r.List(store.Query{Kind: k.Storage.Name, Limit: 1})
		if err == nil && some.Total > 0 && k.Serves(meta.VerbDelete) { // the other kinds are the server's own records
			leaveOut(cmp.Or(k.Manifests.Reason, "the kind has no rules for exports"))
		}
		return err
	}
	objects, err := s.independent(ctx, r, kind, "", nil)
	if err != nil {
		return err
	}
	for _, live := range objects {
		parent, err := k.findParent(r, live.Parent)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		orphaned := k.Nested() && (parent == nil || parent.Deleting())
		if live.Deleting || orphaned {
			continue
		}
		e := k.exportOf(&live.Manifest, includeSensitive)
		if err := kind.Export(r, live.Stored, e); err != nil {
			return err
		}
		if err := e.addTo(out, live.ObjectReference); err != nil {
			return err
		}
	}
	return nil
}

// exportOf applies the rules of a kind to one of its objects.
func (k *Info) exportOf(m *meta.Manifest, includeSensitive bool) *Export {
	rules := &k.Manifests
	e := &Export{Labels: m.Labels, Annotations: withoutKeys(m.Annotations, rules.LocalAnnotations...), Spec: parseSpec(m.Spec)}
	delete(e.Annotations, meta.AnnotationSet)
	for _, path := range rules.LocalFields {
		meta.VisitField(e.Spec, path, func(holder map[string]any, key string) { delete(holder, key) })
	}
	for _, path := range rules.SensitiveFields {
		meta.VisitField(e.Spec, path, func(holder map[string]any, key string) {
			text, _ := holder[key].(string)
			if !includeSensitive && k.needsRedaction(key, text) {
				holder[key] = meta.Redacted
			}
			if holder[key] == meta.Redacted {
				e.Lacks("spec." + path + ", which may contain a credential,")
			}
		})
	}
	return e
}

func (e *Export) addTo(out *meta.Export, ref meta.ObjectReference) error {
	if e.Incomplete != "" && !e.Omit {
		e.Annotations[meta.AnnotationIncomplete] = e.Incomplete
		e.Notes = append(e.Notes, e.Incomplete)
	}
	for _, note := range e.Notes {
		out.Notes = append(out.Notes, meta.ExportNote{Object: ref, Message: note})
	}
	if e.Omit {
		return nil
	}
	spec, err := json.Marshal(e.Spec)
	out.Items = append(out.Items, meta.Manifest{ObjectReference: ref, Labels: e.Labels, Annotations: e.Annotations, Spec: spec})
	return err
}
