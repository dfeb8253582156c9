package backups

import (
	"errors"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"filippo.io/age"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestIncrementOutlivesItsParent(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.backUp("one")
		f.matchesHost("one")
		f.write(extent.BlockSize, "ab")
		f.blobs.bytesRead.Store(0)
		f.backUp("two")
		b, read := f.is("two"), f.blobs.bytesRead.Load()
		if !isVerified(b) || max(b.Status.AddedBytes, read) > extent.BlockSize/2 {
			t.Fatalf("read %d bytes for the increment %+v", read, b.Status)
		}
		f.delete(atlas.Backups.Kind, "one")
		f.is("one", "gone")
		f.matchesHost("two")

		restore := &atlas.Restore{Name: "undo", Spec: atlasv1.VMRestoreSpec{Backup: "two"}}
		f.Update(func(tx store.Tx) error { return atlas.Restores.Create(tx, restore) })
		f.delete(atlas.Backups.Kind, "two")
		f.is("two", "restore undo")
		must(f.read("two", boot))
		f.blobs.undeletable.Store(true)
		f.delete(atlas.Restores.Kind, "undo")
		pass(time.Hour)
		f.is("two", "warning", "access denied")
		f.blobs.undeletable.Store(false)
		pass(10 * time.Minute)
		f.is("two", "gone")
		f.leaksNothing()
	})
}

func TestVolumeIsNeverOmitted(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Spec.Volumes = []atlasv1.VolumeAttachment{{Name: "data", DeviceName: "db"}} })
		f.host.SetFirmwareVars(f.vm.Status.ID, "vars")
		f.backUp("one")
		f.is("one", `waiting for volume "data"`)
		v := &atlas.Volume{Name: "data", Status: atlasv1.VolumeStatus{ID: "v1", State: atlasv1.VolumeAttached, VirtualMachine: "web"}}
		f.Update(func(tx store.Tx) error { return atlas.Volumes.Create(tx, v) })
		pass(2 * time.Second)
		f.is("one", `did not export volume "data"`)

		must(f.host.Client().CreateVolume(t.Context(), "v1", metalv1.VolumeSpec{SizeMiB: 64}))
		must(f.host.Client().SetVolumes(t.Context(), f.vm.Status.ID, []metalv1.VolumeAttachment{{ID: "v1", Name: "db"}}))
		f.host.WriteDisk(f.vm.Status.ID, "v1", 0, "rows")
		f.breakStreams(atlastest.CutStream, "v1")
		pass(10 * time.Second)
		f.is("one", "warning Retrying", "disk data", `host "h1"`)
		f.host.Intercept(nil)
		pass(time.Minute)
		d := must(f.Open(t.Context(), f.is("one", "Stored"))).Description()
		if d.VM.UID != f.vm.UID || d.Identity != f.host.Identity(f.vm.Status.ID) || string(d.FirmwareVars) != "vars" || d.Volumes[0].DeviceName != "db" {
			t.Errorf("the description is %+v", d)
		}
		if got := must(f.read("one", "data")); got != "rows" {
			t.Errorf("the volume has %q", got)
		}
	})
}

func TestWaitsWithReasonAndDeadline(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Status.Migration = "move" })
		f.backUp("one")
		f.is("one", `Pending: waiting for migration "move"`)
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Status.Restore = "undo" })
		pass(waitDeadline + 2*time.Minute)
		f.is("one", "failing Failed", `restore "undo"`)
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Status = f.vm.Status })
		f.backUp("two")
		f.is("one", "idle Failed")
	})
}

func TestBlankDisksAreNotBackedUp(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Annotations = map[string]string{atlasv1.AnnotationAwaitsRestore: "undo"} })
		f.backUp("one")
		f.addPolicy(1)
		f.has("0:Pending")
		f.policyIs(reasonPending, "web")
	})
}

