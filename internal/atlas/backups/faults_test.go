package backups

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/snapshots"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestCopySurvivesShortOutage(t *testing.T) {
	for name, part := range map[string]string{"data": "/data/", "manifest": ".manifest", "commit": "commit"} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, f *fixture) {
				began := time.Now()
				f.blobs.fail(part, syscall.ECONNREFUSED)
				f.backUp("one")
				pass(time.Minute)
				f.is("one", "warning Retrying", "connection refused")
				f.blobs.hook.Store(nil)
				pass(time.Minute)
				f.matchesHost("one")
				if !f.is("one").Status.TakenAt.Equal(began) {
					t.Error("the copy started over")
				}
			})
		})
	}
}

func TestUnchangedDataCountsAsProgress(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		for gib := range int64(6) {
			f.write(gib<<30, "data")
		}
		f.backUp("one")
		f.blobs.intercept("/data/", func(ctx context.Context) error {
			select {
			case <-ctx.Done():
			case <-time.After(stallTimeout / 5):
			}
			return ctx.Err()
		})
		f.backUp("two")
		pass(stallTimeout + 2*time.Minute)
		f.is("two", "Stored")
	})
}

func TestFailingIncrementFallsBackToReadingEverything(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.backUp("one")
		var incremental atomic.Bool
		f.host.Intercept(func(r *http.Request) atlastest.Fault {
			if r.Method == http.MethodPut {
				incremental.Store(r.ContentLength > int64(len(`{"since":""}`)))
			}
			if incremental.Load() && strings.HasSuffix(r.URL.Path, boot) {
				return atlastest.CutStream
			}
			return atlastest.NoFault
		})
		f.backUp("two")
		f.is("two", "Retrying")
		pass(time.Minute)
		f.matchesHost("two")
		if added := f.is("two").Status.AddedBytes; added > 0 {
			t.Errorf("%d bytes were stored again", added)
		}
	})
}

// Volumes can be adopted under any name after a database restore.
func TestIncrementIsNotAppliedToAnotherVolume(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		adopt := func(name, id string) {
			v := &atlas.Volume{Name: name, Status: atlasv1.VolumeStatus{ID: id, State: atlasv1.VolumeAttached, VirtualMachine: "web"}}
			f.Update(func(tx store.Tx) error { return atlas.Volumes.Create(tx, v) })
		}
		var attached []metalv1.VolumeAttachment
		for _, id := range []string{"a", "b"} {
			adopt(id, id)
			attached = append(attached, metalv1.VolumeAttachment{ID: id, Name: id})
			must(f.host.Client().CreateVolume(t.Context(), id, metalv1.VolumeSpec{SizeMiB: 64}))
			must(f.host.Client().SetVolumes(t.Context(), f.vm.Status.ID, attached))
			f.host.WriteDisk(f.vm.Status.ID, id, 0, id)
		}
		f.backUp("one")
		f.is("one", "Stored")
		f.delete(atlas.Volumes.Kind, "a")
		f.delete(atlas.Volumes.Kind, "b")
		adopt("a", "b")
		adopt("b", "a")
		f.backUp("two")
		pass(time.Minute)
		if got := must(f.read("two", "a")); got != "b" {
			t.Errorf("the volume has %q", got)
		}
	})
}

func TestBackupFromTheFutureDisplacesNothing(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addPolicy(1)
		name := f.has("0:Stored")[0].Name
		f.change(name, func(b *atlas.Backup) { b.Status.VerifiedAt = time.Now().AddDate(1, 0, 0) })
		if f.is(name).Status.VerifiedAt.After(time.Now()) {
			t.Error("periodic verification is suspended")
		}
		f.change(name, func(b *atlas.Backup) { b.Status.TakenAt = time.Now().AddDate(1, 0, 0) })
		pass(time.Hour)
		f.has("0:Stored 1:Stored")
		f.blobs.fail(".lock", syscall.ENOSPC)
		f.backUp("manual")
		pass(10 * time.Minute)
		f.is("manual", "failing Failed")
	})
}

func TestAnotherServersBackupsProtectNothing(t *testing.T) {
	run(t, func(t *testing.T, old *fixture) {
		old.addPolicy(1)
		f := newFixture(t, "b", old.blobs)
		f.deleteVM()
		f.AddVM("web", "h1", func(vm *atlas.VM) { vm.UID = old.vm.UID })
		must(f.serveKeys(t.Context(), "admin", "add", []string{old.keys.ownKey}))
		pass(discoveryInterval)
		f.has("0:Stored")
		f.addPolicy(1)
		f.has("0:Stored 0:Stored")
	})
}

