package api

import (
	"cmp"
	"context"
	"fmt"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

var streamInfo = &resource.Info{
	Kind: "Stream", Singular: "stream", Plural: "streams", Storage: hub.Streams.Kind,
	Parent: nodeInfo, ParentLabel: hubv1.LabelNode,
	Manifests:     meta.ManifestRules{Exported: true, Reproducible: true, OwnerLabel: hub.LabelRollout, SensitiveFields: []string{"config"}},
	HasCredential: hub.HasLiteralCredential,
}

// streamManifests implements [resource.ManifestKind].
type streamManifests struct {
	manifestKind[streamSpec]
}

type streamSpec struct {
	State hubv1.State `json:"state,omitempty"`
	manifestConfig
}

func (k streamManifests) Declared(r store.Reader, stored *store.Object, _ bool) (*resource.Declared, error) {
	if _, id := splitStream(stored.Name); id == hubv1.NodeConfig || stored.Labels[hub.LabelRemoved] != "" {
		return nil, nil
	}
	st, err := hub.Streams.Decode(stored)
	if err != nil {
		return nil, err
	}
	desired := cmp.Or(st.Spec.Desired, &hubv1.Desired{})
	config, err := inlineConfig(r, k.Ledger, desired.ConfigVersion)
	if err != nil {
		return nil, err
	}
	return declared(&st.Metadata, nil, streamSpec{desired.State, config}, desired.State == hubv1.StateAbsent)
}

func (k streamManifests) Export(r store.Reader, stored *store.Object, e *resource.Export) error {
	undeclared := len(e.Spec) == 0
	if undeclared || stored.Labels[hub.LabelReplica] != "" {
		e.Omit = true
		e.Notes = append(e.Notes, "left out: it was never declared, or is a former replica of a rollout")
		return nil
	}
	noteCredentials(e)
	node, _ := splitStream(stored.Name)
	owner, err := k.NodeOwner(r, node)
	if owner != nil {
		e.Incomplete = awaitsVM
	}
	return err
}

func (k streamManifests) Put(ctx context.Context, w *resource.SetWrite, m *meta.Manifest, live *resource.Declared) error {
	spec, err := k.decode(m)
	if err != nil {
		return err
	}
	for key := range m.Labels {
		if key != hubv1.LabelNode && key != hubv1.LabelRollout {
			return rest.Invalid(rest.Cause{Field: "metadata.labels", Message: "streams do not support custom labels"})
		}
	}
	current, err := desiredState(w.Tx, m.Parent, m.Name)
	if err != nil {
		return err
	}
	// A stream that its node reports, but that nobody declared, has an empty spec.
	staysUndeclared := live != nil && current.State == "" && spec == streamSpec{}
	if !staysUndeclared {
		if err := k.putSpec(ctx, w, m.ObjectReference, spec, current); err != nil {
			return err
		}
	}
	return k.putAnnotations(ctx, w, m)
}

func (k streamManifests) putSpec(ctx context.Context, w *resource.SetWrite, ref meta.ObjectReference, spec streamSpec, current hubv1.Desired) error {
	state := cmp.Or(spec.State, hubv1.StateRunning)
	if err := oneOf("spec.state", state, []hubv1.State{hubv1.StateRunning, hubv1.StateStopped}); err != nil {
		return err
	}
	version, err := k.publishManifest(ctx, w, spec.manifestConfig, current.ConfigVersion, hubv1.EngineBenthos, hubv1.EngineProcess)
	switch {
	case err != nil:
		return err
	case state == hubv1.StateRunning && version == "":
		return rest.Invalid(rest.Cause{Field: "spec.config", Message: "is required for a running stream"})
	case state == current.State && (version == "" || version == current.ConfigVersion):
		return nil
	}
	d := ledger.Mutation{Node: ref.Parent, Resource: ref.Name, Verb: hubv1.VerbSetState, State: state, ConfigVersion: version}
	return k.declareManifest(ctx, w, "set-desired-state", d)
}

func (k streamManifests) putAnnotations(ctx context.Context, w *resource.SetWrite, m *meta.Manifest) error {
	st, err := k.Ledger.Stream(w.Tx, m.Parent, m.Name)
	if err != nil {
		return asProblem(err)
	}
	changes := hubv1.Changes(wireAnnotations(&st.Metadata), m.Annotations)
	if len(changes) == 0 {
		return nil
	}
	if err := annotate(&st.Metadata, changes, false); err != nil {
		return err
	}
	if err := hub.Streams.Update(w.Tx, st); err != nil {
		return fmt.Errorf("annotate stream %s: %w", st.Name, err)
	}
	detail := map[string]bool{"protected": meta.Protected(st.Annotations)}
	return k.record(ctx, w, "annotate-stream", change[Empty]{kind: kindStream, name: st.Name, detail: detail})
}

func (k streamManifests) Prune(ctx context.Context, w *resource.SetWrite, live *resource.Declared) error {
	w.Consequences = []meta.Consequence{{
		Effect: meta.EffectDelete, Kind: k.Kind, Parent: live.Parent, Name: live.Name,
		Message: "it is stopped and removed from its node, which keeps any buffered messages and dead letters",
	}}
	d := ledger.Mutation{Node: live.Parent, Resource: live.Name, Verb: hubv1.VerbSetState, State: hubv1.StateAbsent}
	return k.declareManifest(ctx, w, "set-desired-state", d)
}