func TestStalledCopiesQueueAndCancel(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.breakStreams(atlastest.StallStream, boot)
		f.backUp("one")
		f.backUp("two")
		for _, name := range []string{"db", "mail"} {
			f.AddVM(name, "h1")
			f.backUpVM(name, name)
		}
		f.is("one", "Copying")
		f.is("two", "other backups of virtual machine web")
		f.is("mail", "other backups on host h1")
		f.host.Intercept(nil)
		f.delete(atlas.Backups.Kind, "one")
		pass(task.ProgressInterval)
		f.is("one", "gone")
		f.matchesHost("two")
		f.is("mail", "Stored")
		pass(stallTimeout - task.ProgressInterval)
		f.is("db", "no data has moved")
		pass(time.Minute)
		f.is("db", "Stored")
	})
}

func TestFailedBackupFreesItsSpace(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.blobs.fail(".manifest", syscall.ENOSPC)
		f.backUp("one")
		pass(time.Hour)
		f.is("one", "failing Failed", "no space left")
		f.leaksNothing()
	})
}

func TestRecordIsNeverRefilled(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		for _, name := range []string{"crashed", "forgotten", "restored"} {
			f.backUp(name)
		}
		want := must(f.read("crashed", boot))
		f.stop()
		f.write(0, "later")
		rewind := func(b *atlas.Backup) {
			b.Status = atlasv1.VMBackupStatus{}
			bind(b, f.vm)
		}
		f.change("restored", rewind)
		f.backUp("withdrawn")
		f.Update(MarkRestored)
		f.change("forgotten", rewind)
		f.change("crashed", func(b *atlas.Backup) { setState(b, atlasv1.BackupRunning, reasonCopying, "") })
		f.startWith(f.cfg)
		f.is("withdrawn", "Failed")
		for _, name := range []string{"crashed", "forgotten", "restored"} {
			f.is(name, "healthy Stored")
			if must(f.read(name, boot)) != want {
				t.Errorf("backup %s has other content", name)
			}
		}
	})
}

func TestDamageIsReportedAndNotReused(t *testing.T) {
	request := func(f *fixture) { f.change("one", func(b *atlas.Backup) { b.Spec.Verifications++ }) }
	for name, find := range map[string]func(*fixture){
		"request": request,
		"week": func(f *fixture) {
			f.change("one", func(b *atlas.Backup) { b.Status.VerifiedAt = time.Now().Add(time.Minute - verifyInterval) })
			f.is("one", "Stored")
			pass(2 * time.Hour)
		},
		"restore": func(f *fixture) {
			if _, err := f.read("one", boot); !errors.Is(err, atlas.ErrBackupDamaged) {
				f.t.Fatal(err)
			}
			pass(time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, f *fixture) {
				f.backUp("one")
				f.backUp("two")
				repair := f.corrupt()
				find(f)
				f.is("one", "failing Damaged", boot)
				f.is("two", "failing Damaged")
				f.backUp("three")
				f.matchesHost("three")
				f.is("one", "idle Damaged")
				repair()
				request(f)
				if isRequested(f.is("one", "healthy Stored")) {
					t.Error("the verification was not acknowledged")
				}
			})
		})
	}
}

func TestMissingManifestKeepsItsData(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.backUp("one")
		f.backUp("two")
		location := f.is("one").Status.Location
		f.blobs.Move(t.Context(), location, "aside")
		f.delete(atlas.Backups.Kind, "two")
		pass(discoveryInterval)
		f.is("one", "failing BlobMissing")
		f.blobs.Move(t.Context(), "aside", location)
		pass(discoveryInterval)
		f.matchesHost("one")
	})
}