func TestUnreadableDataIsNotBuiltOn(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.backUp("one")
		_, pack, _ := strings.Cut(f.blobs.files()[0], "/data/")
		f.blobs.fail(pack, syscall.EIO)
		f.change("one", func(b *atlas.Backup) { b.Status.VerifiedAt = time.Now().Add(-verifyInterval) })
		pass(stallTimeout + unreadableLimit)
		f.is("one", "warning Unreadable")
		f.backUp("two")
		pass(stallTimeout)
		f.matchesHost("two")
		verifiedAt := f.is("two").Status.VerifiedAt
		pass(stallTimeout + time.Minute)
		if verifiedAt.IsZero() || !f.is("two").Status.VerifiedAt.Equal(verifiedAt) {
			t.Error("the intact backup was not read exactly once")
		}
	})
}

func TestDamageThatBlocksCleanupNeedsAttention(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.backUp("one")
		f.backUp("two")
		f.blobs.Put(t.Context(), f.is("one").Status.Location, strings.NewReader("garbage"))
		f.delete(atlas.Backups.Kind, "two")
		f.is("one", "failing Damaged")
		f.backUp("three")
		f.is("one", "warning BlocksCleanup")
		f.delete(atlas.Backups.Kind, "three")
		f.delete(atlas.Backups.Kind, "one")
		f.leaksNothing()
	})
}

func TestRecoveredBackupsNeedAttentionOnceExpired(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		warns := func(want bool) {
			t.Helper()
			status := atlastest.Get(f.Region, atlas.BackupPolicies, "all").Status
			if atlas.IsTrue(status.Readiness, conditionRetentionHeld) != want {
				t.Fatalf("the conditions are %+v", status.Conditions)
			}
		}
		f.addPolicy(1)
		f.Update(MarkRestored)
		pass(time.Minute)
		warns(false)
		pass(time.Hour)
		warns(true)
		f.change(f.has("0:Stored 1:Stored")[0].Name, func(b *atlas.Backup) { b.Annotations = nil })
		pass(time.Minute)
		f.has("1:Stored")
		warns(false)
	})
}

func TestKernelAndInitrd(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		files := map[string]string{"kernel": noise() + noise(), "initrd": "modules"}
		f.host.Seed(f.vm.Status.ID, metalv1.VMSpec{MemoryMiB: 64, DiskMiB: 64, Image: metalv1.ImageSpec{
			Cmdline: "quiet",
			Kernel:  &metalv1.ImageSource{SHA256: files["kernel"]}, Initrd: &metalv1.ImageSource{SHA256: files["initrd"]},
		}})
		f.backUp("one")
		f.backUp("two")
		f.delete(atlas.Backups.Kind, "one")
		r := must(f.Open(t.Context(), f.is("two", "Stored")))
		if d := r.Description(); d.Boot.Cmdline != "quiet" || len(d.Files) != 2 || f.is("two").Status.AddedBytes != 0 {
			t.Errorf("the backup has %+v and added %d bytes", d, f.is("two").Status.AddedBytes)
		}
		read := func(name string) ([]byte, error) {
			file := must(r.File(t.Context(), name))
			defer file.Close()
			return io.ReadAll(file)
		}
		for name, want := range files {
			if string(must(read(name))) != want {
				t.Errorf("the %s has other content", name)
			}
		}
		os.Remove(f.blobs.files()[0])
		if _, err := read("kernel"); !errors.Is(err, atlas.ErrBackupDamaged) {
			t.Errorf("reading a lost kernel: %v", err)
		}
		f.is("two", "Damaged", "kernel")
	})
}

func TestMetricFollowsTheLastGoodBackup(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		registry := prometheus.NewPedanticRegistry()
		registry.MustRegister(f.Service)
		reports := func(want int64) {
			t.Helper()
			if got := must(registry.Gather())[0].GetMetric()[0]; got.GetGauge().GetValue() != float64(want) {
				t.Errorf("got %v, want %d", got, want)
			}
		}
		f.addPolicy(1)
		b := f.has("0:Stored")[0]
		reports(b.Status.TakenAt.Unix())
		f.corrupt()
		f.change(b.Name, func(b *atlas.Backup) { b.Spec.Verifications++ })
		pass(time.Minute)
		reports(0)
		f.deleteVM()
		pass(time.Minute)
		if got := must(registry.Gather()); len(got) > 0 {
			t.Errorf("a deleted VM has %v", got)
		}
	})
}

