//go:build integration && soak

package controller

import (
	"math/rand/v2"
	"slices"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/talosim/kubeapi"
)

// budget is a pod that a PodDisruptionBudget keeps from being evicted.
type budget struct {
	host *host
	node string
	kube *kubeapi.Store
}

// obstruct sometimes gives a settled tenant a reason to halt, so that the next requests meet a halted
// rollout: a budget that cannot be met, or a machine whose upgrades fail.
func (h *history) obstruct(dice *rand.Rand) {
	obstacle, target := dice.IntN(3), dice.Uint32()
	if !h.settled("prod", h.size())() || h.mismatch() != "" {
		return
	}
	machines := h.snapshot("prod").Machines
	m := machines[target%uint32(len(machines))]
	host := h.hardwareOf(m)
	switch {
	case obstacle == 0 && h.budget == nil:
		h.logf("protect a pod on %s with a budget", host.name)
		h.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Drain.TimeoutSeconds = 10 })
		h.budget = &budget{host, cluster.NodeName(m), host.Kubernetes()}
		g := &guarded{env: h.env, machine: m, kube: h.budget.kube}
		g.addPod("db", func(kubeapi.Object) {})
		g.addBudget("guard")
	case obstacle == 1:
		h.logf("upgrades of %s will fail", host.name)
		h.must(host.Inject(talosim.Fault{Kind: talosim.FailUpgrade, Reason: "bad disk"}))
	}
}

// checkBudget fails if the protected pod's machine is being stopped. The protection ends in the
// documented cases: the kubelet has stopped reporting, no other machine remains, or the user has
// deleted the tenant or restored it.
func (h *history) checkBudget() {
	h.Helper()
	b := h.budget
	if b == nil {
		return
	}
	node, registered := b.kube.Get(kubeapi.Nodes, "", b.node)
	lost := !registered || kubeletLost(node)
	if lost || h.deleted || h.restores > 0 || b.host.forced {
		h.dropBudget()
		return
	}
	stage := b.host.State().Stage
	if !slices.Contains([]string{"rebooting", "upgrading", "resetting"}, stage) {
		return
	}
	if len(h.snapshot("prod").Machines) > 1 {
		h.failf("%s is %s, which violates a budget", b.host.name, stage)
	}
	h.dropBudget()
}

func kubeletLost(node kubeapi.Object) bool {
	status, _ := node.Object["status"].(map[string]any)
	conditions, _ := status["conditions"].([]any)
	return slices.ContainsFunc(conditions, func(c any) bool {
		condition, _ := c.(map[string]any)
		return condition["type"] == "Ready" && condition["status"] == "Unknown"
	})
}

func (h *history) dropBudget() {
	h.budget.kube.Delete(kubeapi.PodDisruptionBudgets, "default", "guard")
	h.budget.kube.Delete(kubeapi.Pods, "default", "db")
	h.budget = nil
}

// respondToHalt applies a remedy that one of the tenant's halts names, and reports whether there was any.
func (h *history) respondToHalt(dice *rand.Rand, s *cluster.Snapshot) bool {
	for _, halt := range s.Tenant.Status.Halts {
		protects := h.budget != nil && slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool {
			return h.hardwareOf(m) == h.budget.host && strings.Contains(halt.Message, cluster.Describe(m))
		})
		switch {
		case halt.Response != "":
			continue
		case halt.Reason == cloudv1.HaltUpdateFailed && !strings.Contains(halt.Message, "freehold retry"):
			continue // The machine has the change, and needs a repair.
		case halt.Reason == cloudv1.HaltUpdateFailed:
			h.logf("%s: fix the cause and retry", halt.Reason)
			for _, m := range h.hosts {
				h.must(m.Clear(talosim.FailUpgrade))
			}
			h.retryUpdates()
		case halt.Reason == cloudv1.HaltDrainBlocked && protects && dice.IntN(2) == 0:
			h.logf("%s: delete the budget", halt.Reason)
			h.dropBudget()
		default:
			h.logf("%s: override", halt.Reason)
			if protects && halt.Reason != cloudv1.HaltMachinesUnavailable {
				h.budget = nil // The pod and its budget stay, so only the override ends the halt.
			}
			h.update(func(tx store.Tx) error {
				t, err := cloud.Tenants.Get(tx, "prod")
				if err != nil {
					return err
				}
				if _, err := cloud.OverrideHalt(t, halt.ID, "test"); err != nil {
					return nil //nolint:nilerr // The halt has just ended.
				}
				return cloud.Tenants.Update(tx, t)
			})
		}
		return true
	}
	return false
}
