package rollout

import (
	"cmp"
	"fmt"
	"slices"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub/lease"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

const (
	reasonReplicasUnavailable = "ReplicasUnavailable"
	reasonUnmanagedCopy       = "UnmanagedCopy"
)

// replicaStatus returns where the replicas are, or nil if the rollout has none.
func (d *decision) replicaStatus() *hubv1.RolloutReplicas {
	if !d.replicated() {
		return nil
	}
	s := &hubv1.RolloutReplicas{Desired: *d.Spec.Replicas, Placements: slices.Clone(d.placement.finished)}
	if old := d.Status.Replicas; old != nil {
		s.CompletedRevision = old.CompletedRevision
	}
	for _, m := range d.members {
		if m.step.Replica.Active() {
			state, message := d.describeReplica(m)
			s.Placements = append(s.Placements, hubv1.ReplicaPlacement{Node: m.Name, State: state, Message: cmp.Or(m.move, message)})
		}
	}
	for _, p := range s.Placements {
		if p.State == hubv1.PlacementCompleted {
			s.CompletedRevision = d.wanted().Revision
		}
		if p.State == hubv1.PlacementCompleted || p.State == hubv1.PlacementRunning {
			s.Running++
		}
	}
	limit := len(s.Placements) + hubv1.MaxReplicas
	for _, m := range d.placement.former {
		if p := d.describeFormer(m); p.Message != "" && len(s.Placements) < limit {
			s.Placements = append(s.Placements, p)
		}
	}
	return s
}

func (d *decision) describeReplica(m *member) (hubv1.PlacementState, string) {
	wait := m.Stream.Status.Observed.LeaseWait()
	switch {
	case d.done(m):
		return hubv1.PlacementCompleted, ""
	case m.step.State == hubv1.StateRunning:
		return hubv1.PlacementStarting, ""
	case !m.desiresRun():
		return hubv1.PlacementStopped, "the stream is stopped; to start it: freehold rollout retry " + d.Name
	case d.silentFor(m, unreachableAfter):
		d.after = reconcile.Sooner(d.after, placementRecheck) // renewals do not trigger a reconcile
		return hubv1.PlacementUnreachable, "the node does not renew its lease"
	case wait != "":
		return hubv1.PlacementStarting, m.problem("", wait).Message
	case m.online() && m.working():
		return hubv1.PlacementRunning, ""
	case m.failure() != nil:
		return hubv1.PlacementFailed, m.failure().Message
	}
	return hubv1.PlacementStarting, ""
}

// describeFormer returns a placement without a message if there is nothing to report.
func (d *decision) describeFormer(m *member) hubv1.ReplicaPlacement {
	r := m.step.Replica
	p := hubv1.ReplicaPlacement{Node: m.Name, State: hubv1.PlacementStopping, Backlog: r.Backlog}
	switch {
	case m.step.Places:
	case r.Unfenced && !m.online():
		p.Message = "it is offline and may still run the stream without a lease; bring it back, or delete it with --force"
	case r.Unfenced || (!m.stopped() && !d.reached(d.askedAt(m).Add(lease.Expiry))):
		p.Message = "waiting for the stream to stop"
	case r.MayReturn && m.Spec.Drain:
		p.Message = "the replica returns here unless it starts on another node"
	case !r.Backlog.Empty():
		p.State = hubv1.PlacementStopped
		p.Message = fmt.Sprintf("%d buffered messages and %d dead letters remain on its disk; %s",
			r.Backlog.Buffer.Messages, r.Backlog.DeadLetters.Messages, d.backlogRemedy(m))
	}
	return p
}

// describeStray returns the reason and message for a copy of the stream that no rollout manages.
func describeStray(m *member) (reason, message string) {
	switch {
	case m.desiresRun():
		return reasonUnmanagedCopy, fmt.Sprintf("node %s is not selected, but runs the stream; make the selector match it, or run: freehold stop stream %s",
			m.Name, m.Stream.Name)
	case !m.online():
		return reasonUnmanagedCopy, fmt.Sprintf("node %s is offline and may still run the stream; bring it back, or delete it with --force", m.Name)
	}
	return meta.ReasonReconciling, "waiting for the stream to stop on node " + m.Name
}

// backlogRemedy returns the next step toward delivering what a former replica has left.
func (d *decision) backlogRemedy(m *member) string {
	step := "raise spec.replicas"
	switch {
	case !m.online():
		return "to deliver them, first bring the node back; if its disk is lost, delete it with --force"
	case !m.buffered():
		return "replay or purge them"
	case m.Deleting():
		return fmt.Sprintf("the node is being deleted; to discard them: freehold purge buffer %s", m.Stream.Name)
	case !d.selects(m.Node):
		step = "make the selector match it"
	case len(d.members) > 0:
		step = "move a replica back: freehold drain node " + d.members[0].Name
	}
	if m.cordoned() {
		step = "uncordon the node and " + step
	}
	return fmt.Sprintf("to deliver them, %s; to discard them: freehold purge buffer %s", step, m.Stream.Name)
}

// backlogLeft describes the first former replica that has stopped with messages on its disk, or returns "".
func (d *decision) backlogLeft() string {
	if d.status.Replicas == nil {
		return ""
	}
	for _, p := range d.status.Replicas.Placements {
		if p.State == hubv1.PlacementStopped && !p.Backlog.Empty() {
			return fmt.Sprintf("node %s: %s", p.Node, p.Message)
		}
	}
	return ""
}

// summarizeReplicas returns the reason and message of the Ready condition, or "" if they depend on the
// progress of the waves.
func (d *decision) summarizeReplicas(n [numStates]int) (reason, message string) {
	s := d.status.Replicas
	if s == nil || n[failed] > 0 {
		return "", ""
	}
	count := fmt.Sprintf("%d of %d replicas running", s.Running, s.Desired)
	if len(d.placement.strays) > 0 {
		reason, message = describeStray(d.placement.strays[0])
		return reason, count + "; " + message
	}
	for _, p := range s.Placements {
		onlyBacklog := p.State == hubv1.PlacementStopped && !p.Backlog.Empty()
		if p.Message == "" || onlyBacklog {
			continue
		}
		reason = meta.ReasonReconciling
		if s.Running < s.Desired {
			reason = reasonReplicasUnavailable
		}
		return reason, fmt.Sprintf("%s; node %s: %s", count, p.Node, p.Message)
	}
	missing := len(d.members)+len(d.placement.finished) < s.Desired
	switch {
	case n[updating]+n[soaking]+len(d.lost) > 0:
		return "", ""
	case s.Running != s.Desired && d.unverified != "":
		return reasonReplicasUnavailable, fmt.Sprintf("%s; the server has just started; waiting for node %s to report", count, d.unverified)
	case missing:
		return reasonReplicasUnavailable, fmt.Sprintf("%s; waiting for a node: %s", count, d.placement.rejected)
	case s.Running != s.Desired:
		return reasonReplicasUnavailable, count + "; waiting for the nodes to report"
	case d.status.Phase != hubv1.RolloutCompleted && len(d.members) > 0:
		return "", ""
	}
	for _, p := range s.Placements {
		if p.Backlog.Buffer.Messages > 0 {
			return hubv1.ConditionBacklogLeft, fmt.Sprintf("%s; node %s: %s", count, p.Node, p.Message)
		}
	}
	message = count
	if n[passed] > 0 {
		message += fmt.Sprintf(": %s on %s", d.status.Current.ConfigVersion, d.names(passed))
	}
	if left := d.backlogLeft(); left != "" {
		message += "; " + left
	}
	return reasonCompleted, message
}
