//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"slices"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply/applytest"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestAcceptKeepsUpgradeAndConfiguration(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 1)
		restore := r.backUpProd()
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.0" })
		r.patch("prod", "7")
		r.until("prod is upgraded", func() bool { return r.current(2)() && r.has(r.snapshot("prod").At("w-0"), "7") })

		r.expectUnchanged(func() {
			restore()
			r.untilFinding(prodReference, meta.DifferenceChanged, "{spec.kubernetesVersion 1.34.0 1.35.0}", "configuration of w-0")
			r.decide(prodReference, meta.ResolutionAccept)
			r.until("prod is ready again", r.current(2))
		})
		r.scale("prod", "w", 2)
		r.until("a worker is added", r.current(3))
		if added := r.snapshot("prod").At("w-1"); !r.has(added, "7") || added.Status.KubernetesVersion != "1.35.0" {
			r.Errorf("a new worker lacks the accepted version or configuration: %s", r)
		}
	})
}

func TestAcceptAdoptsAndReleasesMembers(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 2)
		restore := r.backUpProd()
		r.scale("prod", "cp", 3)
		r.until("prod has grown", r.current(4))
		r.scale("prod", "w", 0)
		r.until("the worker is removed", r.current(3))

		r.expectUnchanged(func() {
			restore()
			r.untilFinding(prodReference, meta.DifferenceChanged, "{controlplane members 1 3}", "{worker members 1 0}")
			r.decide(prodReference, meta.ResolutionAccept)
			r.until("prod is ready again", r.current(3))
		})
		if s := r.snapshot("prod"); s.Group("cp").Spec.Count != 3 || len(s.Patches) > 0 || len(r.unassigned()) != 1 {
			r.Errorf("want three control planes, no patches and the worker in the pool: %s", r)
		}
	})
}

func TestUnverifiedTenantWaitsForAMachine(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 0, 1)
		machine := r.simulated(r.snapshot("prod").At("cp-0"))
		r.whileStopped(func() {
			machine.PowerOff()
			r.scale("prod", "w", 1)
		})
		r.expectUndisturbed(func() { r.untilFinding(prodReference, meta.DifferenceUnverified, "cp-0") })
		machine.PowerOn()
		r.until("prod goes on by itself", func() bool { return r.current(2)() && r.findingOf(prodReference).Type == "" })
	})
}

// joinByHand adds a worker to prod that the database does not know, with a patch of its own.
func (r *env) joinByHand(patch string) *talosim.Machine {
	r.Helper()
	config, err := talos.Patch(r.simulated(r.snapshot("prod").At("w-0")).Config(), []string{patch})
	if err != nil {
		r.Fatal(err)
	}
	m := r.addHardware(1, "")[0]
	r.until("the worker accepts its configuration", func() bool { return m.Configure(config) == nil })
	return m
}

func TestMemberThatJoinedByHandIsAdopted(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		worker := r.joinByHand(`{apiVersion: v1alpha1, kind: HostnameConfig, auto: "off", hostname: extra}`)
		member := meta.ObjectReference{Kind: "Machine", Parent: "prod", Name: "extra"}
		r.untilFinding(member, meta.DifferenceUnknown)
		r.expectUnchanged(func() {
			r.decide(member, meta.ResolutionAccept)
			r.until("the worker is adopted", r.current(3))
		})

		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.0" })
		r.until("the worker is upgraded", func() bool {
			return r.current(3)() && r.snapshot("prod").At("w-1").Status.KubernetesVersion == "1.35.0"
		})
		r.scale("prod", "w", 1)
		r.until("the worker is removed", func() bool { return r.current(2)() && worker.Config() == nil })
	}, membersName)
}