func TestBackupsThatMayShareDamageAreNotReady(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.backUp("one")
		f.backUp("two")
		release, _ := f.checks.acquire("other", slices.Repeat([]limit{{max: maxChecks}}, maxChecks)...)
		f.blobs.fail("commit", syscall.ECONNREFUSED)
		f.backUp("running")
		f.corrupt()
		f.read("one", boot)
		f.blobs.hook.Store(nil)
		pass(10 * time.Second)
		f.is("two", "warning Suspect")
		f.is("running", "warning Suspect")
		release()
		pass(time.Second)
		f.is("running", "failing Damaged")
	})
}

func TestBackupsAreNotReadyWithoutTheirStore(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addPolicy(1)
		name := f.has("0:Stored")[0].Name
		f.blobs.fail("", syscall.ECONNREFUSED)
		pass(time.Minute)
		if atlas.IsTrue(f.is(name, "warning StoreUnreachable", "refused").Status.Readiness, meta.ConditionReady) {
			t.Error("the backup is ready")
		}
		f.policyIs(reasonUnprotected, "unreachable")
		f.stop()
		f.blobs.hook.Store(nil)
		f.startWith(f.cfg)
		f.is(name, "healthy Stored")
		os.RemoveAll(string(f.blobs.Dir))
		pass(time.Minute)
		f.is(name, "failing BlobMissing")
	})
}

func TestRollbackThatLosesProtectionPrunesNothing(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addPolicy(1)
		name := f.has("0:Stored")[0].Name
		earlier := must(view(t.Context(), f.Store, func(r store.Reader) ([]byte, error) { return r.Blob(sequenceBlob) }))
		f.change(name, func(b *atlas.Backup) { b.Annotations = map[string]string{meta.AnnotationProtected: "true"} })
		pass(time.Minute)
		f.stop()
		f.change(name, func(b *atlas.Backup) { b.Annotations = nil })
		f.Update(func(tx store.Tx) error { return tx.PutBlob(sequenceBlob, earlier) })
		f.startWith(f.cfg)
		pass(time.Hour)
		f.deleteVM()
		for _, b := range f.has("0:Stored 1:Stored") {
			f.delete(atlas.Backups.Kind, b.Name)
		}
		pass(time.Minute)
		f.leaksNothing()
	})
}

func TestFullStoreKeepsWhatRetentionPromises(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.addPolicy(3)
		pass(2 * time.Hour)
		f.blobs.full.Store(true)
		pass(time.Hour + firstRetry)
		failed := f.has("0:Stored 1:Stored 2:Stored 3:Failed 3:Pending")[3]
		f.is(failed.Name, "failing Failed", "lower spec.retention")
		f.policyIs(reasonUnprotected, failed.Name)
		atlastest.Edit(f.Region, atlas.BackupPolicies, "all", func(p *atlas.BackupPolicy) { p.Spec.Retention.Last = 1 })
		pass(10 * time.Second)
		f.has("2:Stored 3:Failed 3:Pending")
		f.blobs.full.Store(false)
		pass(5 * time.Minute)
		f.policyIs(reasonProtected, "")
	})
}

func TestLongCopyYieldsToOnlySomeSnapshots(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.Run(snapshots.New(f.Store, f.Connect).Add)
		f.breakStreams(atlastest.StallStream, boot)
		f.backUp("one")
		for i, name := range []string{"a", "b", "c"} {
			in := &atlasv1.VMSnapshot{Metadata: meta.Metadata{Name: name}, Spec: atlasv1.VMSnapshotSpec{VirtualMachine: "web"}}
			must(snapshots.Definition().Create(t.Context(), f.Store, resource.Request{}, in))
			pass(time.Minute)
			status := atlastest.Get(f.Region, atlas.Snapshots, name).Status
			if status.TakenAt.IsZero() != (i == maxInterruptions) {
				t.Errorf("snapshot %s is %+v", name, status)
			}
		}
		f.host.Intercept(nil)
		pass(stallTimeout)
		f.matchesHost("one")
	})
}
