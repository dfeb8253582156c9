//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/talosim"
)

// Whatever happens to the first machine, the rollout goes no further while its API server is down.
func TestUpgradeWaitsForEachAPIServer(t *testing.T) {
	withGuardedPod(t, 3, 0, "cp-0", func(g *guarded) {
		machines := g.snapshot("prod").ControlPlane()
		first := g.simulated(g.machine)
		setPatch := func(patch string) {
			g.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ConfigPatches = []cloudv1.InlinePatch{{Name: "repair", Patch: patch}} })
		}
		checkHalted := func(when string) {
			g.Helper()
			<-time.After(time.Minute)
			serving := cluster.Filter(machines, func(m *cloud.Machine) bool { return g.access.ProbeAPIServer(g.Context(), m, time.Second).Ready })
			upgraded := cluster.Filter(g.snapshot("prod").Machines, func(m *cloud.Machine) bool { return m.Status.KubernetesVersion != "1.35.0" })
			if len(serving) != 2 || len(upgraded) != 0 {
				g.Fatalf("%s: %d API servers are ready and %d kubelets are upgraded, want 2 and 0", when, len(serving), len(upgraded))
			}
		}
		for _, m := range machines {
			g.simulated(m).Inject(talosim.Fault{Kind: talosim.HangAPIServer})
		}

		g.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.1" })
		g.untilReported("prod", cloudv1.ConditionUpdating, "API server: cannot reach")
		checkHalted("during the step")

		setPatch(`machine: {sysctls: {vm.swappiness: "7"}}`)
		g.until("the machine has the patch", func() bool { return hasSysctl(first) })
		checkHalted("after a patch that did not help")

		setPatch("machine: {env: {A: b}}")
		g.untilWaitingFor("guard")
		g.unplug(g.machine)
		g.untilReported("prod", cloudv1.ConditionUpdating, "stopped at")
		first.Clear(talosim.NetworkRefuse)
		checkHalted("after an interrupted drain")

		g.deleteBudget("guard")
		g.until("the retry reboots the machine", g.disrupted)
		checkHalted("after a retry")

		for _, m := range machines {
			g.clear(m)
		}
		g.timeout *= 2 // Two more machines reboot.
		g.until("the upgrade is done", g.runs("prod", "1.12.6", "1.35.1", 3))
	})
}
