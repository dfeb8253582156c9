//go:build integration && soak

//soak:part tenant-scenarios

package controller

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/talosim"
)

func TestTwoControlPlanesAreUpgraded(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.activeProd(2, 0, 0)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = "1.12.7" })
		r.until("both are upgraded", r.runs("prod", "1.12.7", "1.35.0", 2))
	})
}

func TestOnlyControlPlaneDiesBeforeBootstrap(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenant("prod", 1, 0)
		var m *cloud.Machine
		r.until("the machine is installing", func() bool {
			m = r.snapshot("prod").At("cp-0")
			return m != nil && cluster.Installing(m)
		})
		r.simulated(m).PowerOff()
		m.Annotations[cloudv1.AnnotationForceDelete] = "true"
		if s := r.snapshot("prod"); cloud.CheckMachineDeletion(m, s.Tenant, s.Machines) != nil {
			r.Fatal("the machine cannot be deleted with force")
		}
		r.forceDelete(m)
		r.until("the spare takes over", func() bool { return r.unbound(m)() && r.settled("prod", 1)() })
	})
}

// A member can join before the server has observed the bootstrap, so the machine must not simply be wiped.
func TestScaleDownWaitsForBootstrap(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(3)
		for _, m := range r.sim.Machines() {
			m.Inject(talosim.Fault{Kind: talosim.UnknownImage})
		}
		r.createTenant("prod", 3, 0)
		r.untilReported("prod", cloudv1.ConditionJoining, "etcd has not started")
		r.scale("prod", "cp", 1)
		r.until("the removals wait", func() bool {
			applied := cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionApplied)
			return strings.Contains(applied.Message, "etcd is being bootstrapped")
		})
		for _, m := range r.sim.Machines() {
			m.Clear(talosim.UnknownImage)
		}
		r.until("one member remains", r.settled("prod", 1))
	})
}

// The fake applier fails the test if a run waits until its deadline.
func TestRunIsRepeatedWhenItsMachineMoves(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenant("prod", 1, 0)
		r.until("the run starts", func() bool { return r.snapshot("prod").Apply.Run != nil })
		r.rotateLeases(r.sim.Machines()...)
		r.until("prod is active", r.settled("prod", 1))
	})
}

func TestStoppedRolloutDoesNotHideLostQuorum(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(1, 0, 0)
		if err := r.simulated(s.Machines[0]).Inject(talosim.Fault{Kind: talosim.CorruptEtcd}); err != nil {
			r.Fatal(err)
		}
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = "1.12.7" })
		r.untilReported("prod", cloudv1.ConditionUpdating, "stopped at")
		r.untilReported("prod", cloudv1.ConditionEtcdUnhealthy, "no quorum")
	})
}
