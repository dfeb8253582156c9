//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

func TestDeadControlPlaneBlocksNothing(t *testing.T) {
	inVirtualTime(t, 0, deadControlPlaneBlocksNothing)
}

func deadControlPlaneBlocksNothing(r *env) {
	s := r.activeProd(3, 0, 1)
	dead := s.At("cp-1")
	r.unplug(dead)
	r.delete(cloud.Machines.Kind.Name, dead.Name)
	r.until("the remedy is named", r.notApplied("prod", "RemovalBlocked", dead.Name+" --force"))
	r.patch("prod", "7")
	r.until("the others are updated", func() bool { return r.has(s.At("cp-0"), "7") && r.has(s.At("cp-2"), "7") })
	r.scale("prod", "cp", 2)
	r.until("another one is removed", func() bool { return len(r.snapshot("prod").Machines) == 3 })
	if !r.nodeExists(dead) {
		r.Fatal("the Node is gone before the machine")
	}
	r.forceDelete(dead)
	r.until("it is forgotten", r.settled("prod", 2))
	if r.nodeExists(dead) {
		r.Error("its Node still exists")
	}
}

func TestForceUnblocksDeletion(t *testing.T) {
	for kind, name := range map[string]string{cloud.Tenants.Kind.Name: "prod", cloud.NodeGroups.Kind.Name: "prod/cp"} {
		t.Run(kind, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				s := r.activeProd(3, 0, 0)
				alive, dead := s.Machines[0], s.Machines[1:]
				for _, m := range dead {
					r.unplug(m)
				}
				r.delete(kind, name)
				r.until("the reachable machine is reset", func() bool { return r.simulated(alive).Config() == nil })
				for _, m := range dead {
					r.until("the remedy is named", func() bool {
						applied := cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionApplied)
						return strings.Contains(applied.Message, m.Name+" --force")
					})
					r.forceDelete(m)
					r.until("the machine is forgotten", r.unbound(m))
				}
				r.until("the deletion completes", func() bool {
					s := r.snapshot("prod")
					return s == nil || s.Group("cp") == nil
				})
			})
		})
	}
}

func TestFinalizerRemovedByHand(t *testing.T) { inVirtualTime(t, 0, finalizerRemovedByHand) }

func finalizerRemovedByHand(r *env) {
	s := r.activeProd(1, 2, 2)
	scheduled, unscheduled := s.At("w-0"), s.At("w-1")
	r.unplug(scheduled)
	r.delete(cloud.Machines.Kind.Name, scheduled.Name)
	r.until("the removal waits", r.notApplied("prod", "RemovalBlocked", scheduled.Name))
	for _, m := range []*cloud.Machine{scheduled, unscheduled} {
		r.editAndDelete(m, func(m *cloud.Machine) { m.Finalizers = nil })
	}
	r.until("both are replaced", func() bool { return r.settled("prod", 3)() && r.unbound(unscheduled)() })
}
