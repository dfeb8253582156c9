package controller_test

import (
	"slices"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/metaltest"
	"freehold.dev/freehold/internal/metal/vm"
)

var (
	sharedBoot = metalv1.VMNamespace("a")
	sharedX    = metalv1.VolumeNamespace("x")
)

// withSharedDisks returns a host with a running VM "a" whose boot disk and volume "x" are shared.
func withSharedDisks(t *testing.T) *fixture {
	t.Helper()
	r := newFixture(t)
	r.host.Volumes["x"] = &metaltest.Volume{}
	volume := &vm.VolumeRecord{Name: "x", Spec: vm.Volume{State: metalv1.VolumeReady, SizeMiB: 100, StoragePool: "ceph"}}
	r.transact(func(tx store.Tx) error { return vm.VolumeRecords.Create(tx, volume) })
	spec := testSpec()
	spec.StoragePool = "ceph"
	spec.Volumes = attachments("x")
	r.create("a", spec)
	r.settle()
	r.host.FinishDownloads()
	r.settle()
	r.want(r.get("a"), metalv1.StateRunning)
	r.wantOpen(sharedBoot, sharedX)
	return r
}

func (r *fixture) wantOpen(namespaces ...string) {
	r.t.Helper()
	if got := r.host.OpenSharedDisks(); !slices.Equal(got, namespaces) {
		r.t.Fatalf("the host has %v open, want %v", got, namespaces)
	}
	r.checkInvariants()
}

func (r *fixture) holderOf(volume string) (id string) {
	r.transact(func(tx store.Tx) error {
		id = ok[*vm.VolumeRecord](r)(vm.GetVolume(tx, volume)).Spec.VM
		return nil
	})
	return id
}

func TestSharedDisksAreOpenOnlyWhileTheVMRuns(t *testing.T) {
	r := withSharedDisks(t)
	for crashAt := 1; ; crashAt++ {
		calls := 0
		r.host.Inject = func(string) metaltest.Fault {
			calls++
			return metaltest.Fault{CrashAfter: calls == crashAt}
		}
		ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
		r.advance(vm.ShutdownGrace)
		r.want(r.get("a"), metalv1.StateStopped)
		r.wantOpen()
		ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerRunning))
		r.advance(vm.MaxRetryDelay)
		r.want(r.get("a"), metalv1.StateRunning)
		r.wantOpen(sharedBoot, sharedX)
		if calls < crashAt {
			return
		}
	}
}

// A write that is pending during an outage could land after another host has begun to use the disk.
func TestSharedDiskIsNotGivenUpDuringAnOutage(t *testing.T) {
	for name, test := range map[string]struct {
		request  func(*fixture)
		released func(*fixture) bool
	}{
		"detach": {
			request:  func(r *fixture) { r.setVolumes("a") },
			released: func(r *fixture) bool { return r.holderOf("x") == "" },
		},
		"deletion": {
			request:  func(r *fixture) { ok[any](r)(nil, r.Delete(t.Context(), "a")) },
			released: func(r *fixture) bool { return r.holderOf("x") == "" },
		},
		"cold migration": {
			request: func(r *fixture) {
				r.transact(func(tx store.Tx) error {
					ok[*vm.Record](r)(vm.LockSource(tx, "a", "m"))
					return vm.SetHold(tx, "a", vm.HoldStopped)
				})
			},
			released: func(r *fixture) bool { return r.get("a").Status.Checkpoint.HoldApplied },
		},
	} {
		t.Run(name, func(t *testing.T) {
			r := withSharedDisks(t)
			r.host.PoolDown = true
			test.request(r)
			r.advance(2 * vm.ShutdownGrace)
			if fault := r.get("a").Status.Error; test.released(r) || fault == nil || fault.Code != metalv1.CodeUnavailable {
				t.Fatalf("during the outage, the VM is %s, and released = %t", describe(r.get("a").Status), test.released(r))
			}
			r.host.PoolDown = false
			r.advance(vm.AddressRetryInterval) // far below the backoff of other failures
			if !test.released(r) || slices.Contains(r.host.OpenSharedDisks(), sharedX) {
				t.Fatalf("after the outage, released = %t, and %v are open", test.released(r), r.host.OpenSharedDisks())
			}
			r.checkInvariants()
		})
	}
}

func TestBootDiskIsDiscardedDuringAnOutage(t *testing.T) {
	r := withSharedDisks(t)
	r.setVolumes("a")
	r.host.PoolDown = true
	ok[any](r)(nil, r.Delete(t.Context(), "a"))
	r.settle()
	if left := r.records(); len(left) > 0 {
		t.Errorf("the VM is %s", describe(left[0].Status))
	}
	r.wantOpen()
}

// Another host could not recover a guest that has run before its hardware was saved.
func TestSharedVMIsSavedBeforeItStarts(t *testing.T) {
	r := withSharedDisks(t)
	r.host.Inject = func(call string) metaltest.Fault { return metaltest.Fault{FailBefore: call == "Shared.Save"} }
	ok[*vm.Record](r)(r.Restart(t.Context(), "a"))
	r.advance(vm.MaxRetryDelay)
	if state := r.get("a").Status.State; state != metalv1.StateFailed {
		t.Fatalf("the VM is %s", state)
	}
	r.host.Inject = nil
	r.advance(vm.MaxRetryDelay)
	r.want(r.get("a"), metalv1.StateRunning)
}

// The host is not fenced, so a late write could reach a disk that the next host is using.
func TestReleasedCopyWaitsForItsWrites(t *testing.T) {
	r := withSharedDisks(t)
	r.host.PoolDown = true
	r.transact(func(tx store.Tx) error {
		record, err := vm.Get(tx, "a")
		if err != nil {
			return err
		}
		record.Status.StartedAt = nil // as if the guest had only just started
		if err := vm.Records.Update(tx, record); err != nil {
			return err
		}
		_, err = vm.Release(tx, "a")
		return err
	})
	r.advance(vm.MaxRetryDelay)
	if len(r.records()) == 0 || len(r.host.OpenSharedDisks()) < 2 {
		t.Fatalf("the host has %v, and only %v are open", r.records(), r.host.OpenSharedDisks())
	}
	r.host.PoolDown = false
	r.advance(vm.MaxRetryDelay)
	r.wantOpen()
	if len(r.records()) > 0 {
		t.Errorf("the host still has %v", r.records())
	}
}

func TestStaleCopyIsDiscardedDuringAnOutage(t *testing.T) {
	r := withSharedDisks(t)
	r.host.PoolDown = true
	r.transact(func(tx store.Tx) error {
		_, err := vm.Discard(tx, "a")
		return err
	})
	r.settle()
	r.wantOpen()
	if len(r.records()) > 0 || r.holderOf("x") != "" {
		t.Errorf("the host still has %v", r.records())
	}
}
