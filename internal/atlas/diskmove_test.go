package atlas_test

import (
	"math/rand/v2"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
)

func (h *history) tryMoveDisk(pool string) error {
	return h.tryUpdate("db", func(vm *atlas.VM) { vm.Spec.StoragePool = pool })
}

func powerOff(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped }
func powerOn(vm *atlas.VM)  { vm.Spec.Power = atlasv1.PowerRunning }

// withLocalDisk runs f with the pool ceph, and the stopped VM db on h1.
func withLocalDisk(t *testing.T, f func(t *testing.T, h *history, db *atlas.VM)) {
	inHistory(t, func(t *testing.T, h *history) {
		h.MigrationTime = 30 * time.Second
		h.addCeph("ceph")
		h.create("db")
		f(t, h, h.change("db", powerOff))
	})
}

func (h *history) beginDiskMove() {
	h.t.Helper()
	h.must(h.tryMoveDisk("ceph"))
	h.until("db", "makes progress", func(vm *atlas.VM) bool { return vm.Status.Progress != nil })
}

// diskIsIn waits until the boot disk of db has settled in the pool local or ceph.
func (h *history) diskIsIn(pool string) {
	h.t.Helper()
	h.until("db", "has settled in "+pool, func(vm *atlas.VM) bool {
		return atlas.PoolName(vm.Spec.StoragePool) == pool && vm.Status.TargetStoragePool == "" && vm.Status.FormerStoragePool == ""
	})
	db := h.ready("db")
	if seen := h.onHost(db); seen.DiskMove != nil || atlas.PoolName(seen.Desired.StoragePool) != pool {
		h.t.Fatalf("the host has the pool %q and the move %+v", seen.Desired.StoragePool, seen.DiskMove)
	}
	if pool == "local" {
		h.allocatedDisk(db.Status.Host, db.Spec.DiskMiB)
		h.cephHas()
		return
	}
	h.allocatedDisk(db.Status.Host, 0)
	h.cephHas(bootDisk(db.Status.Host, db))
}

func TestBootDiskMoveAdmission(t *testing.T) {
	withDatabase(t, func(t *testing.T, h *history) {
		h.MigrationTime = 30 * time.Second
		h.addCeph("ceph")
		h.addCeph("other")
		h.addCeph("far", func(s *poolSpec) { s.HostSelector = atlasv1.LabelHost + "=h3" })
		h.refused(h.tryMoveDisk("none"), "spec.storagePool: Not found")
		h.refused(h.tryMoveDisk("ceph"), "freehold stop vm db")
		h.change("db", powerOff)
		h.refused(h.tryMoveDisk("far"), "host h1: not in storage pool far")
		h.backUpVM()
		h.snapshot()
		h.refused(h.tryMoveDisk("ceph"), "first delete before")
		h.must(h.deleteSnapshot("before"))
		h.startMigration("db", "h2")
		h.until("db", "migrates", func(vm *atlas.VM) bool { return vm.Status.Migration != "" })
		h.refused(h.tryMoveDisk("ceph"), "wait for migration")
		h.moved("db", "h2")

		h.beginDiskMove()
		h.refused(h.tryMoveDisk("other"), "first cancel that")
		h.refused(h.trySnapshot("during"), "is moving to storage pool ceph")
		h.refused(h.tryRestore("undo", restoreSpec{Backup: "nightly", Overwrite: true}), "is moving to storage pool ceph")
		h.ready("db")
		h.refused(h.tryMoveDisk("local"), "clone a snapshot or a backup")
		h.refused(h.tryMoveDisk("other"), "clone a snapshot or a backup")
	})
}

func TestBootDiskMoves(t *testing.T) {
	withLocalDisk(t, func(t *testing.T, h *history, db *atlas.VM) {
		h.beginDiskMove()
		h.allocatedDisk("h1", db.Spec.DiskMiB)
		h.must(h.tryUpdate("db", func(vm *atlas.VM) {
			powerOn(vm)
			vm.Spec.DiskMiB = 2 << 20 // more than any host has
		}))
		h.says("db", "the VM starts afterward")
		h.is(atlas.Migrations.Kind, h.startMigration("db", "h2"), "waiting for the boot disk to move")
		db = h.moved("db", "h2")
		h.diskIsIn("ceph")
		if got := h.onHost(db).Desired.DiskMiB; db.Status.State != atlasv1.StateRunning || got != db.Spec.DiskMiB {
			t.Errorf("the VM is %s, and has %d MiB", db.Status.State, got)
		}
	})
}