func TestMemberThatTheStateLacksIsNotDowngraded(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		s := r.snapshot("prod")
		worker := s.At("w-0")
		r.whileStopped(func() {
			r.editByHand(worker, "kubelet:v1.34.0", "kubelet:v1.34.1")
			r.until("the upgrade is observed", func() bool { return r.snapshot("prod").At("w-0").Status.KubernetesVersion == "1.34.1" })
			delete(r.applier.(*fakeApplier).states[s.Tenant.UID].machines, "w-0")
			s.Apply.Slots = []string{"cp-0"}
			s.Apply.Applied = ""
			r.update(func(tx store.Tx) error { return applytest.WriteRecord(tx, s.Apply) })
		})
		r.untilHalted(cloudv1.HaltVersionAhead, "1.34.1")
	})
}

// replaceControlPlane backs up prod, and then replaces its only control-plane machine and switches it
// off. The function that it returns restores the backup.
func (r *env) replaceControlPlane() (restore func()) {
	r.Helper()
	old := r.snapshot("prod").At("cp-0")
	hardware := r.simulated(old)
	size := len(r.snapshot("prod").Machines)
	restore = r.backUpProd()
	r.scale("prod", "cp", 2)
	r.until("a second control plane has joined", r.current(size+1))
	r.editStored(old, func(m *cloud.Machine) { m.Annotations[cloudv1.AnnotationDeleteMachine] = "true" })
	r.scale("prod", "cp", 1)
	r.until("the first has left", r.current(size))
	hardware.PowerOff()
	return restore
}

func TestReplacedControlPlaneIsFound(t *testing.T) {
	for _, registered := range []bool{true, false} {
		inVirtualTime(t, 0, func(r *env) {
			r.startProd(1, 1, 1)
			old := r.snapshot("prod").At("cp-0")
			restore := r.replaceControlPlane()
			restore()
			if !registered {
				m := r.unassigned()[0]
				r.update(func(tx store.Tx) error { return tx.Release(cloud.ClaimMachineAddress, at(r.simulated(m).Address())) })
				r.delete(cloud.Machines.Kind.Name, m.Name)
			}
			r.untilFinding(prodReference, meta.DifferenceUnverified)
			r.choose(prodReference, meta.ResolutionEnforce)
			f := r.untilFinding(prodReference, meta.DifferenceChanged, "{machine cp-0 member not a member}")
			if f.Enforce.Refusal == "" {
				r.Error("enforcing would cut the worker off from the control plane, but is not refused")
			}
			r.decide(prodReference, meta.ResolutionAccept)
			r.until("the replacement is the control plane", func() bool {
				s := r.snapshot("prod")
				return s.Tenant.Status.ControlPlaneReady && s.Machine(old.Name) == nil
			})
		})
	}
}

func TestRestoreStartsNoSecondCluster(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 0, 1)
		r.takeSnapshot("good")
		old := r.simulated(r.snapshot("prod").At("cp-0"))
		restore := r.replaceControlPlane()
		restore()
		old.PowerOn()
		r.untilFinding(prodReference, meta.DifferenceMissing)
		r.decide(prodReference, meta.ResolutionEnforce)

		r.requestRestore(false)
		r.untilRestore(cloudv1.RestoreFailed, "has quorum")
	})
}

func TestAcceptKeepsTalosUpgrade(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenantAt("prod", "1.11.5", "1.34.0", 1, 1)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.DiskEncryption = cloudv1.DiskEncryptionLUKS2 })
		r.scale("prod", "w", 0)
		r.until("prod is active", r.current(1))
		restore := r.backUpProd()
		r.scale("prod", "w", 1)
		r.until("a worker is added", r.current(2))
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = "1.11.6" })
		r.until("prod is upgraded", func() bool { return r.current(2)() && r.snapshot("prod").Tenant.Status.TalosVersion == "1.11.6" })

		r.expectUnchanged(func() {
			restore()
			r.untilFinding(prodReference, meta.DifferenceChanged, "{Talos version of cp 1.11.5 1.11.6}")
			r.decide(prodReference, meta.ResolutionAccept)
			r.until("prod is ready again", r.current(2))
		})
		if s := r.snapshot("prod"); s.Tenant.Spec.TalosVersion != "1.11.6" || len(s.Patches) > 0 || len(s.Groups) != 2 {
			r.Errorf("want Talos 1.11.6 without further patches or groups; got %d patches: %s", len(s.Patches), r)
		}
	})
}

