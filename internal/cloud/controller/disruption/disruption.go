// Package disruption decides whether a machine may be taken out of service.
//
// Inputs: a snapshot, or the health that each etcd member reports about itself.
//
// Output: a blocker, which is a message that explains why an operation must wait, or "" if it may
// start. The package writes only the record of moves; see [SetMoves].
package disruption

import (
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// Operation is an action that takes a running machine out of service. Its value is for messages.
type Operation string

// The operations.
const (
	Restart Operation = "is restarting"
	Update  Operation = "is being updated"
	Remove  Operation = "is being removed"
)

// inProgress returns the unfinished operation on m, if any. A failed update does not count until
// it is retried.
func inProgress(s *cluster.Snapshot, m *cloud.Machine) Operation {
	removal := s.Removals.Of(cluster.Slot(m))
	step := s.Rollout.StepOf(m.Name)
	switch {
	case s.Departed(m):
	case removal != nil && removal.HoldsLock:
		return Remove
	case m.Spec.Restart.InProgress():
		return Restart
	case step.Active() && s.InRollout(m): // Only the rollout can finish a step.
		return Update
	}
	return ""
}

func describe(m *cloud.Machine, state string) string {
	return fmt.Sprintf("control-plane machine %s at %s %s", cloud.DisplayName(m), m.Spec.ManagementAddress, state)
}

// Blocker returns why op must not start on m. At most one control-plane machine of a tenant is
// disrupted at a time; a worker waits only for operations on itself. Blocker acts as a lock,
// provided that it is called in the transaction that records the start of op.
func Blocker(s *cluster.Snapshot, m *cloud.Machine, op Operation) string {
	if s.Paused() {
		return cluster.ErrPaused.Error()
	}
	if s.Restore != nil && op == Update {
		return "etcd is being restored"
	}
	for _, other := range s.Machines {
		switch current := inProgress(s, other); {
		case current == "":
		case other.Name == m.Name:
			// A removal never waits for another operation on the same machine, and neither does the
			// update of a worker.
			if current != op && op != Remove && (cluster.IsControlPlane(m) || op == Restart) {
				return "the machine " + string(current)
			}
		case cluster.IsControlPlane(other) && cluster.IsControlPlane(m):
			return describe(other, string(current))
		}
	}
	if blocker := awaitedMove(s, m, op); blocker != "" {
		return blocker
	}
	// With two control-plane machines, a new update waits for a scale-down to one. Only one that
	// reboots waits for a scale-up, which the rollout checks, because the third machine may never arrive.
	// An update in progress continues, because it holds the lock that the scale-down needs.
	if op == Update && m.Status.Ready && inProgress(s, m) == "" && s.Desired(cloudv1.RoleControlPlane) < 2 {
		return ScalingPair(s, m)
	}
	return ""
}

// ScalingPair returns a blocker if m is a control-plane machine, and the control plane has two
// machines but is scaling to another size.
func ScalingPair(s *cluster.Snapshot, m *cloud.Machine) string {
	desired := s.Desired(cloudv1.RoleControlPlane)
	if !cluster.IsControlPlane(m) || desired == 2 || len(slices.DeleteFunc(s.ControlPlane(), s.Departed)) != 2 {
		return ""
	}
	return fmt.Sprintf("the control plane is scaling from 2 machines to %d, and etcd would lose quorum; "+
		"to accept that outage instead of waiting, scale the control plane to 2", desired)
}

// ScaleUpBlocker returns why an apply of these slots must not start. etcd must not gain a member
// while another is down. Removals do not block the apply, because it completes them.
func ScaleUpBlocker(s *cluster.Snapshot, slots []string) string {
	grows := slices.ContainsFunc(slots, func(slot string) bool {
		g := s.Group(cluster.SlotGroup(slot))
		return g != nil && cloud.GroupRole(g) == cloudv1.RoleControlPlane && !s.Apply.HasSlot(slot)
	})
	if !s.Bootstrap.Done || cloud.DiscardsEtcd(s.Restore) || !grows {
		return ""
	}
	for _, m := range s.ControlPlane() {
		if op := inProgress(s, m); op == Restart || op == Update {
			return describe(m, string(op))
		}
	}
	if moves := memberMoves(s); len(moves) > 0 {
		return describeMove(moves[0])
	}
	return ""
}

// RestartBlocker extends Blocker: a ready control-plane machine does not restart while etcd is about
// to gain or lose members that [Etcd.QuorumBlocker] cannot observe yet.
func RestartBlocker(s *cluster.Snapshot, m *cloud.Machine) string {
	if blocker := Blocker(s, m, Restart); blocker != "" || !cluster.IsControlPlane(m) || !m.Status.Ready {
		return blocker
	}
	for _, g := range s.Groups {
		if s.Apply.Run != nil && cloud.GroupRole(g) == cloudv1.RoleControlPlane && len(s.UntrackedSlots(cluster.GroupName(g))) > 0 {
			return "a control-plane machine is being created and must not join etcd while a member is down"
		}
	}
	return ScalingPair(s, m)
}

// MoveBlocker returns why the control-plane machine with the given management address must not be
// taken down by something other than the tenant's controllers, such as a move to another host. The
// machine need not be bound yet. The only member of a control plane waits just for its own operations.
func MoveBlocker(s *cluster.Snapshot, address string) string {
	if s.Tenant.Deleting() {
		return ""
	}
	if s.Restore != nil {
		return "etcd is being restored"
	}
	for _, m := range s.ControlPlane() {
		if op := inProgress(s, m); op != "" {
			return describe(m, string(op))
		}
		a, _ := cloudv1.ParseMachineAddress(m.Spec.ManagementAddress) // an invalid address matches nothing
		if a.Host != address && !s.Departed(m) && (!m.Status.Connected || !m.Status.Ready) {
			return describe(m, "is not healthy")
		}
	}
	return ""
}