func TestNewServerDiscoversBackups(t *testing.T) {
	run(t, func(t *testing.T, old *fixture) {
		for _, name := range []string{"one", "two", "three"} {
			old.backUp(name)
		}
		old.blobs.Put(t.Context(), old.is("three").Status.Location, strings.NewReader("garbage"))
		f := newFixture(t, "b", old.blobs)
		f.backUp("two")
		f.is("one", "gone")
		if _, err := f.serveKeys(t.Context(), "admin", "add", []string{"secret"}); err == nil || !strings.Contains(err.Error(), "keys[0]") {
			t.Errorf("adding an invalid key: %v", err)
		}
		keys := must(f.serveKeys(t.Context(), "admin", "add", []string{old.keys.ownKey, old.keys.ownKey, f.keys.ownKey})).Body.Keys
		if !slices.Equal(keys, []string{f.keys.ownKey, old.keys.ownKey}) {
			t.Errorf("the keys are %v", keys)
		}
		pass(discoveryInterval)
		b := f.is("one", "healthy Stored")
		if !b.Status.Discovered || !isVerified(b) || !isExempt(b) || must(f.read("one", boot)) != must(old.read("one", boot)) {
			t.Errorf("discovered %+v", b)
		}
		f.matchesHost("two")
		f.is("two-20000101-000000", "Stored")
		f.is("unknown-20000101-001000", "Damaged")

		old.delete(atlas.Backups.Kind, "one")
		pass(discoveryInterval)
		f.is("one", "BlobMissing")
		old.backUp("four")
		pass(2 * discoveryInterval)
		f.is("one", "gone")
	})
}

func TestPolicyKeepsGoodBackups(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.AddVM("node", "h1", func(vm *atlas.VM) { vm.Labels = map[string]string{atlasv1.LabelOwner: "tenant"} })
		f.addPolicy(1)
		f.policyIs(reasonProtected, "")
		f.change(f.has("0:Stored")[0].Name, func(b *atlas.Backup) { b.Annotations = map[string]string{meta.AnnotationProtected: "true"} })
		pass(2 * time.Hour)
		f.has("0:Stored 2:Stored")

		f.host.SetDown(true)
		pass(2*time.Hour + 30*time.Minute)
		f.has("0:Stored 2:Stored 3:Failed 3:Failed 4:Failed")
		f.policyIs(reasonUnprotected, "has failed")
		f.host.SetDown(false)
		pass(30 * time.Minute)
		f.has("0:Stored 3:Failed 3:Failed 4:Failed 5:Stored")
		f.policyIs(reasonProtected, "")

		f.deleteVM()
		f.AddVM("web", "h1")
		pass(time.Hour)
		f.has("0:Stored 3:Failed 3:Failed 4:Failed 5:Stored 6:Stored")
	})
}

func TestPruningChecksTheSurvivor(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.held.Store(true)
		f.addPolicy(1)
		f.write(0, noise()+noise())
		pass(time.Hour)
		f.has("0:Stored 1:Stored")
		f.corrupt()
		f.held.Store(false)
		pass(2 * time.Minute)
		f.has("0:Stored 1:Damaged")
		f.policyIs(reasonUnprotected, "is damaged")
		pass(firstRetry)
		f.has("1:Damaged 1:Stored")
	})
}

func TestOutdatedDatabasePrunesNothingThatExisted(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.addPolicy(3)
		pass(2 * time.Hour)
		lost := f.has("0:Stored 1:Stored 2:Stored")[2].Name
		f.stop()
		f.change(lost, func(b *atlas.Backup) { b.Finalizers = nil })
		f.delete(atlas.Backups.Kind, lost)
		atlastest.Edit(f.Region, atlas.BackupPolicies, "all", func(p *atlas.BackupPolicy) { p.Spec.Retention.Last = 1 })
		f.startWith(f.cfg)
		pass(2 * time.Hour)
		f.is(lost, "Stored")
		f.is("web-20000101-000001", "Stored")
		f.is("web-20000101-010000", "Stored")
		f.is("web-20000101-030000", "gone")
	})
}

// A change to the derivation would make all existing backups unreadable.
func TestIdentityIsStable(t *testing.T) {
	keys := must(newKeyring(Config{Root: must(secrets.Parse("test", []byte(strings.Repeat("a", 64))))}))
	if got := must(age.ParseX25519Identity(keys.ownKey)).Recipient().String(); got != "age17wn7umeuw97rhzvd65zxwmandmuygkrned5yrq3semq6ydprgsqq8u3yjx" {
		t.Errorf("the recipient is %s", got)
	}
}