func TestBootDiskMoveIsCanceled(t *testing.T) {
	withLocalDisk(t, func(t *testing.T, h *history, _ *atlas.VM) {
		h.beginDiskMove()
		h.SetCephFaults(atlastest.CephFaults{Down: true})
		h.must(h.tryMoveDisk("local"))
		h.change("db", powerOn) // it does not wait for Ceph
		h.change("db", powerOff)
		h.refused(h.tryMoveDisk("ceph"), "has been erased")
		_, err := poolKind.Delete(t.Context(), h.Store, named("ceph"))
		h.refused(err, `virtual machine "db"`)
		h.SetCephFaults(atlastest.CephFaults{})
		h.diskIsIn("local")

		// The host completes the copy before it hears of the cancellation.
		h.beginDiskMove()
		h.stop()
		h.must(h.tryMoveDisk("local"))
		<-time.After(time.Minute)
		h.start()
		h.diskIsIn("ceph")
	})
}

func TestVMIsDeletedWhileItsDiskMoves(t *testing.T) {
	withLocalDisk(t, func(_ *testing.T, h *history, _ *atlas.VM) {
		h.beginDiskMove()
		h.delete("db")
		h.gone("db")
		h.cephHas()
	})
}

func TestOutdatedDatabaseKeepsAMovedDisk(t *testing.T) {
	for _, resolution := range []meta.Resolution{meta.ResolutionAccept, meta.ResolutionEnforce} {
		withLocalDisk(t, func(_ *testing.T, h *history, _ *atlas.VM) {
			before := h.backUp()
			h.beginDiskMove()
			h.must(h.tryMoveDisk("local"))
			h.until("db", "is erasing", func(vm *atlas.VM) bool { return vm.Status.FormerStoragePool != "" })
			erasing := h.backUp()
			h.diskIsIn("local")
			h.beginDiskMove()
			h.diskIsIn("ceph")
			for _, backup := range []string{erasing, before} {
				h.restore(backup)
				h.finding(stored("db"), "spec.storagePool", "its boot disk stays in storage pool ceph")
				h.resolve(stored("db"), resolution)
				h.diskIsIn("ceph")
			}
		})
	}
}

func TestOutdatedDatabaseFindsADiskMove(t *testing.T) {
	for resolution, pool := range map[meta.Resolution]string{meta.ResolutionAccept: "ceph", meta.ResolutionEnforce: "local"} {
		withLocalDisk(t, func(_ *testing.T, h *history, _ *atlas.VM) {
			h.MigrationTime = 90 * time.Second
			before := h.backUp()
			h.beginDiskMove()
			h.restore(before)
			h.finding(stored("db"), "spec.storagePool")
			h.resolve(stored("db"), resolution)
			<-time.After(5 * time.Second)
			h.diskIsIn(pool)
		})
	}
}

func TestVMIsAdoptedWhileItsDiskMoves(t *testing.T) {
	withLocalDisk(t, func(_ *testing.T, h *history, db *atlas.VM) {
		h.MigrationTime = 100 * time.Second
		h.beginDiskMove()
		h.replaceServer()
		h.addPool("lan")
		h.addCeph("ceph")
		h.finding(unknown(db), "adopt the VM as db")
		h.resolve(unknown(db), meta.ResolutionAccept)
		h.says("db", "copying the boot disk")
		h.diskIsIn("ceph")
	})
}

func TestBootDiskMoveChaos(t *testing.T) {
	seeds := 20
	if testing.Short() {
		seeds = 1
	}
	for seed := range seeds {
		withLocalDisk(t, func(_ *testing.T, h *history, _ *atlas.VM) {
			h.rand = rand.New(rand.NewPCG(uint64(seed), 0))
			h.MigrationTime = 10 * time.Second
			for range 40 {
				h.disturbDiskMove()
				<-time.After(time.Duration(pick(h.chaos, 0, 100, 1000, 4000)) * time.Millisecond)
			}
			h.SetCephFaults(atlastest.CephFaults{})
			h.heal()
			<-time.After(2 * time.Minute)
			h.diskIsIn(atlas.PoolName(h.vm("db").Spec.StoragePool))
		})
	}
}

func (h *history) disturbDiskMove() {
	switch h.rand.IntN(8) {
	case 0, 1, 2, 3:
		pool := pick(h.chaos, "local", "ceph")
		h.did(h.tryMoveDisk(pool), "move to", pool)
	case 4:
		_, err := migrationKind.Create(h.t.Context(), h.Store, resource.Request{}, &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: "db"}})
		h.did(err, "migrate")
	case 5:
		h.SetCephFaults(atlastest.CephFaults{Down: h.rand.IntN(3) == 0})
	case 6:
		h.Host(h.vm("db").Status.Host).LoseResponses(2)
	case 7:
		h.stop()
		h.start()
	}
}
