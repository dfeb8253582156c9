package api

import (
	"cmp"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

// Summaries returns the summary sources for nodes and streams. They need sources of their own because
// they are not resource kinds.
func Summaries(serverVersion string) []summary.Source {
	age := meta.Column{Name: "AGE", JSONPath: "{.created_at}", Format: meta.FormatAge}
	return []summary.Source{{
		Kind: "Node", StoredKind: hub.Nodes.Kind.Name, Access: rest.View,
		Summarize: func(_ store.Reader, stored *store.Object) (*meta.Summary, any, error) {
			return summarizeNode(stored, serverVersion)
		},
		Declared: []string{"unschedulable", "drain"},
		Columns: []meta.Column{
			{Name: "STATE", JSONPath: "{.state}"},
			{Name: "AGENT", JSONPath: "{.agent_version}"},
			age,
		},
	}, {
		Kind: "Stream", StoredKind: hub.Streams.Kind.Name, Access: rest.View, Summarize: summarizeStream,
		Declared: []string{"desired.state", "desired.config_version", "desired.action_id"}, Generation: "desired.generation",
		Columns: []meta.Column{
			{Name: "NODE", JSONPath: "{.node_id}"},
			{Name: "DESIRED", JSONPath: "{.desired.state} {.desired.config_version}"},
			{Name: "OBSERVED", JSONPath: "{.observed.state} {.observed.config_version}"},
			{Name: "ROLLOUT", JSONPath: "{.rollout}"},
			age,
		},
	}}
}

func summarizeNode(stored *store.Object, serverVersion string) (*meta.Summary, any, error) {
	obj, err := hub.Nodes.Decode(stored)
	if err != nil {
		return nil, nil, err
	}
	n := wireNode(obj, nil, serverVersion)
	s := &meta.Summary{
		Name: n.NodeID, Labels: n.Labels, CreatedAt: n.CreatedAt, UpdatedAt: obj.UpdatedAt,
		Health: meta.HealthHealthy, Reason: string(n.State), Since: n.Since,
	}
	switch {
	case obj.Status.Connecting:
		s.Health = meta.HealthProgressing
		s.Reason = "Enrolled"
		s.Message = "waiting for the agent's first report"
	case n.State == hubv1.PresenceOffline:
		s.Health = meta.HealthFailing
		s.Message = "the agent is not reporting, so the state of its streams is unknown"
	case n.Deleting:
		s.Health = meta.HealthProgressing
		s.Reason = "Deleting"
		s.Message = "waiting for the node's streams to stop, and for any messages that they leave to be purged"
	case n.State == hubv1.PresencePending:
		s.Health = meta.HealthProgressing
		s.Message = "waiting for the agent to enroll"
	}
	for _, c := range n.Conditions {
		summary.Raise(s, meta.HealthWarning, meta.Condition{Reason: c.Type, Message: c.Message, LastTransitionTime: c.Since})
	}
	return s, n, nil
}

var streamHealth = map[hubv1.ConvergenceState]meta.Health{
	hubv1.ConvergenceUnknown:  meta.HealthWarning,
	hubv1.ConvergencePending:  meta.HealthProgressing,
	hubv1.ConvergenceApplying: meta.HealthProgressing,
	hubv1.ConvergenceInSync:   meta.HealthHealthy,
	hubv1.ConvergenceDegraded: meta.HealthFailing,
	hubv1.ConvergenceBlocked:  meta.HealthFailing,
}

func summarizeStream(_ store.Reader, stored *store.Object) (*meta.Summary, any, error) {
	obj, err := hub.Streams.Decode(stored)
	if err != nil {
		return nil, nil, err
	}
	st := wireStream(obj)
	if stored.Labels[hub.LabelRemoved] != "" && !st.Observed.HoldsMessages() {
		return nil, nil, nil
	}
	s := &meta.Summary{
		Parent: st.NodeID, Name: st.StreamID, Labels: st.Labels(), CreatedAt: st.CreatedAt, UpdatedAt: st.UpdatedAt,
		Health: streamHealth[st.Convergence], Reason: cmp.Or(st.ConvergenceReason, string(st.Convergence)), Since: st.ConvergenceSince,
	}
	if st.StreamID == hubv1.NodeConfig {
		s.Title = "node configuration"
		s.Auxiliary = true
	}
	if st.ConvergenceReason == hubv1.ReasonNoDesired {
		s.Message = "its node reports it, but the server has no desired state for it"
	}
	if o := st.Observed; o != nil {
		if o.Failure != nil {
			s.Message = o.Failure.Message
		}
		if s.Health == meta.HealthHealthy && o.State != hubv1.StateRunning {
			s.Health, s.Reason = meta.HealthIdle, string(o.State)
		}
		if o.State == hubv1.StateAbsent && o.HoldsMessages() && s.Health == meta.HealthWarning {
			s.Health = meta.HealthIdle // only the messages remain, so let their condition be the reason
		}
		for _, c := range o.Conditions {
			summary.Raise(s, meta.HealthWarning, meta.Condition{Reason: c.Type, Message: c.Message, LastTransitionTime: o.ReportedAt})
		}
	}
	return s, st, nil
}
