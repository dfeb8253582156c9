package atlas_test

import (
	"crypto/rand"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/backups"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
	"freehold.dev/freehold/internal/testkit/wait"
)

var fromBackup = restoreSpec{Backup: "nightly", Overwrite: true}

func onPath(part string, fault atlastest.Fault) func(*http.Request) atlastest.Fault {
	return func(req *http.Request) atlastest.Fault {
		if strings.Contains(req.URL.Path, part) {
			return fault
		}
		return atlastest.NoFault
	}
}

// backUpVM takes the backup "nightly", and then writes "new".
func (h *history) backUpVM() {
	h.t.Helper()
	in := &atlasv1.VMBackup{Metadata: meta.Metadata{Name: "nightly"}, Spec: atlasv1.VMBackupSpec{VirtualMachine: "db"}}
	_, err := backups.Definition("").Create(h.t.Context(), h.Store, resource.Request{}, in)
	h.must(err)
	_, err = vmKind.Delete(h.t.Context(), h.Store, named("db"))
	h.refused(err, "not stored yet: nightly")
	h.is(atlas.Backups.Kind, "nightly", "True")
	h.write("db", "new")
}

func (h *history) tryRestore(name string, spec restoreSpec) error {
	_, err := restoreKind.Create(h.t.Context(), h.Store, resource.Request{}, &atlasv1.VMRestore{Metadata: meta.Metadata{Name: name}, Spec: spec})
	return err
}

func (h *history) restoreVM(name string, spec restoreSpec, outcome string) {
	h.t.Helper()
	h.must(h.tryRestore(name, spec))
	h.is(atlas.Restores.Kind, name, outcome)
}

func (h *history) restoreWarns(text string) {
	h.t.Helper()
	preview, err := restoreKind.Create(h.t.Context(), h.Store, resource.Request{DryRun: true}, &atlasv1.VMRestore{Spec: fromBackup})
	h.must(err)
	if !strings.Contains(fmt.Sprint(preview.Warnings), text) {
		h.t.Errorf("the warnings are %q, want %q", preview.Warnings, text)
	}
}

func (h *history) cancelRestore(name string) {
	h.t.Helper()
	_, err := restoreKind.Delete(h.t.Context(), h.Store, named(name))
	h.must(err)
	h.is(atlas.Restores.Kind, name, "gone")
}

func (h *history) restoreHasHealth(name string, want meta.Health) {
	h.t.Helper()
	served := restoreKind.Render(atlastest.Get(h.Region, atlas.Restores, name))
	s := summary.Of(served.Metadata, served.Status.Readiness, restoreKind.Health)
	restoreKind.Summarize(&served, &s)
	if s.Health != want {
		h.t.Errorf("restore %s is %s, want %s", name, s.Health, want)
	}
}

func (h *history) deleteDatabase() {
	h.t.Helper()
	h.delete("db")
	h.gone("db")
	h.must(h.deleteVolume())
	h.volumeIs("gone")
}

func TestServerDoesNotRestoreItsOwnVM(t *testing.T) {
	withDatabase(t, func(_ *testing.T, h *history) {
		h.backUpVM()
		h.snapshot()
		h.Host("h1").SetCaller(h.vm("db").Status.ID)
		const refusal = "False Failed the server runs in this VM"
		h.restoreVM("backup", fromBackup, refusal)
		h.restoreVM("rollback", restoreSpec{Snapshot: "before", Overwrite: true}, refusal)
		if vm := h.has("db", "new", "new"); vm.Status.Restore != "" || h.onHost(vm).Restore != nil {
			h.t.Errorf("a restore still holds the VM: %+v", vm.Status)
		}

		h.Host("h1").SetCaller("")
		h.restoreVM("moved", fromBackup, "True")
		h.has("db", "old", "old")
	})
}

