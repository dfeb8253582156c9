package controller

import (
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/cloud"
)

// operation is what the plane does to a running machine that takes it away from its cluster for a while, or for good.
type operation string

const (
	restarting operation = "restarts"
	changing   operation = "is being changed"
	removing   operation = "is being removed"
)

// underway is the operation that has begun on a machine and is not over; "" without one. Each is on record before the
// machine is told. A change that has failed is none: it begins again when it is tried again.
func (w *world) underway(m *cloud.Machine) operation {
	removal, step := w.record.RemovalOf(slotOf(m)), w.record.StepOf(m.Name)
	switch {
	case removal != nil && removal.Begun:
		return removing
	case m.Spec.Restart.Begun():
		return restarting
	case step != nil && step.Error == "" && w.inRoll(m): // Only the roll can finish a step.
		return changing
	}
	return ""
}

// turn is the one rule for who may be taken away: of a tenant's control plane one machine at a time, whatever for. It
// answers what the operation on m has to wait for, "" if it may begin. Whoever begins asks in the transaction that
// records the beginning. Workers wait for nothing but what is being done to themselves.
func (w *world) turn(m *cloud.Machine, asks operation) string {
	for _, o := range w.machines {
		is := w.underway(o)
		switch {
		case is == "":
		case o.Name == m.Name:
			if is != asks && asks != removing && (isControlPlane(m) || asks == restarting) {
				return "it " + string(is)
			}
		case isControlPlane(o) && isControlPlane(m):
			return fmt.Sprintf("control-plane machine %s at %s %s", o.Name, o.Spec.ManagementAddress, is)
		}
	}
	return ""
}

// adds tells whether an apply that leads to these slots adds to the control plane.
func (w *world) adds(slots []string) bool {
	return slices.ContainsFunc(slots, func(slot string) bool {
		g := w.group(groupOf(slot))
		return g != nil && cloud.GroupRole(g) == cloud.RoleControlPlane && !w.record.HasSlot(slot)
	})
}

// mayAdd answers what an apply that adds control-plane machines has to wait for: with one of the others down, etcd would
// take in new members on a smaller majority. Those that are being removed are no reason, they go with the apply.
func (w *world) mayAdd(slots []string) string {
	if !w.record.Bootstrapped || !w.adds(slots) {
		return ""
	}
	for _, o := range w.machines {
		if is := w.underway(o); isControlPlane(o) && (is == restarting || is == changing) {
			return fmt.Sprintf("control-plane machine %s at %s %s", o.Name, o.Spec.ManagementAddress, is)
		}
	}
	return ""
}

// mayRestart answers what a restart has to wait for. Beside the turn, that is for the other control-plane machines to do
// their part: only one that is not ready itself is missed by nobody.
func (w *world) mayRestart(m *cloud.Machine) string {
	if why := w.turn(m, restarting); why != "" || !isControlPlane(m) || !m.Status.Ready {
		return why
	}
	if w.record.Run != nil && w.makesControlPlane() {
		return "a control-plane machine is being made, and etcd would take it in with another one down"
	}
	there, declared := 0, 0
	for _, o := range w.machines {
		if !isControlPlane(o) {
			continue
		}
		there++
		if o.Name != m.Name && (!o.Status.Ready || o.Status.Stage == cloud.StageUpdating || !w.stays(o)) {
			return fmt.Sprintf("control-plane machine %s at %s is not ready, and etcd would lose another member", o.Name, o.Spec.ManagementAddress)
		}
	}
	for _, g := range w.groups {
		if cloud.Role(g.Labels[cloud.LabelRole]) == cloud.RoleControlPlane && !g.Deleting() {
			declared += g.Spec.Count
		}
	}
	if there == 2 && declared != 2 {
		// On the way between one and three, both are needed.
		return fmt.Sprintf("the control plane has 2 machines of %d that are declared, and etcd would lose its quorum", declared)
	}
	return ""
}

// makesControlPlane: a run is making a control-plane machine that nobody knows yet.
func (w *world) makesControlPlane() bool {
	return slices.ContainsFunc(w.groups, func(g *cloud.NodeGroup) bool {
		_, name := cloud.SplitName(g.Name)
		return cloud.GroupRole(g) == cloud.RoleControlPlane && len(w.lost(name)) > 0
	})
}
