package hub

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"reflect"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

type nodeStatus struct {
	resource.Status
	State           hubv1.Presence                 `json:"state" enum:"pending,online,offline" doc:"Whether the agent is reporting. A pending node has not enrolled."`
	Summary         string                         `json:"summary" doc:"The state, deletion and identity conflicts, for display."`
	AgentVersion    string                         `json:"agentVersion,omitempty" doc:"The version of freehold-agent."`
	ProtocolVersion int                            `json:"protocolVersion,omitempty" doc:"The version of the agent protocol."`
	Capabilities    []string                       `json:"capabilities,omitempty" doc:"The engines and limits that the agent supports."`
	LastReportAt    *time.Time                     `json:"lastReportAt,omitempty" doc:"When the agent last reported."`
	ConfigVersion   string                         `json:"desiredConfigVersion,omitempty" doc:"The config version that holds spec.config."`
	Streams         map[hubv1.ConvergenceState]int `json:"streams,omitempty" doc:"The number of streams by convergence."`
	StreamSummary   string                         `json:"streamSummary,omitempty" doc:"The stream counts, for display."`

	UnconfirmedLabels []string            `json:"unconfirmedLabels,omitempty" doc:"Labels that only the agent has set. They obtain no secrets or fleet variables until 'freehold label' sets them too."`
	Values            []hubv1.ValueOnNode `json:"values,omitempty" doc:"The secrets and fleet variables that match the node. Omitted from lists."`
}

func (a *app) nodeKind() *resource.Kind {
	return &resource.Kind{
		Kind: "Node", Singular: "node", Plural: "nodes", ShortNames: []string{"no"},
		Description: "A Linux host that runs streams with freehold-agent. It is ready when it is online and its configuration is in sync.",
		Path:        "/api/v1/nodes",
		Verbs:       []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbCreate, meta.VerbUpdate, meta.VerbDelete},
		Conditions:  []string{hubv1.ConditionIdentityConflict, meta.ConditionVersionSkew},
		Manifests:   nodeManifests,
		Columns: []meta.Column{
			nameColumn,
			{Name: "STATE", JSONPath: "{.status.summary}"},
			sinceColumn,
			{Name: "STREAMS", JSONPath: "{.status.streamSummary}"},
			{Name: "AGENT", JSONPath: "{.status.agentVersion}"},
			{Name: "LAST-REPORT", JSONPath: "{.status.lastReportAt}", Format: meta.FormatTime, Default: "never"},
			ageColumn,
			{Name: "CAPABILITIES", JSONPath: "{.status.capabilities[*]}", Wide: true},
		},
		HiddenFields: []string{"config"}, DeleteFlags: []string{"force", "idempotency-key"},
		Normalize: normalizeNode, EncodeSpec: encodeConfig, ConfirmLabels: confirmLabels, Describe: describeFleetVariables,
		Type: reflect.TypeFor[meta.Resource[configSpec, nodeStatus]](),
		Open: func(c *client.Client, _ string) resource.Collection {
			return nodes{hub: c.Hub(), env: a.Env, configs: configCache{}}
		},
	}
}

// nodes adapts nodes. A node's spec and generation come from its configuration, which the Hub
// stores as a stream named [hubv1.NodeConfig].
type nodes struct {
	resource.ReadOnly // for Watch
	hub               client.Hub
	env               *cmdutil.Env
	configs           configCache
}

// object converts a node to an object. If brief is set, it leaves the spec empty to save a request.
func (c nodes) object(ctx context.Context, n *hubv1.Node, nodeConfig *hubv1.Stream, brief bool) (_ *meta.Object, err error) {
	desired := desiredOf(nodeConfig)
	online := n.State == hubv1.PresenceOnline
	m := meta.Metadata{Name: n.NodeID, Generation: desired.Generation, CreatedAt: n.CreatedAt, Labels: n.Labels, Annotations: n.Annotations}
	status := nodeStatus{
		Status: resource.NewStatus(desired.Generation, online && !n.Deleting, string(n.State), "", n.Since),
		State:  n.State, Summary: string(n.State), AgentVersion: n.AgentVersion, ProtocolVersion: n.ProtocolVersion,
		Capabilities: n.Capabilities, LastReportAt: n.LastReportAt, ConfigVersion: desired.ConfigVersion,
		UnconfirmedLabels: n.UnconfirmedLabels, Values: n.Values,
		Streams: n.Streams, StreamSummary: strings.TrimPrefix(statesText(n.Streams), ", "),
	}
	if n.Deleting {
		status.Summary = "deleting"
		status.Conditions[0].Message = "waiting for its streams to stop, and for any messages that they leave to be purged"
		m.DeletionTimestamp = &time.Time{} // the Hub does not report the time
	} else if online && desired.Generation > 0 && nodeConfig.Convergence != hubv1.ConvergenceInSync {
		status.Status = readiness(nodeConfig)
	}
	if n.Drain {
		status.Summary += " (draining)"
	} else if n.Unschedulable {
		status.Summary += " (cordoned)"
	}
	for _, cond := range n.Conditions {
		status.Conditions = append(status.Conditions, meta.Condition{
			Type: cond.Type, Status: meta.ConditionTrue, Message: cond.Message, LastTransitionTime: cond.Since,
		})
		switch cond.Type {
		case hubv1.ConditionIdentityConflict:
			status.Summary += " (identity conflict)"
		case meta.ConditionVersionSkew:
			status.Summary += " (version skew)"
		}
	}
	var spec configSpec
	if !brief {
		spec, err = c.configs.get(ctx, c.hub, desired.ConfigVersion)
	}
	return resource.NewObject(m, spec, status), err
}

