package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

var nodeInfo = &resource.Info{
	Kind: "Node", Singular: "node", Plural: "nodes", Storage: hub.Nodes.Kind,
	Manifests:     meta.ManifestRules{Exported: true, Resets: map[string]any{"config": ""}, SensitiveFields: []string{"config"}},
	HasCredential: hub.HasLiteralCredential,
}

const awaitsVM = "a VM creates the node; apply the manifest again once it has"

// nodeManifests implements [resource.ManifestKind]. The spec of a node is its configuration.
type nodeManifests struct {
	manifestKind[manifestConfig]
}

// desiredState returns the desired state of a stream or node configuration, or the zero value if it
// is undeclared or absent.
func desiredState(r store.Reader, node, id string) (hubv1.Desired, error) {
	switch st, err := hub.Streams.Get(r, hubv1.StreamName(node, id)); {
	case errors.Is(err, store.ErrNotFound):
	case err != nil:
		return hubv1.Desired{}, fmt.Errorf("read %s of node %s: %w", id, node, err)
	case st.Spec.Desired != nil && st.Spec.Desired.State != hubv1.StateAbsent:
		return *st.Spec.Desired, nil
	}
	return hubv1.Desired{}, nil
}

func (k nodeManifests) Declared(r store.Reader, stored *store.Object, _ bool) (*resource.Declared, error) {
	n, err := hub.Nodes.Decode(stored)
	if err != nil {
		return nil, err
	}
	desired, err := desiredState(r, n.Name, hubv1.NodeConfig)
	if err != nil {
		return nil, err
	}
	spec, err := inlineConfig(r, k.Ledger, desired.ConfigVersion)
	if err != nil {
		return nil, err
	}
	return declared(&n.Metadata, hub.NodeLabels(n), spec, n.Deleting())
}

func (k nodeManifests) Export(r store.Reader, stored *store.Object, e *resource.Export) error {
	// Labels that the agent chose must not become those of an operator, which obtain secrets.
	e.Labels = maps.Clone(stored.Labels)
	noteCredentials(e)
	owner, err := k.NodeOwner(r, stored.Name)
	if owner == nil {
		e.Notes = append(e.Notes, "on another server, the agent must enroll again: freehold enroll node NAME")
		return err
	}
	for key := range owner.Labels {
		delete(e.Labels, key)
	}
	e.Omit = len(e.Labels)+len(e.Annotations)+len(e.Spec) == 0
	e.Incomplete = awaitsVM
	return nil
}

func (k nodeManifests) Put(ctx context.Context, w *resource.SetWrite, m *meta.Manifest, live *resource.Declared) error {
	spec, err := k.decode(m)
	if err != nil {
		return err
	}
	if err := k.putMetadata(ctx, w, m, live); err != nil {
		return asProblem(err)
	}
	current, err := desiredState(w.Tx, m.Name, hubv1.NodeConfig)
	if err != nil {
		return err
	}
	spec.Engine = cmp.Or(spec.Engine, hubv1.EngineNode)
	version, err := k.publishManifest(ctx, w, spec, current.ConfigVersion, hubv1.EngineNode)
	if err != nil || version == current.ConfigVersion {
		return err
	}
	d := ledger.Mutation{Node: m.Name, Resource: hubv1.NodeConfig, Verb: hubv1.VerbConfigApply, ConfigVersion: version}
	if version == "" {
		d.Verb, d.State = hubv1.VerbSetState, hubv1.StateAbsent
	}
	return k.declareManifest(ctx, w, "apply-node-config", d)
}

// putMetadata registers the node if it is new, and sets its labels and annotations.
func (k nodeManifests) putMetadata(ctx context.Context, w *resource.SetWrite, m *meta.Manifest, live *resource.Declared) error {
	action := "label-node"
	switch {
	case live == nil:
		action, live = "register-node", &resource.Declared{}
		_, enrollment := k.Ledger.NewEnrollment(0)
		if _, err := k.Ledger.RegisterNode(w.Tx, m.Name, nil, enrollment); err != nil {
			return err
		}
		w.Warnings = append(w.Warnings, "it has no agent yet; to connect one: freehold enroll node "+m.Name)
	case maps.Equal(live.Labels, m.Labels) && maps.Equal(live.Annotations, m.Annotations):
		return nil
	}
	n, err := k.patchNode(w.Tx, m.Name, hubv1.NodePatch{
		Labels: hubv1.Changes(live.Labels, m.Labels), Annotations: hubv1.Changes(live.Annotations, m.Annotations),
	})
	if err != nil {
		return err
	}
	detail := map[string]any{"labels": hub.NodeLabels(n), "protected": meta.Protected(n.Annotations)}
	return k.record(ctx, w, action, change[Empty]{kind: kindNode, name: n.Name, uid: n.UID, detail: detail})
}

func (k nodeManifests) Prune(ctx context.Context, w *resource.SetWrite, live *resource.Declared) error {
	w.Consequences = []meta.Consequence{{Effect: meta.EffectDelete, Kind: k.Kind, Name: live.Name, Message: "its streams stop, and its agent loses access"}}
	c, err := k.removeNode(w.Tx, ledger.Deletion{Node: live.Name, Principal: rest.CallerName(ctx), CorrelationID: rest.RequestID(ctx)})
	if err != nil {
		return asProblem(err)
	}
	return k.record(ctx, w, "delete-node", change[Empty]{kind: c.kind, name: c.name, uid: c.uid, detail: c.detail})
}
