//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"slices"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestOldRestoreSparesWorkingCluster(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.snapshottedProd(1, 0)
		r.setPaused(true)
		r.requestRestore(true)
		<-time.After(61 * time.Minute)
		r.setPaused(false)
		r.untilRestore(cloudv1.RestoreFailed, "more than an hour old")
		r.until("the tenant is ready", r.settled("prod", 2))
		if machines[0].State().Resets != 0 {
			r.Error("the control plane was wiped")
		}
	})
}

func TestRestoreWithVIPAndSlowReboot(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.snapshottedProd(3, 0)
		vip, err := talosim.FreeAddresses(1)
		if err != nil {
			r.Fatal(err)
		}
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ControlPlaneVIP = vip[0].String() })
		r.until("the endpoint is the VIP", func() bool {
			s := r.snapshot("prod")
			return cloud.EndpointOf(s.Tenant) == cloud.EndpointAt(vip[0].String()) && s.Tenant.Status.ObservedInputs == s.Inputs() && r.settled("prod", 4)()
		})
		r.requestRestore(true)
		r.untilRestore(cloudv1.RestoreWiping, "")
		machines[1].PowerOff()
		r.until("the machine disconnects", func() bool {
			return slices.ContainsFunc(r.snapshot("prod").ControlPlane(), cluster.Disconnected)
		})
		r.until("it has been down for a while", func() bool {
			return isTrue(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionMachinesUnreachable)
		})
		r.untilRestore(cloudv1.RestoreWiping, "is rebooting")
		machines[1].PowerOn()
		r.untilRestored(3)
	})
}

func TestRestoreWithWaitingRemoval(t *testing.T) {
	start := func(r *env) []*talosim.Machine {
		machines := r.snapshottedProd(3, 0)
		machines[0].PowerOff()
		r.untilReported("prod", cloudv1.ConditionMachinesUnreachable, "--force")
		r.editAndDelete(r.snapshot("prod").At("cp-1"), func(*cloud.Machine) {})
		r.requestRestore(true)
		r.untilRestore(cloudv1.RestorePreparing, "is unreachable")
		<-time.After(time.Minute)
		if machines[1].State().Resets != 0 {
			r.Fatal("a member was wiped while the restore could still be canceled")
		}
		r.register(2)
		return machines
	}
	t.Run("canceled", func(t *testing.T) {
		inVirtualTime(t, 0, func(r *env) {
			machines := start(r)
			r.delete(cloud.EtcdRestores.Kind.Name, "prod/r")
			machines[0].PowerOn()
			r.until("the machine is replaced", func() bool { return machines[1].State().Resets > 0 && r.settled("prod", 4)() })
			if voters := machines[2].EtcdVoters(); len(voters) != 3 {
				r.Errorf("etcd has the voters %v, want three", voters)
			}
		})
	})
	t.Run("without a quorum", func(t *testing.T) {
		inVirtualTime(t, 0, func(r *env) {
			start(r)[2].BlankDisk()
			r.forceDelete(r.snapshot("prod").At("cp-0"))
			r.untilRestored(3)
		})
	})
}

// Reverting an API server changes no kubelet version, but the upgrade is still in progress.
func TestRevertedAPIServersKeepFirstSnapshot(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines := r.activeProd(3, 0, 0).Machines
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.EtcdSnapshots.Retain = 1 })
		r.setKubernetesVersion("1.35.1")
		r.untilSent(machines[2])
		r.setKubernetesVersion("1.35.0")
		r.untilSent(machines[0])
		r.setKubernetesVersion("1.35.2")
		r.until("the upgrade is done", r.runs("prod", "1.12.6", "1.35.2", 3))
		if got, want := r.readySnapshots(), "mid-upgrade at 1.35.0, upgrade at 1.35.0"; got != want {
			r.Errorf("snapshots = %q, want %q", got, want)
		}
	})
}

// Upgrading a second node group leaves the tenant's set of versions unchanged.
func TestEachGroupUpgradeTakesSnapshot(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.activeProd(1, 1, 1)
		r.update(func(tx store.Tx) error { return createGroup(tx, "prod", "x", cloudv1.RoleWorker, 1, nil) })
		r.until("prod has both groups", r.settled("prod", 3))
		for _, slot := range []string{"w-0", "x-0"} {
			m := r.snapshot("prod").At(slot)
			r.editGroupOf(m, func(s *cloudv1.NodeGroupSpec) { s.TalosVersion = "1.12.7" })
			r.untilSent(m)
			r.until("the group is upgraded", r.runs("prod", "1.12.6", "1.35.0", 3))
		}
		if got, want := r.readySnapshots(), "upgrade at 1.35.0, upgrade at 1.35.0"; got != want {
			r.Errorf("snapshots = %q, want %q", got, want)
		}
	})
}
