package controller_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/metaltest"
	"freehold.dev/freehold/internal/metal/vm"
)

func (r *fixture) transact(f func(store.Tx) error) {
	r.t.Helper()
	if err := r.store.Update(context.Background(), f); err != nil {
		r.t.Fatalf("%v", err)
	}
}

// withVolumes returns a host with the volumes "x" and "y" of 100 MiB, and a running VM "a" that has "x".
func withVolumes(t *testing.T) *fixture {
	t.Helper()
	r := newFixture(t)
	for _, id := range []string{"x", "y"} {
		r.host.Volumes[id] = &metaltest.Volume{}
		volume := &vm.VolumeRecord{Name: id, Spec: vm.Volume{State: metalv1.VolumeReady, SizeMiB: 100}}
		r.transact(func(tx store.Tx) error { return vm.VolumeRecords.Create(tx, volume) })
	}
	r.running("a")
	r.setVolumes("a", "x")
	r.wantPlugged("a", "x:100")
	return r
}

func attachments(ids ...string) (all []metalv1.VolumeAttachment) {
	for _, id := range ids {
		all = append(all, metalv1.VolumeAttachment{ID: id, Name: id})
	}
	return all
}

func (r *fixture) setVolumes(id string, volumes ...string) {
	r.t.Helper()
	ok[*vm.Record](r)(r.SetVolumes(context.Background(), id, attachments(volumes...)))
	r.settle()
}

// wantPlugged checks the volumes of a VM's process, which it takes as ID:MiB.
func (r *fixture) wantPlugged(id string, want ...string) {
	r.t.Helper()
	var got []string
	for _, v := range r.host.Plugged(id) {
		got = append(got, fmt.Sprintf("%s:%d", v.ID, v.SizeMiB))
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		r.t.Fatalf("%s has the volumes %v, want %v; it is %s", id, got, want, describe(r.get(id).Status))
	}
	r.checkInvariants()
}

func (r *fixture) wantStoredFault(id string, state metalv1.State, text string) {
	r.t.Helper()
	s := r.get(id).Status
	if s.State != state || s.Error == nil || !strings.Contains(s.Error.Message, text) {
		r.t.Fatalf("%s is %s, want it %s with the error %q", id, describe(s), state, text)
	}
}

func TestVolumeGrowsAndOutlivesItsVM(t *testing.T) {
	r := withVolumes(t)
	r.transact(func(tx store.Tx) error {
		volume := ok[*vm.VolumeRecord](r)(vm.GetVolume(tx, "x"))
		volume.Spec.SizeMiB = 200
		return errors.Join(vm.UpdateAttachment(tx, volume), vm.VolumeRecords.Update(tx, volume))
	})
	r.settle()
	r.wantPlugged("a", "x:200")

	if err := r.Delete(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	spec := testSpec()
	spec.Volumes = attachments("x")
	if _, err := r.Create(t.Context(), "b", spec); !errors.Is(err, vm.ErrConflict) {
		t.Fatalf("attach a volume whose VM still has a process: %v", err)
	}
	r.settle()
	r.host.OnLaunch = func(_ string, m vm.Machine) {
		if len(m.Volumes) != 1 {
			t.Error("the guest booted without its volume")
		}
	}
	r.create("b", spec)
	r.settle()
	r.wantPlugged("b", "x:200")
}

func TestDeletedGuestGetsTimeToFlushItsVolumes(t *testing.T) {
	for name, delay := range map[string]func(*metaltest.Host){
		"slow": func(h *metaltest.Host) { h.IgnorePowerButton("a", true) },
		"hung": func(h *metaltest.Host) { h.Hang("a") },
	} {
		r := withVolumes(t)
		delay(r.host)
		if err := r.Delete(t.Context(), "a"); err != nil {
			t.Fatal(err)
		}
		r.advance(vm.ShutdownGrace - time.Second)
		if r.get("a") == nil {
			t.Fatalf("the %s guest was killed early", name)
		}
		r.start()
		r.advance(2 * time.Second)
		if r.get("a") != nil {
			t.Fatalf("the %s guest was not killed at the deadline", name)
		}
	}
}

func TestMountedVolumeStaysAttached(t *testing.T) {
	for name, release := range map[string]func(*fixture){
		"unmount": func(r *fixture) { r.host.Volumes["x"].MountPoint = "" },
		"stop":    func(r *fixture) { ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped)) },
	} {
		t.Run(name, func(t *testing.T) {
			r := withVolumes(t)
			r.running("b")
			r.host.Volumes["x"].MountPoint = "/data"
			r.setVolumes("a", "y")
			r.advance(10 * time.Second)
			r.wantPlugged("a", "x:100", "y:100")
			r.wantStoredFault("a", metalv1.StateRunning, `volume x is mounted at "/data"`)
			if _, err := r.SetVolumes(t.Context(), "b", attachments("x")); !errors.Is(err, vm.ErrConflict) {
				t.Fatalf("attach the volume to a second VM: %v", err)
			}
			r.transact(func(tx store.Tx) error {
				if _, err := vm.LockSource(tx, "a", "m"); !errors.Is(err, vm.ErrConflict) {
					t.Errorf("migrate during the detach: %v", err)
				}
				return nil
			})
			release(r)
			r.advance(10 * time.Second)
			r.setVolumes("b", "x")
			r.wantPlugged("b", "x:100")
		})
	}
}