func (c nodes) Get(ctx context.Context, name string) (*meta.Object, error) {
	n, err := c.hub.Node(ctx, name)
	if err != nil {
		return nil, err
	}
	nodeConfig, err := c.hub.Stream(ctx, name, hubv1.NodeConfig)
	if err != nil && !client.IsNotFound(err) {
		return nil, err
	}
	return c.object(ctx, n, cmp.Or(nodeConfig, &hubv1.Stream{}), false)
}

func (c nodes) List(ctx context.Context, q resource.Query) ([]meta.Object, error) {
	// Only the watch route can filter streams by name, so read its initial events.
	nodeConfigs := map[string]hubv1.Stream{}
	for e, err := range c.hub.Watch(ctx, client.StreamWatch{Stream: hubv1.NodeConfig}) {
		if err != nil {
			return nil, err
		}
		if e.Type == meta.Bookmark {
			break
		}
		nodeConfigs[e.Object.NodeID] = e.Object
	}
	all, err := c.hub.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	var items []meta.Object
	for _, n := range all {
		nodeConfig := nodeConfigs[n.NodeID]
		o, err := c.object(ctx, &n, &nodeConfig, q.Brief)
		if err != nil {
			return nil, err
		}
		items = append(items, *o)
	}
	return items, nil
}

func normalizeNode(ctx context.Context, c *client.Client, desired, live *meta.Object) error {
	spec, current, err := decodeSpecs[configSpec](desired, live)
	if err != nil {
		return err
	}
	if err := validateAnnotations(desired); err != nil {
		return err
	}
	spec.Engine = cmp.Or(spec.Engine, hubv1.EngineNode)
	if err := spec.normalize(ctx, c.Hub(), current); err != nil {
		return err
	}
	desired.Spec, err = json.Marshal(spec)
	return err
}

func (c nodes) Replace(ctx context.Context, desired, live *meta.Object) (*meta.Object, error) {
	m := desired.Metadata
	spec, current, err := decodeSpecs[configSpec](desired, live)
	if err != nil {
		return nil, err
	}
	// Write the configuration first. New labels may make a rollout start streams on this node, and
	// those streams may need variables from the configuration.
	if spec != current {
		if err := c.writeSpec(ctx, &m, spec); err != nil {
			return nil, err
		}
	}
	if !maps.Equal(m.Labels, live.Metadata.Labels) {
		if _, err := c.hub.LabelNode(ctx, m.Name, hubv1.Changes(live.Metadata.Labels, m.Labels), client.MutationOptions{}); err != nil {
			return nil, err
		}
	}
	if changes := hubv1.Changes(live.Metadata.Annotations, m.Annotations); len(changes) > 0 {
		_, err = c.hub.AnnotateNode(ctx, m.Name, changes, client.MutationOptions{})
	}
	return desired, err
}

// writeSpec sets the configuration of a node.
func (c nodes) writeSpec(ctx context.Context, m *meta.Metadata, spec configSpec) error {
	version, err := spec.publish(ctx, c.env, c.hub, sources{{name: "spec.config"}}, "", false)
	if err != nil {
		return err
	}
	if version != "" {
		_, err = c.hub.ApplyNodeConfig(ctx, m.Name, version, client.MutationOptions{IfGeneration: &m.Generation})
	}
	return err
}

// validateAnnotations finds the mistakes that the server would report only after the spec has been written.
func validateAnnotations(o *meta.Object) error {
	_, errs := hubv1.PatchAnnotations(nil, hubv1.Changes(nil, o.Metadata.Annotations), field.NewPath("metadata", "annotations"))
	return errs.ToAggregate()
}

func (c nodes) PreviewDelete(ctx context.Context, name string, _ resource.DeleteOptions) ([]meta.Consequence, error) {
	if _, err := c.hub.Node(ctx, name); err != nil {
		return nil, err
	}
	all, err := listStreams(ctx, c.hub, name)
	if err != nil {
		return nil, err
	}
	list := []meta.Consequence{{Effect: meta.EffectDelete, Kind: "Node", Name: name, Message: "its agent loses access"}}
	for _, s := range all {
		if !removed(&s) || s.Observed.HoldsMessages() {
			list = append(list, streamDeletion(ctx, c.hub, &s))
		}
	}
	return list, nil
}

func (c nodes) Delete(ctx context.Context, name string, o resource.DeleteOptions) (bool, error) {
	result, err := c.hub.DeleteNode(ctx, name, o.Force, o.MutationOptions)
	if err != nil {
		return false, err
	}
	if n, err := c.hub.Node(ctx, name); err == nil && n.State == hubv1.PresenceOffline {
		c.env.Notef("Node %s is offline. Deletion completes when it reconnects, or immediately with --force.\n", name)
	}
	return result.Deleted, nil
}
