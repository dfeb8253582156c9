package failover_test

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/failover"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// pool is a shared pool with the record of one VM.
type pool struct {
	mu     sync.Mutex
	record []byte
	saves  int
	// variables is the object with the UEFI variables.
	variables []byte
}

// host is a Manager with simulated surroundings. The mutex of its pool guards them.
type host struct {
	*failover.Manager
	t    *testing.T
	pool *pool
	vms  *vm.Manager

	// fault is the result of every request to the pool.
	fault error
	// revoked is a namespace whose key the pool refuses, and hardwareFault is why the host cannot boot a VM.
	revoked       string
	hardwareFault error
	state         storage.AllDeviceState
	isolated      map[int]bool
	attendedAt    time.Time
	// socket is the TPM socket of the only VM, or nil.
	socket *socket
	// permitted is set while the saver of the UEFI variables may write.
	permitted bool
}

func newHost(t *testing.T, p *pool) *host {
	h := &host{t: t, pool: p, isolated: map[int]bool{}}
	s := testkit.Store(t, vm.Records.Kind, vm.VolumeRecords.Kind)
	h.vms = vm.NewManager(vm.ManagerConfig{Store: s, Host: h, Architecture: "amd64"})
	h.Manager = &failover.Manager{
		Store: s, Host: h, Pool: h, Files: h, Network: h, Unattended: h.unattended, Logger: slog.New(slog.DiscardHandler),
		Architecture: "amd64", CheckHardware: func(context.Context, vm.Hardware) error { return h.hardwareFault }}
	controllers := reconcile.New(s, nil, nil)
	h.must(controllers.Add(h.Saver()))
	testkit.Run(t, controllers.Run)
	testkit.Run(t, h.Run)
	return h
}

func (h *host) must(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

func (h *host) lock() (unlock func()) {
	h.pool.mu.Lock()
	return h.pool.mu.Unlock
}

// after calls f with the mutex held, and then lets d pass.
func (h *host) after(f func(), d time.Duration) {
	unlock := h.lock()
	f()
	unlock()
	<-time.After(d)
	synctest.Wait()
}

func (h *host) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{MemoryMiB: 4096, VirtualMachineCount: 10}, nil
}

func (h *host) SaveRecord(_ context.Context, _, _ string, data []byte) error {
	defer h.lock()()
	if h.fault == nil {
		h.pool.record = data
		h.pool.saves++
	}
	return h.fault
}

func (h *host) LoadRecord(context.Context, string, string) ([]byte, error) {
	defer h.lock()()
	return h.pool.record, h.fault
}

func (h *host) CheckAccess(_ context.Context, disk vm.SharedDisk) error {
	defer h.lock()()
	if disk.Namespace == h.revoked {
		return ceph.ErrDenied
	}
	return h.fault
}

func (h *host) LiveStateVersion(string) string {
	defer h.lock()()
	return string(h.state.Live.TPM) + string(h.state.Live.FirmwareVars)
}

func (h *host) ReadAllState(*vm.Record) (storage.AllDeviceState, error) {
	defer h.lock()()
	return h.state, nil
}

func (h *host) InstallAllState(_ *vm.Record, all storage.AllDeviceState) error {
	defer h.lock()()
	h.state = all
	return nil
}

func (h *host) SetIsolated(_ context.Context, slot int, isolated bool) error {
	defer h.lock()()
	h.isolated[slot] = isolated
	return nil
}

func (h *host) Isolated(slot int) bool {
	defer h.lock()()
	return h.isolated[slot]
}

func (h *host) IsolatedSlots() (slots []int) {
	defer h.lock()()
	for slot, isolated := range h.isolated {
		if isolated {
			slots = append(slots, slot)
		}
	}
	return slots
}

// unattended returns 0 while attendedAt is zero.
func (h *host) unattended() time.Duration {
	defer h.lock()()
	if h.attendedAt.IsZero() {
		return 0
	}
	return time.Since(h.attendedAt)
}

func image(url string) metalv1.ImageSpec {
	rootFS := &metalv1.ImageSource{URL: url, SHA256: strings.Repeat("a", 64)}
	return metalv1.ImageSpec{Ref: "debian", Architecture: "amd64", Boot: metalv1.BootDisk, RootFS: rootFS}
}

