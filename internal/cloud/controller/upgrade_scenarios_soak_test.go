//go:build integration && soak

//soak:part tenant-scenarios

package controller

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestRetriedUpgradeTakesNewSnapshot(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		m := r.activeProd(1, 0, 0).Machines[0]
		r.simulated(m).Inject(talosim.Fault{Kind: talosim.RefuseConfig, Reason: "no room"})
		r.setKubernetesVersion("1.35.1")
		r.untilReported("prod", cloudv1.ConditionUpdating, "no room")
		r.setKubernetesVersion("1.35.0")
		r.until("the upgrade is reverted", r.runs("prod", "1.12.6", "1.35.0", 1))

		r.clear(m)
		r.setKubernetesVersion("1.35.1")
		r.until("the upgrade is done", r.runs("prod", "1.12.6", "1.35.1", 1))
		if got, want := r.readySnapshots(), "upgrade at 1.35.0, upgrade at 1.35.0"; got != want {
			r.Errorf("snapshots = %q, want %q", got, want)
		}
	})
}

func TestChangedUpgradeKeepsFirstSnapshot(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		worker := r.activeProd(1, 1, 0).Members("w")[0]
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.EtcdSnapshots.Retain = 1 })
		r.simulated(worker).Inject(talosim.Fault{Kind: talosim.RefuseConfig, Reason: "no room"})
		r.setKubernetesVersion("1.35.1")
		r.untilReported("prod", cloudv1.ConditionUpdating, "no room")

		r.whileStopped(func() { r.setKubernetesVersion("1.35.2") })
		r.clear(worker)
		r.until("the upgrade is done", r.runs("prod", "1.12.6", "1.35.2", 2))
		if got, want := r.readySnapshots(), "mid-upgrade at 1.35.1, upgrade at 1.35.0"; got != want {
			r.Errorf("snapshots = %q, want %q", got, want)
		}

		r.setKubernetesVersion("1.35.3")
		r.until("the next upgrade is done", r.runs("prod", "1.12.6", "1.35.3", 2))
		if got, want := r.readySnapshots(), "upgrade at 1.35.2, mid-upgrade at 1.35.1"; got != want {
			r.Errorf("after the next upgrade, snapshots = %q, want %q", got, want)
		}
	})
}

func TestMinorUpgradeKeepsContract(t *testing.T) { inVirtualTime(t, 0, minorUpgradeKeepsContract) }

func minorUpgradeKeepsContract(r *env) {
	r.register(2)
	r.createTenant("prod", 1, 1)
	r.until("prod is active", r.settled("prod", 2))
	r.update(func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		old := *t
		t.Spec.TalosVersion, t.Spec.KubernetesVersion = "1.13.7", "1.36.0"
		cloud.KeepTenantContract(t, &old)
		return cloud.Tenants.Update(tx, t)
	})
	r.until("prod is upgraded", r.runs("prod", "1.13.7", "1.36.0", 2))
	for _, m := range r.snapshot("prod").Machines {
		// The 1.13 contract omits the empty network section.
		if config := string(r.simulated(m).Config()); !strings.Contains(config, "network: {}") || !strings.Contains(config, "installer:v1.13.7") {
			r.Errorf("machine %s has the wrong contract or installer", m.Name)
		}
	}
}

func TestUpgradeResumesAfterCrash(t *testing.T) {
	inVirtualTime(t, 0, upgradeResumesAfterCrash)
}

func upgradeResumesAfterCrash(r *env) {
	r.register(4)
	r.createTenantAt("prod", "1.12.5", "1.34.0", 3, 1)
	r.until("prod is active", r.settled("prod", 4))
	var controlPlane []*talosim.Machine
	for _, m := range r.snapshot("prod").Members("cp") {
		controlPlane = append(controlPlane, r.simulated(m))
	}
	most := r.mostDown(controlPlane)
	r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion, s.KubernetesVersion = "1.12.6", "1.35.0" })
	r.until("the first machine is upgrading", func() bool {
		w := r.snapshot("prod")
		return len(w.Rollout.Steps) == 1 && w.Machine(w.Rollout.Steps[0].Machine).Status.Stage == cloudv1.StageUpdating
	})
	r.crash()
	r.until("every machine has the new versions", func() bool {
		s := r.snapshot("prod").Tenant.Status
		return s.TalosVersion == "1.12.6" && s.KubernetesVersion == "1.35.0" && r.settled("prod", 4)() && r.upToDate("prod")
	})
	if n := most(); n > 1 {
		r.Errorf("%d control-plane machines were down at one time", n)
	}
	if c := r.updating("prod"); c.Status != meta.ConditionFalse || len(r.snapshot("prod").Rollout.Steps) > 0 {
		r.Errorf("Updating after the upgrade = %+v", c)
	}
}

// A deleted machine waits for the removal ahead of it, which waits for that machine's upgrade.
func TestDeleteDuringUpgrade(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(5)
		r.createTenantAt("prod", "1.12.5", "1.35.0", 3, 0)
		r.until("prod is active", r.settled("prod", 3))
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = "1.12.6" })
		machines := r.snapshot("prod").Machines
		r.until("cp-2 is upgrading", func() bool { return r.snapshot("prod").Rollout.StepOf(machines[2].Name) != nil })
		r.delete(cloud.Machines.Kind.Name, machines[1].Name)
		r.delete(cloud.Machines.Kind.Name, machines[2].Name)
		r.until("both are replaced", func() bool { return r.settled("prod", 3)() && r.snapshot("prod").Machine(machines[2].Name) == nil })
		for _, m := range r.sim.Machines() {
			if s := m.State(); s.QuorumLosses > 0 {
				r.Errorf("etcd lost its quorum: %+v", s)
			}
		}
	})
}