func TestRestoreIntoExistingVM(t *testing.T) {
	withDatabase(t, func(_ *testing.T, h *history) {
		h.backUpVM()
		h.refused(h.tryRestore("twin", restoreSpec{Backup: "nightly", VirtualMachine: "twin"}), `still exists as "db"`)
		h.must(h.tryAddVolume("copy-data", atlasv1.VolumeSpec{SizeMiB: 16})) // as an export has it
		h.create("copy", func(vm *atlasv1.VirtualMachine) { vm.Spec = vmSpec{Backup: "nightly"} })
		h.has("copy", "old", "old")
		h.refused(h.tryRestore("other", restoreSpec{Backup: "nightly", VirtualMachine: "copy", Overwrite: true}), "is not the VM")
		h.restoreVM("boot", restoreSpec{Backup: "nightly", Overwrite: true, KeepVolumes: []string{"data"}}, "True")
		h.has("db", "old", "new")

		h.change("db", detachData)
		h.Host("h1").Intercept(onPath("/disks/", atlastest.CutStream))
		h.restoreVM("attaching", fromBackup, "Retrying")
		h.cancelRestore("attaching")
		h.volumeIs("Detached")
		h.must(h.deleteVolume())
		h.volumeIs("gone")
		h.addVolume()
		h.change("db", attachData)
		h.change("db", detachData)
		h.refused(h.tryRestore("namesake", fromBackup), "not the one that was backed up")
		h.must(h.deleteVolume())
		h.volumeIs("gone")
		h.restoreVM("canceled", fromBackup, "Retrying")
		h.refused(h.tryRestore("second", fromBackup), "has not ended")
		h.is(atlas.Migrations.Kind, h.startMigration("db", "h3"), "waiting for restore")
		h.cancelRestore("canceled")
		h.moved("db", "h3")
		h.refused(h.tryUpdate("db", attachData), "is empty")
		h.restoreVM("all", fromBackup, "True")
		h.stop()
		h.must(h.tryRestore("delayed", fromBackup))
		<-time.After(time.Hour)
		h.start()
		h.is(atlas.Restores.Kind, "delayed", "True")
		h.has("db", "old", "old")

		h.edit("db", func(vm *atlas.VM) { vm.Labels["machine"] = "yes" })
		h.refused(h.tryRestore("machine", fromBackup), "it is a machine")
	})
}

// The response to the first request of each kind is lost, and the server restarts.
func TestDeletedVMIsRestoredByNewServer(t *testing.T) {
	withDatabase(t, func(t *testing.T, h *history) {
		policy := &atlas.BackupPolicy{
			Name: "databases",
			Spec: atlasv1.VMBackupPolicySpec{Selector: "tier=db", Schedule: "@daily", Retention: atlasv1.Retention{Last: 1}},
		}
		h.Update(func(tx store.Tx) error { return atlas.BackupPolicies.Create(tx, policy) })
		h.is(atlas.BackupPolicies.Kind, "databases", "True")
		h.backUpVM()
		old := h.vm("db")
		identity := h.Host("h1").Identity(old.Status.ID)
		h.deleteDatabase()
		h.replaceServer()
		h.is(atlas.Backups.Kind, "nightly", "True")
		h.restoreWarns("another server still runs VM db")
		h.restoreVM("early", restoreSpec{Backup: "nightly"}, "in no address pool")
		h.restoreHasHealth("early", meta.HealthFailing)
		h.is(atlas.BackupPolicies.Kind, "databases", "gone")
		h.addPool("lan")

		var requests sync.Map
		var crashed atomic.Bool
		for _, host := range h.Hosts() {
			host.Intercept(func(req *http.Request) atlastest.Fault {
				if _, repeated := requests.LoadOrStore(req.Method+req.URL.Path, true); repeated || req.Method == http.MethodGet {
					return atlastest.NoFault
				}
				crashed.Store(true)
				return atlastest.LoseResponse
			})
		}
		h.must(h.tryRestore("back", restoreSpec{Backup: "nightly"}))
		h.until("db", "is ready", func(vm *atlas.VM) bool {
			if crashed.Swap(false) {
				h.stop()
				h.start()
			}
			return vm != nil && atlas.IsTrue(vm.Status.Readiness, meta.ConditionReady)
		})
		vm := h.has("db", "old", "old")
		host := h.Host(vm.Status.Host)
		got := []any{vm.UID, vm.Labels, vm.Spec, vm.Status.MeshIPv4, vm.Status.PublicIPv4, host.Identity(vm.Status.ID), host.Spec(vm.Status.ID).Image.Boot}
		want := []any{old.UID, old.Labels, old.Spec, old.Status.MeshIPv4, old.Status.PublicIPv4, identity, metalv1.BootKernel}
		if !resource.EqualJSON(got, want) {
			t.Errorf("got %+v\nwant %+v", got, want)
		}
		h.restoreHasHealth("early", meta.HealthIdle)
		h.is(atlas.BackupPolicies.Kind, "databases", "True")
		if spec := atlastest.Get(h.Region, atlas.BackupPolicies, "databases").Spec; spec != policy.Spec {
			t.Errorf("the policy is %+v, want %+v", spec, policy.Spec)
		}
		h.must(h.tryUpdate("db", func(vm *atlas.VM) { vm.Annotations, vm.Spec.MemoryMiB = nil, 512 }))
		wait.Until(t, "the files of the blank VM are deleted", func() (files []string, _ bool) {
			files, _ = filepath.Glob(filepath.Join(string(h.blobs), "images", "[0-9a-f]*"))
			return files, len(files) == 1
		})
	})
}

