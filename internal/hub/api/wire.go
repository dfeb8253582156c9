package api

import (
	"cmp"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/skew"
	"freehold.dev/freehold/internal/kernel/store"
)

func wireStream(s *hub.Stream) hubv1.Stream {
	node, resource := splitStream(s.Name)
	return hubv1.Stream{
		NodeID: node, StreamID: resource, Desired: s.Spec.Desired, Observed: s.Status.Observed,
		Convergence: s.Status.Convergence.State, ConvergenceReason: s.Status.Convergence.Reason, ConvergenceSince: s.Status.Convergence.Since,
		IntentID: s.Spec.IntentID, OperationID: s.Spec.IntentID, AttemptID: s.Status.AttemptID,
		HealthyConfigVersion: s.Spec.LastHealthy, Rollout: s.Labels[hub.LabelRollout],
		Annotations: wireAnnotations(&s.Metadata), CreatedAt: s.CreatedAt, UpdatedAt: s.UpdatedAt,
	}
}

func wireNode(n *hub.Node, streams map[hubv1.ConvergenceState]int, serverVersion string) hubv1.Node {
	return hubv1.Node{
		NodeID: n.Name, State: n.Status.Presence, Since: n.Status.Since, Labels: hub.NodeLabels(n), UnconfirmedLabels: hub.UnconfirmedLabels(n),
		AgentVersion: n.Status.AgentVersion, ProtocolVersion: n.Status.ProtocolVersion,
		Capabilities: nonNil(n.Status.Capabilities), Conditions: nodeConditions(n, serverVersion),
		Unschedulable: n.Spec.Unschedulable, Drain: n.Spec.Drain,
		Annotations: wireAnnotations(&n.Metadata), Streams: streams, Deleting: n.Deleting(), CreatedAt: n.CreatedAt,
	}
}

// nodeConditions adds VersionSkew to the stored conditions. It is derived, because an upgrade of the
// server changes it without any change to the node.
func nodeConditions(n *hub.Node, serverVersion string) []hubv1.NodeCondition {
	conditions := nonNil(n.Status.Conditions)
	if err := skew.Node.Check(serverVersion, n.Status.AgentVersion); err != nil {
		since := cmp.Or(n.Status.BootFirstSeenAt, n.Status.Since)
		conditions = append(conditions, hubv1.NodeCondition{Type: meta.ConditionVersionSkew, Message: err.Error(), Since: since, LastSeen: since})
	}
	return conditions
}

// nonNil returns a copy of list that encodes as [] rather than null when empty.
func nonNil[T any](list []T) []T { return append([]T{}, list...) }

// wireOperation converts an intent to its wire form. stream is nil if the stream was deleted. For the
// stream's current intent, the convergence comes from the stream, because it can change without a
// change to the intent.
func wireOperation(i *hub.Intent, stream *hub.Stream) hubv1.Operation {
	convergence := i.Convergence
	if stream != nil && stream.Spec.IntentID == i.ID {
		convergence = stream.Status.Convergence
	}
	o := hubv1.Operation{
		OperationID: i.ID, IntentID: i.ID, NodeID: i.Node, ResourceID: i.Resource, StreamID: i.Resource,
		Operation: i.Verb, State: i.State, Generation: i.Generation,
		DesiredState: i.Desired.State, ConfigVersion: i.Desired.ConfigVersion, ActionID: i.Desired.ActionID,
		Convergence: convergence.State, ConvergenceReason: convergence.Reason,
		Attempts: i.Attempts, Retry: i.Retry, Failure: i.Failure, Observed: i.Observed,
		CorrelationID: i.CorrelationID, Principal: i.Principal,
		CreatedAt: i.CreatedAt, UpdatedAt: i.UpdatedAt, FinishedAt: i.FinishedAt,
	}
	if i.Resource == hubv1.NodeConfig {
		o.StreamID = ""
	}
	if a := i.Attempt; a != nil {
		o.AttemptID = a.ID
		o.Attempt = &hubv1.OperationAttempt{
			State: a.State, DispatchedAt: a.DispatchedAt, AcknowledgedAt: a.AcknowledgedAt, FinishedAt: a.FinishedAt,
			LeaseExpiresAt: a.LeaseExpiresAt, Result: a.Result,
		}
	}
	return o
}

func wireAccepted(i *hub.Intent) hubv1.StreamAccepted {
	return hubv1.StreamAccepted{
		OperationID: i.ID, IntentID: i.ID, NodeID: i.Node, StreamID: i.Resource, Generation: i.Generation,
		DesiredState: i.Desired.State, ConfigVersion: i.Desired.ConfigVersion, ActionID: i.Desired.ActionID,
		Convergence: i.Convergence.State,
	}
}

func wireConfig(c *hub.Config) hubv1.ConfigVersion {
	return hubv1.ConfigVersion{
		ConfigVersion: c.Name, Engine: c.Spec.Engine, Digest: c.Spec.Digest, Size: c.Spec.Size,
		Description: c.Spec.Description, Principal: c.Spec.Principal, CreatedAt: c.CreatedAt,
	}
}

// countStreams counts a node's streams by convergence, excluding tombstones and the node
// configuration.
func countStreams(r store.Reader, node string) (map[hubv1.ConvergenceState]int, error) {
	list, err := r.List(store.Query{Kind: hub.Streams.Kind.Name, Prefix: hubv1.StreamName(node, "")})
	if err != nil {
		return nil, err
	}
	counts := map[hubv1.ConvergenceState]int{}
	for _, o := range list.Objects {
		if o.Labels[hub.LabelRemoved] != "" || o.Name == hubv1.StreamName(node, hubv1.NodeConfig) {
			continue
		}
		counts[hubv1.ConvergenceState(o.Labels[hub.LabelConvergence])]++
	}
	return counts, nil
}