func TestDetachWaitsForAnAgentThatRestarts(t *testing.T) {
	r := withVolumes(t)
	r.host.Volumes["x"].MountPoint = "/data"
	r.setVolumes("a")
	r.host.IgnoreUpdates("a", true)
	r.start()
	r.advance(10 * time.Second)
	r.wantPlugged("a", "x:100")
	r.wantStoredFault("a", metalv1.StateRunning, "does not respond")
}

func TestOnlyAnAgentConfirmsAnUnmount(t *testing.T) {
	r := withVolumes(t)
	record := r.get("a")
	for _, test := range []struct {
		mountPoint    string
		noAgent, want bool
	}{{"", false, true}, {"/data", false, false}, {"", true, false}} {
		r.host.Volumes["x"].MountPoint = test.mountPoint
		r.host.IgnoreUpdates("a", test.noAgent)
		if got := r.c.IsUnmounted(t.Context(), record, record.Spec.Attachments[0].LUN); got != test.want {
			t.Errorf("%+v: got %v", test, got)
		}
	}
}

func TestPausedGuestKeepsItsVolume(t *testing.T) {
	r := withVolumes(t)
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerPaused))
	r.setVolumes("a")
	r.wantStoredFault("a", metalv1.StatePaused, "resume or stop")
	r.setVolumes("a", "x")
	r.want(r.get("a"), metalv1.StatePaused)
}

func TestNextVolumeGetsAnotherLUN(t *testing.T) {
	r := withVolumes(t)
	former := r.host.Plugged("a")[0].LUN
	r.setVolumes("a")
	r.setVolumes("a", "y")
	if r.host.Plugged("a")[0].LUN == former {
		t.Fatal("late writes to the detached volume would reach its successor")
	}
}

func TestVMDoesNotBootWithoutItsVolume(t *testing.T) {
	r := withVolumes(t)
	delete(r.host.Volumes, "x")
	r.reboot()
	r.advance(5 * time.Second)
	r.wantStoredFault("a", metalv1.StateFailed, "volume x is missing")
	r.setVolumes("a")
	r.want(r.get("a"), metalv1.StateRunning)
}

func TestTeardownAfterMigration(t *testing.T) {
	for _, keep := range []bool{false, true} {
		r := withVolumes(t)
		r.transact(func(tx store.Tx) error {
			_, err := vm.LockSource(tx, "a", "m")
			if keep {
				err = errors.Join(err, vm.KeepVolumes(tx, "a"))
			}
			_, deleteErr := tx.Delete(vm.Records.Kind.Name, "a", 0)
			return errors.Join(err, deleteErr)
		})
		r.settle()
		r.running("b")
		_, err := r.SetVolumes(t.Context(), "b", attachments("x"))
		if _, hasFile := r.host.Volumes["x"]; hasFile != keep || (err == nil) != keep {
			t.Errorf("keep = %t, but the file's presence is %t, and attaching it returns %v", keep, hasFile, err)
		}
	}
}

func TestVolumeSwapSurvivesACrashAtEachCall(t *testing.T) {
	r := withVolumes(t)
	for crashAt := 1; ; crashAt++ {
		calls := 0
		r.host.Inject = func(string) metaltest.Fault {
			calls++
			return metaltest.Fault{CrashAfter: calls == crashAt}
		}
		next := []string{"x", "y"}[crashAt%2]
		r.setVolumes("a", next)
		r.wantPlugged("a", next+":100")
		r.want(r.get("a"), metalv1.StateRunning)
		if calls < crashAt {
			return
		}
	}
}

func TestRetryOfADiskChangeWaitsForAnExport(t *testing.T) {
	r := withVolumes(t)
	delete(r.host.Volumes, "y")
	r.setVolumes("a", "x", "y")
	r.host.Volumes["y"] = &metaltest.Volume{}
	r.exporting = true
	r.host.Advance(vm.MaxRetryDelay)
	r.wake("a")
	r.settle()
	r.wantStoredFault("a", metalv1.StateRunning, "waits for the backup")
	r.exporting = false
	r.host.Advance(vm.MaxRetryDelay)
	r.wake("a")
	r.settle()
	r.wantPlugged("a", "x:100", "y:100")
	r.host.IgnoreUpdates("a", true) // the guest has no agent to wait for
	r.setVolumes("a", "x")
	r.wantPlugged("a", "x:100")
}