func TestBlankVMNeverBoots(t *testing.T) {
	withDatabase(t, func(t *testing.T, h *history) {
		h.backUpVM()
		old := h.vm("db")
		h.Host("h1").Forget(old.Status.ID)
		h.says("db", "no longer has")
		h.refused(h.tryRestore("lost", fromBackup), "freehold delete vm db")
		h.deleteDatabase()
		taken := &atlasv1.ReservedAddress{Metadata: meta.Metadata{Name: "taken"}, Spec: atlasv1.ReservedAddressSpec{AddressPool: "lan", Address: old.Status.PublicIPv4}}
		_, err := addresses.Reserved().Create(t.Context(), h.Store, resource.Request{}, taken)
		h.must(err)
		h.restoreVM("occupied", fromBackup, "spec.newAddresses")

		h.loseRequests(func(req *http.Request) bool { return strings.Contains(req.URL.Path, "/disks/") })
		h.restoreVM("stuck", restoreSpec{Backup: "nightly", NewAddresses: true}, "Retrying")
		h.cancelRestore("stuck")
		vm := h.says("db", "did not complete")
		h.volumeIs("False the volume is empty")
		h.refused(h.trySnapshot("blank"), "has not completed")
		if seen := h.onHost(vm); seen.Desired.Power != metalv1.PowerStopped || seen.Observed.HasRun || seen.Restore != nil {
			t.Fatalf("the host has %+v", seen)
		}

		// Another server does not start it either.
		volume := atlas.UnknownVolumeReference(vm.Status.Host, h.volume().Status.ID)
		h.replaceServer()
		h.addPool("lan")
		h.finding(unknown(vm))
		h.refused(h.tryRestore("twin", fromBackup), "freehold")
		h.resolve(unknown(vm), meta.ResolutionAccept)
		h.resolve(volume, meta.ResolutionAccept)
		h.says("db", "does not boot with empty disks")
		h.deliverRequests()
		h.restoreVM("again", restoreSpec{Backup: "nightly"}, "True")
		if s := h.has("db", "old", "old").Status; s.MeshIPv4 != old.Status.MeshIPv4 || s.PublicIPv4 == old.Status.PublicIPv4 {
			t.Errorf("the addresses are %s and %s", s.MeshIPv4, s.PublicIPv4)
		}
	})
}

func TestRollbackIsCheckedUntilItsCommit(t *testing.T) {
	withDatabase(t, func(_ *testing.T, h *history) {
		h.snapshot()
		h.Host("h1").Intercept(onPath("/commit", atlastest.LoseRequest))
		h.restoreVM("stuck", rollback, "Retrying")
		atlastest.Edit(h.Region, atlas.Restores, "stuck", func(r *atlas.Restore) { r.Status.AdvancedAt = time.Now().Add(-time.Hour) })
		h.is(atlas.Restores.Kind, "stuck", "Failed no progress")
		h.restoreVM("protected", rollback, "Retrying")
		h.is(atlas.VMs.Kind, "db", "False Restoring")
		atlastest.Edit(h.Region, atlas.Volumes, "data", func(v *atlas.Volume) { v.Annotations = map[string]string{meta.AnnotationProtected: "true"} })
		h.is(atlas.Restores.Kind, "protected", "Failed Volume data is protected")
		h.has("db", "new", "new")
	})
}