// runVM creates the running VM "a" with a TPM, a restore point and the volumes "x" and "y".
func (h *host) runVM() {
	spec := metalv1.VMSpec{
		CPUMillicores: 1000, MemoryMiB: 1024, DiskMiB: 1024, Image: image("https://old.test"), StoragePool: "ceph",
		Network: metalv1.NetworkSpec{PublicIPv4: netip.MustParseAddr("192.0.2.1"), Failover: true},
	}
	for _, id := range []string{"x", "y"} {
		volume := &vm.VolumeRecord{Name: id}
		volume.Spec = vm.Volume{State: metalv1.VolumeReady, SizeMiB: 100, StoragePool: "ceph", Manifest: "about " + id}
		h.must(h.Store.Update(h.t.Context(), func(tx store.Tx) error { return vm.VolumeRecords.Create(tx, volume) }))
		spec.Volumes = append(spec.Volumes, metalv1.VolumeAttachment{ID: id, Name: id})
	}
	_, err := h.vms.Create(h.t.Context(), "a", spec)
	h.must(err)
	h.edit(func(r *vm.Record) {
		r.Spec.RestorePoints = []vm.RestorePoint{{ID: "first", Layers: map[string]int{metalv1.BootDiskName: 1}}}
		r.Status.Checkpoint = vm.Checkpoint{HasDisk: true, Process: &spec.Compute, Hardware: &vm.Hardware{UUID: "uuid", Devices: metalv1.Devices{TPM: true}}}
	})
}

func (h *host) get() *vm.Record {
	h.t.Helper()
	r, err := vm.Load(h.t.Context(), h.Store, "a")
	h.must(err)
	return r
}

func (h *host) edit(f func(*vm.Record)) {
	r := h.get()
	f(r)
	h.must(h.Store.Update(h.t.Context(), func(tx store.Tx) error { return vm.Records.Update(tx, r) }))
	synctest.Wait()
}

func recovered(id string, sizeMiB int64) metalv1.RecoveredVolume {
	return metalv1.RecoveredVolume{ID: id, Name: id, SizeMiB: sizeMiB, StoragePool: "ceph"}
}

func TestRecover(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		shared := &pool{}
		lost, destination := newHost(t, shared), newHost(t, shared)
		lost.runVM()
		lost.after(func() { lost.state.Live.TPM = []byte("sealed later") }, 3*time.Second)

		recovery := metalv1.Recovery{
			StoragePool: "ceph", Image: new(image("https://new.test")), Network: metalv1.NetworkSpec{PublicIPv4: netip.MustParseAddr("192.0.2.2")},
			Volumes: []metalv1.RecoveredVolume{recovered("y", 50), recovered("z", 70)},
		}
		r, err := destination.Recover(t.Context(), "a", recovery)
		destination.must(err)
		old := lost.get()
		if vm.IdentityOf(r) != vm.IdentityOf(old) || r.UID != old.UID || !reflect.DeepEqual(r.Spec.RestorePoints, old.Spec.RestorePoints) {
			t.Errorf("the VM has become %+v", r)
		}
		if r.Spec.Power != metalv1.PowerStopped || r.Spec.Network.PublicIPv4 != recovery.Network.PublicIPv4 || r.Spec.Image.RootFS.URL != "https://new.test" {
			t.Errorf("the VM has outdated settings: %+v", r.Spec)
		}
		if r.Spec.Epoch() <= old.Spec.Epoch() || !r.Status.Checkpoint.HasDisk || !r.Status.Checkpoint.HasRun {
			t.Errorf("got the epoch %d and %+v", r.Spec.Epoch(), r.Status.Checkpoint)
		}
		want := []vm.Attachment{old.Spec.Attachments[1], {VolumeAttachment: recovery.Volumes[1].VolumeAttachment, LUN: 3, SizeMiB: 70, StoragePool: "ceph"}}
		if !slices.Equal(r.Spec.Attachments, want) {
			t.Errorf("got the volumes %+v, want %+v", r.Spec.Attachments, want)
		}
		if _, err := destination.Recover(t.Context(), "a", recovery); !errors.Is(err, vm.ErrConflict) {
			t.Errorf("a second recovery gives %v", err)
		}

		// The new host must not save its empty state over the one that it has yet to install.
		destination.after(func() {}, time.Minute)
		destination.must(destination.InstallState(t.Context(), r))
		if tpm := destination.LiveStateVersion("a"); tpm != "sealed later" || destination.get().Spec.Recovering {
			t.Errorf("the TPM has %q", tpm)
		}
	})
}

