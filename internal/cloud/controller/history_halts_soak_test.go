//go:build integration && soak

package controller

import (
	"math/rand/v2"
	"slices"
	"strings"
	"time"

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

// obstruct sometimes gives a settled tenant a reason to halt: a budget that cannot be met, or a machine
// whose upgrades fail. In half of those cases it starts an upgrade, so that the next request meets the halt.
func (h *history) obstruct(dice *rand.Rand) {
	obstacle, target, upgrade := dice.IntN(4), dice.Uint32(), dice.IntN(2) == 0
	if !h.isSettled() {
		return
	}
	machines := h.snapshot("prod").Machines
	m := machines[target%uint32(len(machines))]
	switch {
	case obstacle == 0 && h.budget == nil:
		h.addBudget(m)
	case obstacle == 1:
		h.note("obstacle: failing upgrade")
		h.logf("upgrades of %s will fail", m.Name)
		h.must(h.hardwareOf(m).Inject(talosim.Fault{Kind: talosim.FailUpgrade, Reason: "bad disk"}))
	default:
		return
	}
	if upgrade {
		h.upgradeTalos()
		h.await(90*time.Second, func() bool { return h.isHalted() || h.isSettled() })
	}
}

func (h *history) isHalted() bool { return len(h.server.tenant("prod").Status.Halts) > 0 }

func (h *history) addBudget(m *cloud.Machine) {
	host := h.hardwareOf(m)
	h.note("obstacle: disruption budget")
	h.logf("protect a pod on %s with a budget", host.name)
	h.budget = &budget{host, cluster.NodeName(m), host.Kubernetes()}
	g := &guarded{env: h.env, machine: m, kube: h.budget.kube}
	g.addPod("db", func(kubeapi.Object) {})
	g.addBudget("guard")
}

// isStopping reports whether a machine is carrying out a request to reboot, upgrade or reset.
func isStopping(s talosim.State) bool {
	return s.Stage == "rebooting" || s.Stage == "upgrading" || s.Stage == "resetting"
}

// checkBudget fails if the protected pod's machine is being stopped. The protection ends in the
// documented cases: the machine has lost its disk, no other machine remains, or the user has deleted
// the tenant or restored its etcd.
func (h *history) checkBudget() {
	h.Helper()
	b := h.budget
	if b == nil {
		return
	}
	if b.host.Config() == nil || h.deleted || h.restores > 0 || b.host.forced {
		h.dropBudget()
		return
	}
	state := b.host.State()
	if !isStopping(state) {
		return
	}
	if slices.ContainsFunc(h.hosts, func(m *host) bool { return m != b.host && m.last.Ready && m.last.Role != "" }) {
		h.failf("%s is %s, which violates a budget", b.host.name, state.Stage)
	}
	h.dropBudget()
}

// checkLimit fails if m, which was healthy, has just been stopped although another machine has yet to
// recover from its own stop. Shortly after a fault, the server may not know which ones are healthy.
func (h *history) checkLimit(m *host, before talosim.State) {
	h.Helper()
	const brief = time.Minute
	switch now := m.last; {
	case isStopping(now) && !isStopping(before):
		wasHealthy := before.Ready && time.Since(m.readySince) >= 5*time.Second
		if !wasHealthy || h.deleted || h.restores > 0 || time.Since(h.disturbedAt) < brief {
			return
		}
		for _, other := range h.hosts {
			if time.Since(other.stoppedAt) < brief {
				h.failf("%s is %s while %s is down, which exceeds maxUnavailable", m.name, now.Stage, other.name)
			}
		}
		h.note("stop of a healthy machine")
		m.stoppedAt = time.Now()
	case isStopping(now):
	case now.Stage == "maintenance" || (now.Stage == "running" && now.Ready):
		m.stoppedAt = time.Time{}
		if !before.Ready || before.Stage != now.Stage {
			m.readySince = time.Now()
		}
	}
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
		case halt.Override == "":
			continue
		case halt.Reason == cloudv1.HaltVersionAhead && dice.IntN(3) > 0:
			h.note("halt: ", halt.Reason, ", edit the spec")
			_, h.kubernetes, _ = strings.Cut(halt.Message, "set kubernetesVersion to ")
			h.logf("%s: set the version to %s", halt.Reason, h.kubernetes)
			h.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = h.kubernetes })
		case halt.Reason == cloudv1.HaltUpdateFailed:
			h.note("halt: ", halt.Reason, ", retry")
			h.logf("%s: fix the cause and retry", halt.Reason)
			for _, m := range h.hosts {
				h.must(m.Clear(talosim.FailUpgrade))
			}
			h.retryUpdates()
		case halt.Reason == cloudv1.HaltDrainBlocked && protects && dice.IntN(2) == 0:
			h.note("halt: ", halt.Reason, ", delete the budget")
			h.logf("%s: delete the budget", halt.Reason)
			h.dropBudget()
		default:
			h.note("halt: ", halt.Reason, ", override")
			h.logf("%s: override", halt.Reason)
			if halt.Reason == cloudv1.HaltVersionAhead {
				for _, m := range h.hosts {
					m.kubernetesFloor = ""
				}
			}
			if protects && (halt.Reason == cloudv1.HaltDrainBlocked || halt.Reason == cloudv1.HaltAPIUnreachable) {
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