func TestOutdatedDatabaseDoesNotRepeatRollback(t *testing.T) {
	withDatabase(t, func(_ *testing.T, h *history) {
		h.snapshot()
		h.stop()
		h.must(h.tryRestore("undo", rollback))
		restored, completed, superseded := h.backUp(), h.backUp(), h.backUp()
		original := h.backUp()
		h.restore(restored, h.markRestored, func() {
			h.loseRequests(func(req *http.Request) bool { return strings.HasSuffix(req.URL.Path, "/manifest") })
		})
		h.is(atlas.Restores.Kind, "undo", "earlier state of the database")

		h.restore(original, h.deliverRequests)
		h.is(atlas.Restores.Kind, "undo", "True")
		h.has("db", "old", "old")
		h.write("db", "new")
		h.restore(completed)
		h.is(atlas.Restores.Kind, "undo", "True")
		h.has("db", "new", "new")

		h.restoreVM("another", rollback, "True")
		h.has("db", "old", "old")
		h.write("db", "new")
		h.restore(superseded)
		h.is(atlas.Restores.Kind, "undo", "earlier state of the database")
		h.has("db", "new", "new")
	})
}

func TestOutdatedDatabaseKeepsTheDataOfClone(t *testing.T) {
	withDatabase(t, func(_ *testing.T, h *history) {
		h.snapshot()
		h.stop()
		h.must(h.tryCreate("copy", func(vm *atlasv1.VirtualMachine) { vm.Spec = vmSpec{Snapshot: "before"} }))
		earlier := h.backUp()
		h.start()
		h.has("copy", "old", "old")
		h.write("copy", "own")
		h.restore(earlier, h.markRestored)
		h.resolve(stored("copy"), meta.ResolutionEnforce)
		h.has("copy", "own", "own")
	})
}

func TestVMOfDeadHostIsRestored(t *testing.T) {
	withDatabase(t, func(t *testing.T, h *history) {
		www := &atlasv1.ReservedAddress{Metadata: meta.Metadata{Name: "www"}, Spec: atlasv1.ReservedAddressSpec{AddressPool: "lan"}}
		_, err := addresses.Reserved().Create(t.Context(), h.Store, resource.Request{}, www)
		h.must(err)
		old := h.change("db", func(vm *atlas.VM) { vm.Spec.Network.AddressPool, vm.Spec.Network.ReservedAddress = "", "www" })
		h.backUpVM()
		rejoin := h.loseHost("h1")
		h.volumeIs("Lost")
		h.deleteDatabase()
		h.Update(func(tx store.Tx) error {
			return tx.PutBlob(atlas.RemovalsBlob, []byte(`{"h9": "2001-01-01T00:00:00Z"}`))
		})
		h.restoreWarns("h9; if one still runs VM db")
		h.restoreVM("back", restoreSpec{Backup: "nightly"}, "True")
		if got := h.has("db", "old", "old").Status.PublicIPv4; got != old.Status.PublicIPv4 {
			t.Errorf("the address is %s, want %s", got, old.Status.PublicIPv4)
		}

		rejoin()
		h.finding(unknown(old), "has the UID of VM db")
		if power := h.onHost(old).Desired.Power; power != metalv1.PowerStopped {
			t.Errorf("the original is %s", power)
		}
		<-time.After(time.Minute)
		boot := h.Host("h1").ReadDisk(old.Status.ID, metalv1.BootDiskName, 1<<20, len("new"))
		data := h.Host("h1").ReadVolume(h.onHost(old).Desired.Volumes[0].ID)
		if boot != "new" || data != "new" {
			t.Errorf("the disks of the original have %q and %q", boot, data)
		}
		h.has("db", "old", "old")
	})
}

// loseHost cuts a host off, and removes it from the database.
func (h *history) loseHost(name string) (rejoin func()) {
	host := atlastest.Get(h.Region, atlas.Hosts, name)
	h.Host(name).SetDown(true)
	h.Update(func(tx store.Tx) error {
		_, err := tx.Delete(atlas.Hosts.Kind.Name, name, 0)
		return err
	})
	return func() {
		h.Host(name).SetDown(false)
		host.UID = ""
		h.Update(func(tx store.Tx) error { return atlas.Hosts.Create(tx, host) })
	}
}