func TestRecoverKeepsAGuestOffThatPoweredItselfOff(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		shared := &pool{}
		lost, destination := newHost(t, shared), newHost(t, shared)
		lost.runVM()
		lost.must(lost.Store.Update(t.Context(), func(tx store.Tx) error { return vm.SetPoweredOff(tx, "a") }))
		synctest.Wait()
		r, err := destination.Recover(t.Context(), "a", metalv1.Recovery{StoragePool: "ceph"})
		destination.must(err)
		if r.Spec.Power != metalv1.PowerRunning || vm.PowerState(r) != metalv1.StateStopped {
			t.Errorf("the VM should be %s, and its desired power state is %s", vm.PowerState(r), r.Spec.Power)
		}
	})
}

func TestRecoverRefusesADamagedRecord(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, &pool{record: []byte("damaged")})
		if _, err := h.Recover(t.Context(), "a", metalv1.Recovery{StoragePool: "ceph"}); !errors.Is(err, vm.ErrConflict) {
			t.Errorf("got %v", err)
		}
	})
}

func TestRecoverRefusesAVMThatCouldNotBoot(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		shared := &pool{}
		lost, destination := newHost(t, shared), newHost(t, shared)
		lost.runVM()
		destination.hardwareFault = vm.ErrUnsupportedHardware
		if _, err := destination.Recover(t.Context(), "a", metalv1.Recovery{StoragePool: "ceph"}); !errors.Is(err, vm.ErrUnsupportedHardware) {
			t.Errorf("a host without the hardware gives %v", err)
		}
		destination.hardwareFault = nil
		destination.Architecture = "arm64"
		if _, err := destination.Recover(t.Context(), "a", metalv1.Recovery{StoragePool: "ceph"}); !errors.Is(err, vm.ErrConflict) {
			t.Errorf("a host of another architecture gives %v", err)
		}
	})
}

func TestRecoverRefusesAPathAsTheNameOfADisk(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		shared := &pool{}
		lost, destination := newHost(t, shared), newHost(t, shared)
		lost.runVM()
		recoverWith := func(name string) error {
			lost.edit(func(r *vm.Record) {
				r.Spec.Restore = vm.Restore{State: metalv1.RestoreCommitted, Disks: []metalv1.DiskSize{{Name: name}}}
			})
			_, err := destination.Recover(t.Context(), "a", metalv1.Recovery{StoragePool: "ceph"})
			return err
		}
		if _, invalid := errors.AsType[*vm.InvalidError](recoverWith("../../b/disk.1.qcow2")); !invalid {
			t.Fatal("the record was accepted")
		}
		destination.must(recoverWith(metalv1.BootDiskName))
	})
}

func TestRecordIsSavedOnlyWhenNecessary(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, &pool{})
		h.runVM()
		wantSaves := func(want int, when string) {
			t.Helper()
			defer h.lock()()
			if h.pool.saves != want {
				t.Fatalf("%s: got %d saves, want %d", when, h.pool.saves, want)
			}
		}
		h.after(func() {}, time.Hour)
		wantSaves(1, "at rest")

		h.after(func() { h.fault = vm.ErrStorageUnavailable }, 0)
		h.edit(func(r *vm.Record) { r.Spec.Hostname = "changed" })
		if err := h.Save(t.Context(), "a"); !errors.Is(err, vm.ErrStorageUnavailable) {
			t.Errorf("a save during an outage gives %v", err)
		}
		h.after(func() {}, time.Minute)
		during := h.Fault(h.get())
		h.after(func() { h.fault = nil }, time.Minute)
		if after := h.Fault(h.get()); during == nil || after != nil {
			t.Errorf("the fault is %v during the outage, and %v after it", during, after)
		}
		wantSaves(2, "after an outage")
		h.after(func() {}, 7*time.Hour)
		wantSaves(3, "hours later")

		h.edit(func(r *vm.Record) {
			r.Spec.Lock = &vm.Lock{}
			r.Spec.Hostname = "migrating"
		})
		wantSaves(3, "during a migration")
	})
}