func TestAcceptDoesNotFinishAnUpgrade(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 1, 0)
		restore := r.backUpProd()
		worker := r.simulated(r.snapshot("prod").At("w-0"))
		worker.PowerOff()
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KubernetesVersion = "1.35.0" })
		r.until("the control plane is upgraded", func() bool {
			s := r.snapshot("prod")
			return s.At("cp-0").Status.KubernetesVersion == "1.35.0" && len(s.Rollout.Steps) == 0
		})
		restore()
		r.untilFinding(prodReference, meta.DifferenceChanged)
		worker.PowerOn()
		r.until("the worker can be accepted", func() bool { return r.findingOf(prodReference).Accept.Refusal == "" })

		r.expectUnchanged(func() {
			if f := r.untilFinding(prodReference, meta.DifferenceChanged); !strings.Contains(f.Accept.Description, "paused") {
				r.Errorf("accepting: %+v", f.Accept)
			}
			r.decide(prodReference, meta.ResolutionAccept)
		})
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Paused = false })
		r.until("the upgrade is finished", func() bool { return r.current(2)() && r.snapshot("prod").Tenant.Status.KubernetesVersion == "1.35.0" })
	})
}

func TestAcceptFinishesTheRemovalOfALostMachine(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(3, 0, 1)
		restore := r.backUpProd()
		r.patch("prod", "7")
		r.until("prod is patched", func() bool { return r.current(3)() && r.has(r.snapshot("prod").At("cp-2"), "7") })
		lost := r.snapshot("prod").At("cp-2")
		r.simulated(lost).PowerOff()
		restore()
		r.untilFinding(prodReference, meta.DifferenceChanged, "{machine cp-2 member unreachable}")

		r.editAndDelete(lost, func(m *cloud.Machine) { m.Annotations[cloudv1.AnnotationForceDelete] = "true" })
		r.untilFinding(prodReference, meta.DifferenceChanged, "{machine cp-2 member not a member}")
		r.decide(prodReference, meta.ResolutionAccept)
		r.until("prod is ready again", r.current(2))
		if voters := r.simulated(r.snapshot("prod").At("cp-0")).EtcdVoters(); len(voters) != 2 {
			r.Errorf("etcd has the members %v, want two", voters)
		}
	})
}

func TestOlderRetentionPrunesNoEarlierSnapshot(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 0, 0)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.EtcdSnapshots = cloudv1.EtcdSnapshotPolicy{Interval: "1m", Retain: 1} })
		<-time.After(10 * time.Second)
		restore := r.backUpProd()
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.EtcdSnapshots.Retain = 48 })
		r.until("three snapshots are stored", func() bool { return len(r.snapshotKeys()) == 3 })
		<-time.After(10 * time.Second)
		earlier := r.snapshotKeys()

		restore()
		<-time.After(3*time.Minute + 20*time.Second)
		if keys := r.snapshotKeys(); len(keys) != 4 || !slices.Equal(keys[:3], earlier) {
			r.Errorf("the blob store has %v, want %v and the newest later snapshot", keys, earlier)
		}
	})
}

func TestMachineThatWasJoiningInTheBackupIsNotDowngraded(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.startProd(1, 0, 1)
		r.scale("prod", "w", 1)
		r.until("the worker has been sent its configuration", func() bool { return r.snapshot("prod").Apply.HasSlot("w-0") })
		restore := r.backUpProd()
		r.until("the worker has joined", r.current(2))
		r.setTalosVersion("1.12.7")
		r.until("prod is upgraded", r.runs("prod", "1.12.7", "1.34.0", 2))

		restore()
		r.untilFinding(prodReference, meta.DifferenceChanged)
		r.decide(prodReference, meta.ResolutionEnforce)
		r.checkNoBoot(2*time.Minute, r.snapshot("prod").Machines...)
	})
}