func TestHostReturnsWithCompletedRestore(t *testing.T) {
	withDatabase(t, func(_ *testing.T, h *history) {
		h.backUpVM()
		h.change("db", detachData)
		h.must(h.deleteVolume())
		h.volumeIs("gone")
		h.snapshot()
		var committed atomic.Bool
		h.loseRequests(func(req *http.Request) bool {
			if strings.HasSuffix(req.URL.Path, "/commit") {
				return committed.Swap(true)
			}
			return committed.Load() && req.URL.Host == "h1"
		})
		h.restoreVM("unknown", fromBackup, "Retrying host h1 did not respond")
		rejoin := h.loseHost("h1")
		h.is(atlas.Restores.Kind, "unknown", "either content")
		h.must(h.deleteSnapshot("before"))
		h.is(atlas.Snapshots.Kind, "before", "gone")
		h.deliverRequests()
		rejoin()
		h.has("db", "old", "old")
		h.is(atlas.Snapshots.Kind, "before", "True")
	})
}

func TestRetryWithOtherBackupUnderOtherName(t *testing.T) {
	withDatabase(t, func(t *testing.T, h *history) {
		h.backUpVM()
		h.change("db", detachData)
		bare := &atlasv1.VMBackup{Metadata: meta.Metadata{Name: "bare"}, Spec: atlasv1.VMBackupSpec{VirtualMachine: "db"}}
		_, err := backups.Definition("").Create(t.Context(), h.Store, resource.Request{}, bare)
		h.must(err)
		h.is(atlas.Backups.Kind, "bare", "True")
		h.deleteDatabase()
		earlier := h.backUp()
		h.loseRequests(func(req *http.Request) bool { return strings.Contains(req.URL.Path, "/disks/") })
		h.restoreVM("first", restoreSpec{Backup: "nightly", VirtualMachine: "renamed"}, "Retrying")
		h.cancelRestore("first")
		h.deliverRequests()
		h.restoreVM("second", restoreSpec{Backup: "bare"}, "True")
		vm := h.ready("renamed")
		h.volumeIs("Detached")

		h.restore(earlier)
		h.finding(unknown(vm))
		h.refused(h.tryRestore("twin", restoreSpec{Backup: "bare", NewAddresses: true}), `a VM named "renamed"`)
	})
}

func TestDamagedBackupChangesNoDisk(t *testing.T) {
	withDatabase(t, func(_ *testing.T, h *history) {
		noise := make([]byte, 32<<10)
		rand.Read(noise)
		h.Host("h1").WriteDisk(h.vm("db").Status.ID, metalv1.BootDiskName, 2<<20, string(noise))
		h.backUpVM()
		h.must(filepath.Walk(string(h.blobs), func(path string, info fs.FileInfo, err error) error {
			if err != nil || info.IsDir() || info.Size() < int64(len(noise)) {
				return err
			}
			return os.Truncate(path, info.Size()/2)
		}))
		h.restoreVM("broken", fromBackup, "Failed copy from nightly")
		h.is(atlas.Backups.Kind, "nightly", "False Damaged")
		h.has("db", "new", "new")
		h.refused(h.tryRestore("again", fromBackup), "is not ready")
		h.until("db", "has no staged disks", func(vm *atlas.VM) bool { return h.onHost(vm).Restore == nil })
	})
}

func TestStartWaitsForARestore(t *testing.T) {
	withDatabase(t, func(_ *testing.T, h *history) {
		h.backUpVM()
		h.change("db", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped })
		h.is(atlas.VMs.Kind, "db", "True")
		h.Host("h1").Intercept(onPath("/disks/", atlastest.CutStream))
		h.restoreVM("slow", fromBackup, "Retrying")
		h.edit("db", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerRunning })
		h.is(atlas.VMs.Kind, "db", "Restoring")
		h.Host("h1").Intercept(onPath("/disks/", atlastest.NoFault))
		h.is(atlas.Restores.Kind, "slow", "True")
		h.is(atlas.VMs.Kind, "db", "True")
	})
}
