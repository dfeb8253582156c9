package fleet

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxListed limits the lists in a status.
const maxListed = 20

const stagedHint = "is staged; set it again with --restart"

// Reasons of the Ready condition, in addition to the standard ones.
const (
	reasonDelivered         = "Delivered"
	reasonNoNodes           = "NoNodes"
	reasonNodesPending      = "NodesPending"
	reasonDiverged          = "Diverged"
	reasonUnconfirmedLabels = "UnconfirmedLabels"
	reasonUnverified        = "Unverified"
	reasonRestarting        = "Restarting"
	reasonRestartHalted     = "RestartHalted"
)

// Describe returns the state of each value whose selector matches a node.
func (v *Values) Describe(r store.Reader, n *hub.Node) ([]hubv1.ValueOnNode, error) {
	s, err := v.load(r, n)
	if err != nil {
		return nil, err
	}
	return s.describe(), nil
}

// describe returns one item for each item of s.selection.
func (s *nodeState) describe() []hubv1.ValueOnNode {
	p := s.plan()
	var out []hubv1.ValueOnNode
	for _, m := range s.selection {
		state, message := s.stateOf(m, p)
		out = append(out, hubv1.ValueOnNode{Node: s.node.Name, Kind: m.Kind, Object: m.Object, Name: m.Name, State: state, Message: message})
	}
	return out
}

func (s *nodeState) stateOf(m match, p plan) (hubv1.ValueState, string) {
	held := s.held(m.ValueKey)
	switch {
	case m.withheld:
		return hubv1.ValueWithheld, fmt.Sprintf(
			`the match depends on a label that the agent chose; confirm it with "freehold label node %s KEY=VALUE"`, s.node.Name)
	case m.shadowedBy != nil && compareRank(m.entry, m.shadowedBy) == 0:
		return hubv1.ValueConflict, m.shadowedBy.Object + " also selects the node, and applies because it is older; change a priority or a selector"
	case m.shadowedBy != nil:
		return hubv1.ValueShadowed, m.shadowedBy.Object + " takes precedence"
	case slices.Contains(p.diverged, held.ValueInfo):
		return hubv1.ValueDiverged, "the node keeps a version that the database lacks; see the difference " + differences.Name(reference(s.node.Name))
	case s.awaitsVerification(m):
		return hubv1.ValueUnverified, valueUnverified + seeDifferences
	case s.awaitsWave(m):
		return hubv1.ValueWaiting, describeWait(m.entry, held.ValueInfo)
	case held.Version != m.Version:
		return hubv1.ValuePending, fmt.Sprintf("the node is %s, and has not stored this version", s.node.Status.Presence)
	case held.Overridden:
		return hubv1.ValueOverridden, "the node has a value of its own"
	}
	return hubv1.ValueCurrent, ""
}

// describeWait says which version a node has instead of e, and until when.
func describeWait(e *entry, held agentv1.ValueInfo) string {
	has := "has no value"
	if held.Version != "" {
		has = fmt.Sprintf("keeps the version of %s from %s", held.Object, held.SetAt.Format(time.RFC3339))
	}
	if e.gates == nil {
		return "the node " + has + ", because the new one " + stagedHint
	}
	return "the node " + has + " until the restarts reach it or have passed"
}

// statusOf returns the status of v, given its state on each node that it matches.
func statusOf(v *storedValue, nodes []hubv1.ValueOnNode, now time.Time) hubv1.FleetValueStatus {
	byState := map[hubv1.ValueState][]hubv1.ValueOnNode{}
	for _, n := range nodes {
		byState[n.State] = append(byState[n.State], n)
	}
	count := func(state hubv1.ValueState) int { return len(byState[state]) }
	current := count(hubv1.ValueCurrent) + count(hubv1.ValueOverridden)

	status := v.Status
	status.ObservedGeneration = v.Generation
	status.Nodes = hubv1.ValueNodes{
		Selected:   current + count(hubv1.ValuePending) + count(hubv1.ValueWaiting) + count(hubv1.ValueDiverged) + count(hubv1.ValueUnverified),
		Current:    current,
		Waiting:    count(hubv1.ValueWaiting),
		Overridden: count(hubv1.ValueOverridden),
		Shadowed:   count(hubv1.ValueShadowed) + count(hubv1.ValueConflict),
		Withheld:   count(hubv1.ValueWithheld),
	}
	mostUrgentFirst := slices.Concat(
		byState[hubv1.ValueDiverged], byState[hubv1.ValueUnverified], byState[hubv1.ValueConflict], byState[hubv1.ValuePending],
		byState[hubv1.ValueWaiting], byState[hubv1.ValueWithheld], byState[hubv1.ValueOverridden], byState[hubv1.ValueShadowed])
	status.Exceptions = mostUrgentFirst[:min(len(mostUrgentFirst), maxListed)]
	status.Conditions = slices.Clone(status.Conditions)
	meta.SetCondition(&status.Conditions, readyCondition(&status), now)
	return status
}

func readyCondition(status *hubv1.FleetValueStatus) meta.Condition {
	c := deliveryCondition(status)
	restart := cmp.Or(status.LastRestart, &hubv1.ValueRestarts{})
	switch {
	case status.Unverified && c.Reason != reasonDiverged:
		c.Status, c.Reason, c.Message = meta.ConditionFalse, reasonUnverified, valueUnverified+seeDifferences
	case restart.Phase == hubv1.RestartHalted:
		c.Status, c.Reason, c.Message = meta.ConditionFalse, reasonRestartHalted, restart.Message
	case restart.Phase == hubv1.RestartProgressing && (c.Status == meta.ConditionTrue || status.Nodes.Waiting > 0):
		c.Status, c.Reason, c.Message = meta.ConditionFalse, reasonRestarting, restart.Message
	}
	return c
}

func deliveryCondition(status *hubv1.FleetValueStatus) meta.Condition {
	c := meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionTrue}
	c.Message = fmt.Sprintf("%d of %d selected nodes have the current value", status.Nodes.Current, status.Nodes.Selected)
	if len(status.Exceptions) > 0 {
		worst := status.Exceptions[0]
		c.Message += fmt.Sprintf("; node %s: %s", worst.Node, worst.Message)
		switch worst.State {
		case hubv1.ValueDiverged:
			c.Status, c.Reason = meta.ConditionFalse, reasonDiverged
		case hubv1.ValueConflict:
			c.Status, c.Reason = meta.ConditionFalse, hubv1.ConditionConflict
		case hubv1.ValuePending, hubv1.ValueWaiting:
			c.Status, c.Reason = meta.ConditionFalse, reasonNodesPending
		case hubv1.ValueWithheld:
			c.Reason = reasonUnconfirmedLabels
		}
	}
	if status.Nodes.Selected == 0 {
		c.Reason = cmp.Or(c.Reason, reasonNoNodes)
	}
	c.Reason = cmp.Or(c.Reason, reasonDelivered)
	return c
}