func TestDiscard(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, &pool{})
		h.runVM()
		h.edit(func(r *vm.Record) { r.Spec.StoragePool = "" })
		if _, err := h.Discard(t.Context(), "a"); !errors.Is(err, vm.ErrConflict) {
			t.Fatalf("discarding a local disk gives %v", err)
		}
		h.edit(func(r *vm.Record) { r.Spec.StoragePool = "ceph" })
		for range 2 {
			_, err := h.Discard(t.Context(), "a")
			h.must(err)
		}
		// The guest of a deleted VM with volumes would otherwise get time to shut down.
		if step := vm.Decide(h.get(), vm.Observation{Instance: vm.Instance{State: vm.Running}}, time.Now()); step.Action != vm.DoRemoveRuntime {
			t.Errorf("the next step is to %s", step.Action)
		}
	})
}

func TestRelease(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, &pool{})
		h.runVM()
		h.edit(func(r *vm.Record) { r.Status.StartedAt = new(time.Now()) })
		if _, err := h.Release(t.Context(), "a"); !errors.Is(err, vm.ErrConflict) {
			t.Fatalf("releasing a running VM gives %v", err)
		}
		h.edit(func(r *vm.Record) { r.Status.StartedAt = nil })
		var intact []byte
		h.after(func() { intact, h.pool.record = h.pool.record, []byte("damaged") }, 0)
		if _, err := h.Release(t.Context(), "a"); !errors.Is(err, vm.ErrConflict) {
			t.Fatalf("releasing the only usable copy gives %v", err)
		}
		h.after(func() { h.pool.record = intact }, 0)
		for range 2 {
			_, err := h.Release(t.Context(), "a")
			h.must(err)
		}
		if r := h.get(); !r.Deleting() || !r.Spec.Released {
			t.Fatalf("the VM has become %+v", r)
		}
		_, err := h.Discard(t.Context(), "a")
		h.must(err)
		if h.get().Spec.Released {
			t.Error("the teardown on a fenced host would wait for the pool")
		}
	})
}

func TestSlotDoesNotInheritIsolation(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		h := newHost(t, &pool{})
		h.runVM()
		h.edit(func(r *vm.Record) { r.Spec.StoragePool = "" })
		slot := h.get().Spec.Slot
		h.after(func() { h.isolated = map[int]bool{slot: true, slot + 1: true} }, 5*time.Second)
		if slots := h.IsolatedSlots(); len(slots) > 0 {
			t.Errorf("the slots %v are isolated", slots)
		}
	})
}

func TestOneRevokedKeyDoesNotKeepVMsIsolated(t *testing.T) {
	for _, revoked := range []string{"a", "b"} {
		bubble.Test(t, func(t *testing.T) {
			h := newHost(t, &pool{})
			h.runVM()
			other := &vm.Record{Name: "b", Spec: h.get().Spec, Status: h.get().Status}
			other.Spec.Slot++
			h.must(h.Store.Update(t.Context(), func(tx store.Tx) error { return vm.Records.Create(tx, other) }))
			h.after(func() {
				h.revoked = metalv1.VMNamespace(revoked)
				h.attendedAt = time.Now()
			}, 30*time.Second)
			if slots := h.IsolatedSlots(); len(slots) > 0 {
				t.Errorf("without the key of %s, the slots %v are isolated", revoked, slots)
			}
		})
	}
}

func TestIsolation(t *testing.T) {
	for name, test := range map[string]struct {
		fault             error
		attended, without bool
		want              bool
	}{
		"only the server is gone":   {},
		"only the pool is gone":     {fault: ceph.ErrUnavailable, attended: true},
		"both are gone":             {fault: ceph.ErrUnavailable, want: true},
		"the host is blocked":       {fault: ceph.ErrBlocked, want: true},
		"the key has been deleted":  {fault: ceph.ErrDenied, want: true},
		"the command fails":         {fault: ceph.ErrNotInstalled},
		"the VM does not fail over": {fault: ceph.ErrBlocked, without: true},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				h := newHost(t, &pool{})
				h.runVM()
				h.edit(func(r *vm.Record) { r.Spec.Network.Failover = !test.without })
				check := func(want bool, when string) {
					t.Helper()
					if got := h.Isolated(h.get().Spec.Slot); got != want {
						t.Errorf("%s: isolated is %t", when, got)
					}
				}
				h.after(func() {
					h.fault = test.fault
					if !test.attended {
						h.attendedAt = time.Now()
					}
				}, 30*time.Second)
				check(test.want, "after the fault")
				h.after(func() { h.attendedAt = time.Time{} }, time.Minute)
				check(test.want, "once the server is back")
				h.after(func() { h.fault = nil }, 10*time.Second)
				check(false, "once the pool is back")
			})
		})
	}
}
