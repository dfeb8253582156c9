//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// Each way out takes effect well before the default timeout, which is longer than a test's wait.
func TestBlockedDrainIsNoDeadEnd(t *testing.T) {
	for name, escape := range map[string]func(*guarded){
		"no budget": func(g *guarded) { g.deleteBudget("guard") },
		"disabled":  func(g *guarded) { g.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Drain.Disabled = true }) },
		"force":     func(g *guarded) { g.forceDelete(g.machine) },
		"deletion":  func(g *guarded) { g.delete(cloud.Tenants.Kind.Name, "prod") },
		"API down": func(g *guarded) {
			cp := g.snapshot("prod").At("cp-0")
			g.unplug(cp)
			halt := g.untilHalted(cloudv1.HaltAPIUnreachable, cluster.Slot(g.machine))
			g.checkNoBoot(30*time.Second, g.machine)
			g.override(halt)
			g.override(g.untilHalted(cloudv1.HaltMachinesUnavailable, cluster.Slot(cp)))
			g.until("the machine is reset", g.disrupted)
			g.until("the Node is remembered", func() bool { return len(g.snapshot("prod").Removals.StaleNodes) == 1 })
			g.clear(cp)
			g.until("the Node is deleted", func() bool {
				_, exists := g.kube.Get(kubeapi.Nodes, "", cluster.NodeName(g.machine))
				return !exists && len(g.snapshot("prod").Removals.StaleNodes) == 0
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			withGuardedPod(t, 1, 1, "w-0", func(g *guarded) {
				g.scale("prod", "w", 0)
				g.untilWaitingFor("guard")
				escape(g)
				g.until("the machine is removed", g.unbound(g.machine))
			})
		})
	}
}

func TestQuorumIsCheckedAfterDrain(t *testing.T) {
	for name, start := range map[string]func(*guarded){
		"restart": (*guarded).restart,
		"patch":   (*guarded).patchWithReboot,
		"removal": func(g *guarded) { g.delete(cloud.Machines.Kind.Name, g.machine.Name) },
	} {
		t.Run(name, func(t *testing.T) {
			withGuardedPod(t, 3, 0, "cp-0", func(g *guarded) {
				start(g)
				g.untilWaitingFor("guard")
				peer := g.snapshot("prod").At("cp-2")
				g.inject(peer, talosim.Fault{Kind: talosim.NetworkRefuse})
				g.deleteBudget("guard")
				g.until("the operation waits for the peer", func() bool {
					s := g.snapshot("prod")
					message := cluster.Condition(s.Tenant.Status.Conditions, cloudv1.ConditionApplied).Message
					if r := g.stored().Spec.Restart; r != nil {
						message = r.Message
					}
					return strings.Contains(message, "quorum") && !g.stored().Status.Drain.In(cloudv1.DrainEvicting)
				})
				if g.disrupted() {
					g.Fatal("the machine was disrupted although etcd could not spare it")
				}
				g.clear(peer)
				g.until("the operation proceeds", g.disrupted)
			})
		})
	}
}
