package controller_test

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/metaltest"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestStartVM(t *testing.T) {
	r := newFixture(t)
	r.create("a", testSpec())
	r.settle()
	if rec := r.get("a"); rec.Status.State != metalv1.StateCreated || rec.Status.Phase != metalv1.PhaseImage || rec.Status.Generation != 0 {
		t.Fatalf("status during the download: %s", describe(rec.Status))
	}
	r.host.FinishDownloads()
	r.settle()
	rec := r.get("a")
	r.want(rec, metalv1.StateRunning)
	if !r.host.Console("a") || rec.Status.StartedAt == nil || !slices.Equal(rec.Status.Addresses, []string{"192.168.0.2"}) {
		t.Fatalf("console %v, started %v, addresses %v", r.host.Console("a"), rec.Status.StartedAt, rec.Status.Addresses)
	}
	if seed, served, _ := r.host.GuestData("a"); seed.Hostname != "a" || seed.UID != uidBase+1 || served.Digest() != seed.Digest() {
		t.Fatalf("seed has %+v, metadata service has %+v", seed, served)
	}
}

func TestIdleVMCausesNoWrites(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.host.SetDiskUsage("a", 1<<20)
	r.advance(time.Minute)
	rec := r.get("a")
	calls, runs := r.host.Calls(), r.runs
	r.host.SetDiskUsage("a", 16<<20)
	r.advance(10 * time.Minute)
	calls, runs = r.host.Calls()-calls, r.runs-runs
	if again := r.get("a"); again.Revision != rec.Revision {
		t.Fatalf("idle VM was written: %s, then %s", describe(rec.Status), describe(again.Status))
	}
	// Each pass checks the process, disk and console, and occasionally the network.
	if runs < 10 || calls > 3*runs+4 {
		t.Fatalf("%d calls in %d runs", calls, runs)
	}
	r.host.SetDiskUsage("a", 17<<20)
	r.advance(time.Minute)
	if used := r.get("a").Status.DiskUsedMiB; used != 17 {
		t.Fatalf("disk usage = %d MiB, want 17", used)
	}
}

func TestStoppedVMResources(t *testing.T) {
	r := newFixture(t)
	spec := testSpec()
	spec.Power = metalv1.PowerStopped
	rec := r.create("a", spec)
	r.settle()
	r.host.FinishDownloads()
	r.settle()
	r.want(r.get("a"), metalv1.StateStopped)
	if left := r.host.Resources("a", rec.Spec.Slot); !slices.Equal(sorted(left), []string{"disk", "image"}) {
		t.Fatalf("resources = %v", left)
	}
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerRunning))
	r.settle()
	r.want(r.get("a"), metalv1.StateRunning)
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
	r.settle()
	rec = r.get("a")
	r.want(rec, metalv1.StateStopped)
	if _, attached := r.host.Attached(rec.Spec.Slot); attached || len(rec.Status.Addresses) > 0 || rec.Status.StartedAt != nil {
		t.Fatalf("stopped VM: attached %v, addresses %v, started at %v", attached, rec.Status.Addresses, rec.Status.StartedAt)
	}
}

func sorted(s []string) []string { slices.Sort(s); return s }

func TestKillAtShutdownDeadline(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.host.IgnorePowerButton("a", true)
	presses := 0
	r.host.Inject = func(call string) (f metaltest.Fault) {
		if call == "Hypervisor.PowerButton" {
			presses++
		}
		return f
	}
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
	r.advance(89 * time.Second)
	if state := r.host.Instance("a").State; state != vm.Running || presses != 18 {
		t.Fatalf("state after 89 s and %d button presses = %s", presses, state)
	}
	// The deadline survives a daemon restart.
	r.start()
	r.advance(2 * time.Second)
	if state := r.host.Instance("a").State; state != vm.Absent {
		t.Fatalf("state after 91 s = %s", state)
	}
	r.want(r.get("a"), metalv1.StateStopped)
}

func TestOnlyForcedShutdownIsLogged(t *testing.T) {
	for delay, wantForced := range map[time.Duration]bool{80 * time.Second: false, 100 * time.Second: true} {
		r := newFixture(t)
		r.running("a")
		r.host.IgnorePowerButton("a", true)
		ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
		r.advance(delay)
		r.host.IgnorePowerButton("a", false)
		r.advance(time.Minute)
		r.want(r.get("a"), metalv1.StateStopped)
		if log := r.log.String(); strings.Contains(log, "guest did not shut down in time") != wantForced {
			t.Errorf("log of a guest that needs %s: %s", delay, log)
		}
	}
}

func TestStopPausedGuest(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	for _, power := range []metalv1.PowerState{metalv1.PowerPaused, metalv1.PowerRunning, metalv1.PowerPaused} {
		ok[*vm.Record](r)(r.SetPower(t.Context(), "a", power))
		r.settle()
		r.want(r.get("a"), map[metalv1.PowerState]metalv1.State{metalv1.PowerPaused: metalv1.StatePaused, metalv1.PowerRunning: metalv1.StateRunning}[power])
	}
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
	r.advance(10 * time.Second)
	r.want(r.get("a"), metalv1.StateStopped)
}

func TestRestartRunsOnce(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	var launched []int64
	r.host.OnLaunch = func(_ string, m vm.Machine) { launched = append(launched, m.RestartGeneration) }
	ok[*vm.Record](r)(r.Restart(t.Context(), "a"))
	r.advance(time.Minute)
	r.want(r.get("a"), metalv1.StateRunning)
	r.start()
	r.advance(time.Minute)
	if !slices.Equal(launched, []int64{1}) {
		t.Fatalf("launched %v", launched)
	}
	// Stopping the VM satisfies a pending restart.
	ok[*vm.Record](r)(r.Restart(t.Context(), "a"))
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
	r.advance(time.Minute)
	r.want(r.get("a"), metalv1.StateStopped)
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerRunning))
	r.advance(time.Minute)
	if !slices.Equal(launched, []int64{1, 2}) {
		t.Fatalf("launched %v", launched)
	}
}

func TestGuestPowerOff(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.host.PowerOff("a")
	r.advance(time.Hour)
	rec := r.get("a")
	r.want(rec, metalv1.StateStopped)
	if rec.Spec.Power != metalv1.PowerRunning || rec.Spec.Generation != 1 {
		t.Fatalf("desired power = %v, generation = %d", rec.Spec.Power, rec.Spec.Generation)
	}
	if _, _, err := r.SetMetadata(t.Context(), "a", map[string]string{"k": "v"}); err != nil {
		t.Fatal(err)
	}
	r.start()
	r.advance(time.Minute)
	r.want(r.get("a"), metalv1.StateStopped)
	for _, again := range []func() (*vm.Record, error){
		func() (*vm.Record, error) { return r.SetPower(t.Context(), "a", metalv1.PowerRunning) },
		func() (*vm.Record, error) { return r.Restart(t.Context(), "a") },
	} {
		ok[*vm.Record](r)(again())
		r.settle()
		r.want(r.get("a"), metalv1.StateRunning)
		r.host.PowerOff("a")
		r.settle()
		r.want(r.get("a"), metalv1.StateStopped)
	}
}

func TestCrashBackoff(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	crash := func(wait time.Duration) {
		t.Helper()
		r.host.CrashProcess("a")
		r.settle()
		if rec := r.get("a"); rec.Status.State != metalv1.StateFailed || rec.Status.Error == nil || rec.Status.Error.Code != metalv1.CodeInternal {
			t.Fatalf("status after the crash: %s", describe(rec.Status))
		}
		r.advance(wait - time.Millisecond)
		if state := r.host.Instance("a").State; state != vm.Absent {
			t.Fatalf("state = %s before the %v backoff elapsed", state, wait)
		}
		r.start() // the backoff survives a daemon restart
		r.advance(time.Millisecond)
		r.want(r.get("a"), metalv1.StateRunning)
	}
	for _, seconds := range []int{1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300} {
		crash(time.Duration(seconds) * time.Second)
	}
	r.advance(10 * time.Minute)
	crash(time.Second)
	crash(2 * time.Second)
	// A spec change skips the backoff.
	r.host.CrashProcess("a")
	r.settle()
	ok[*vm.Record](r)(r.SetCompute(t.Context(), "a", metalv1.Compute{CPUMillicores: 500, MemoryMiB: 1024}))
	r.settle()
	r.want(r.get("a"), metalv1.StateRunning)
	crash(time.Second)
}

func TestCrashDuringStop(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.host.IgnorePowerButton("a", true)
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
	r.settle()
	r.host.CrashProcess("a")
	r.settle()
	r.want(r.get("a"), metalv1.StateStopped)
}

func TestIOErrorBackoff(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.host.FailIO("a")
	r.settle()
	if rec := r.get("a"); rec.Status.State != metalv1.StateFailed || rec.Status.Error == nil {
		t.Fatalf("status after the I/O error: %s", describe(rec.Status))
	}
	full := true
	resumed := 0
	r.host.Inject = func(call string) (f metaltest.Fault) {
		if call == "Hypervisor.Resume" {
			resumed++
			if full {
				f.After = func() { r.host.FailIO("a") }
			}
		}
		return f
	}
	r.advance(32 * time.Second)
	if resumed != 5 {
		t.Fatalf("resumed %d times in 32 s", resumed)
	}
	full = false
	r.advance(time.Minute)
	r.want(r.get("a"), metalv1.StateRunning)
}

func TestComputeChangeRequiresRestart(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	c := metalv1.Compute{CPUMillicores: 2000, MemoryMiB: 2048}
	ok[*vm.Record](r)(r.SetCompute(t.Context(), "a", c))
	r.settle()
	rec := r.get("a")
	if !rec.Status.RestartRequired || rec.Status.Generation != 1 || rec.Status.Phase != metalv1.PhaseReady || rec.Status.State != metalv1.StateRunning {
		t.Fatalf("status after the compute change: %s (restart required: %v)", describe(rec.Status), rec.Status.RestartRequired)
	}
	// Other changes are applied, but the observed generation does not advance.
	ok[*vm.Record](r)(r.SetDisk(t.Context(), "a", metalv1.Disk{DiskMiB: 9000}))
	r.settle()
	if rec = r.get("a"); rec.Status.Generation != 1 || r.host.Disk("a").Bytes != 9000<<20 {
		t.Fatalf("generation %d, disk of %d bytes", rec.Status.Generation, r.host.Disk("a").Bytes)
	}
	ok[*vm.Record](r)(r.Restart(t.Context(), "a"))
	r.settle()
	rec = r.get("a")
	r.want(rec, metalv1.StateRunning)
	if rec.Status.RestartRequired || r.host.Instance("a").Compute != c {
		t.Fatalf("process compute = %v", r.host.Instance("a").Compute)
	}
	// Reverting the change removes the need for a restart.
	ok[*vm.Record](r)(r.SetCompute(t.Context(), "a", metalv1.Compute{CPUMillicores: 100, MemoryMiB: 64}))
	r.settle()
	ok[*vm.Record](r)(r.SetCompute(t.Context(), "a", c))
	r.settle()
	r.want(r.get("a"), metalv1.StateRunning)
}

func TestGrowDisk(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	for i, power := range []metalv1.PowerState{metalv1.PowerRunning, metalv1.PowerPaused, metalv1.PowerStopped} {
		ok[*vm.Record](r)(r.SetPower(t.Context(), "a", power))
		r.settle()
		mib := int64(9000 + i)
		ok[*vm.Record](r)(r.SetDisk(t.Context(), "a", metalv1.Disk{DiskMiB: mib}))
		r.settle()
		if got := r.host.Disk("a").Bytes; got != mib<<20 {
			t.Fatalf("%s: the disk has %d bytes", power, got)
		}
		r.want(r.get("a"), map[metalv1.PowerState]metalv1.State{metalv1.PowerRunning: metalv1.StateRunning, metalv1.PowerPaused: metalv1.StatePaused, metalv1.PowerStopped: metalv1.StateStopped}[power])
	}
}

func TestUpdateNetwork(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	n := metalv1.NetworkSpec{Egress: metalv1.EgressMesh, MeshIPv4: netip.MustParseAddr("10.1.0.1")}
	ok[*vm.Record](r)(r.SetNetwork(t.Context(), "a", n))
	r.settle()
	rec := r.get("a")
	r.want(rec, metalv1.StateRunning)
	if a, _ := r.host.Attached(rec.Spec.Slot); a.Spec.MeshIPv4 != n.MeshIPv4 {
		t.Fatalf("the host has %+v", a.Spec)
	}
	if !slices.Equal(rec.Status.Addresses, []string{"192.168.0.2", "10.1.0.1"}) {
		t.Fatalf("addresses %v", rec.Status.Addresses)
	}
	seed, served, _ := r.host.GuestData("a")
	for _, d := range []vm.GuestData{seed, served} {
		if len(d.Network.Addresses) != 2 {
			t.Fatalf("guest network = %+v", d.Network)
		}
	}
	if !rec.Status.RestartRequired {
		t.Error("the guest lacks its mesh address, but no restart is required")
	}
	ok[*vm.Record](r)(r.Restart(t.Context(), "a"))
	r.advance(time.Minute)
	if r.get("a").Status.RestartRequired {
		t.Error("a restart is still required")
	}
}

func TestNetworkFailureKeepsGuestRunning(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.host.Inject = func(call string) metaltest.Fault { return metaltest.Fault{FailBefore: call == "Network.Ensure"} }
	ok[*vm.Record](r)(r.SetNetwork(t.Context(), "a", metalv1.NetworkSpec{Egress: metalv1.EgressNone}))
	r.settle()
	if rec := r.get("a"); rec.Status.State != metalv1.StateRunning || rec.Status.Error == nil || rec.Status.Generation != 1 {
		t.Fatalf("unexpected status: %s", describe(rec.Status))
	}
	r.host.Inject = nil
	r.advance(time.Second)
	r.want(r.get("a"), metalv1.StateRunning)
}

func TestRevertedNetworkIsAttachedAgain(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	original := r.get("a").Spec.Network
	r.host.Inject = func(call string) metaltest.Fault { return metaltest.Fault{FailBefore: call == "Network.Ensure"} }
	ok[*vm.Record](r)(r.SetNetwork(t.Context(), "a", metalv1.NetworkSpec{Egress: metalv1.EgressNone}))
	r.settle()
	attached := false
	r.host.Inject = func(call string) metaltest.Fault {
		attached = attached || call == "Network.Ensure"
		return metaltest.Fault{}
	}
	ok[*vm.Record](r)(r.SetNetwork(t.Context(), "a", original))
	r.settle()
	if !attached {
		t.Error("the original network was not restored")
	}
}

func TestImageErrors(t *testing.T) {
	for _, c := range []struct {
		err  error
		code string
	}{
		{fmt.Errorf("%w: another digest", image.ErrIntegrity), metalv1.CodeImageIntegrityFailed},
		{image.ErrConflict, metalv1.CodeImageContentConflict},
		{image.ErrUnavailable, metalv1.CodeUnavailable},
		{vm.ErrInsufficientCapacity, metalv1.CodeInsufficientCapacity},
		{errors.New("open /var/lib/freehold: permission denied"), metalv1.CodeInternal},
	} {
		t.Run(c.code, func(t *testing.T) {
			r := newFixture(t)
			r.host.FailImage("debian@1", c.err)
			r.create("a", testSpec())
			r.settle()
			rec := r.get("a")
			if rec.Status.State != metalv1.StateFailed || rec.Status.Phase != metalv1.PhaseImage || rec.Status.Error == nil || rec.Status.Error.Code != c.code {
				t.Fatalf("unexpected status: %s", describe(rec.Status))
			}
			// Renewed URLs are tried at once.
			r.host.FailImage("debian@1", nil)
			again := testSpec()
			again.Image.RootFS.URL += "?sig=2"
			r.create("a", again)
			r.settle()
			r.host.FinishDownloads()
			r.settle()
			r.want(r.get("a"), metalv1.StateRunning)
		})
	}
}

func TestDiskSmallerThanImage(t *testing.T) {
	r := newFixture(t)
	r.host.FailImage("debian@1", image.ErrTooLarge)
	r.create("a", testSpec())
	r.settle()
	if rec := r.get("a"); rec.Status.Error == nil || rec.Status.Error.Code != metalv1.CodeInvalidRequest {
		t.Fatalf("unexpected status: %s", describe(rec.Status))
	}
	r.host.FailImage("debian@1", nil)
	r.host.FinishDownloads()
	ok[*vm.Record](r)(r.SetDisk(t.Context(), "a", metalv1.Disk{DiskMiB: 9000}))
	r.settle()
	r.host.FinishDownloads()
	r.settle()
	r.want(r.get("a"), metalv1.StateRunning)
}

func TestWaitForCapacity(t *testing.T) {
	r := newFixture(t)
	r.host.SetTotal(metalv1.Capacity{MemoryMiB: 2000, StorageMiB: 1 << 20, VirtualMachineCount: 10})
	r.running("a")
	r.create("b", testSpec())
	r.settle()
	rec := r.get("b")
	if rec.Status.Error == nil || rec.Status.Error.Code != metalv1.CodeInsufficientCapacity || rec.Status.State != metalv1.StateFailed {
		t.Fatalf("unexpected status: %s", describe(rec.Status))
	}
	revision := rec.Revision
	r.advance(10 * time.Minute)
	if again := r.get("b"); again.Revision != revision {
		t.Fatal("record was written while waiting for capacity")
	}
	if err := r.Delete(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	r.settle()
	r.want(r.get("b"), metalv1.StateRunning)
}

func TestLostDiskIsNotReplaced(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
	r.settle()
	r.host.LoseDisk("a")
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerRunning))
	r.advance(time.Hour)
	if rec := r.get("a"); rec.Status.State != metalv1.StateFailed || rec.Status.Error == nil || r.host.Disk("a").Bytes != 0 {
		t.Fatalf("status: %s; disk size: %d bytes", describe(rec.Status), r.host.Disk("a").Bytes)
	}
}

func TestUnknownWhenProbeFails(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.host.Inject = func(call string) metaltest.Fault { return metaltest.Fault{FailBefore: call == "Hypervisor.Probe"} }
	r.advance(time.Minute)
	if rec := r.get("a"); rec.Status.State != metalv1.StateUnknown || rec.Status.Error == nil {
		t.Fatalf("unexpected status: %s", describe(rec.Status))
	}
	r.host.Inject = nil
	r.advance(5 * time.Minute)
	r.want(r.get("a"), metalv1.StateRunning)
}

func TestExclusiveBlocksReconcile(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	err := r.c.Exclusive(t.Context(), "a", func(context.Context) error {
		r.host.CrashProcess("a")
		r.settle()
		if state := r.get("a").Status.State; state != metalv1.StateRunning {
			t.Fatalf("VM was reconciled while locked: %s", state)
		}
		applyCtx, cancel := context.WithCancel(t.Context())
		cancel()
		if err := r.c.Exclusive(applyCtx, "a", func(context.Context) error { return nil }); !errors.Is(err, context.Canceled) {
			t.Fatalf("second Exclusive call: %v", err)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	r.settle()
	if state := r.get("a").Status.State; state != metalv1.StateFailed {
		t.Fatalf("state after unlocking = %s", state)
	}
}

// A reused ID starts without cached state, even if removing the old record appeared to fail.
func TestReusedID(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	if err := r.Delete(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	r.host.Inject = func(call string) (f metaltest.Fault) {
		f.FailAfter = call == "Store.Update" && len(r.host.Resources("a", 1)) == 0
		return f
	}
	r.run("a")
	r.host.Inject = nil
	if rec := r.get("a"); rec != nil {
		t.Fatalf("unexpected status: %s", describe(rec.Status))
	}
	r.create("a", testSpec())
	r.advance(time.Minute)
	r.want(r.get("a"), metalv1.StateRunning)
}

func TestHungProcessKilledOnlyOnRequest(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	hang := func() {
		r.host.Hang("a")
		r.advance(5 * time.Minute)
		if got := r.get("a"); got.Status.State != metalv1.StateUnknown || r.host.Instance("a").State != vm.Running {
			t.Fatalf("unexpected status: %s", describe(got.Status))
		}
	}
	hang()
	before := r.host.Instance("a").StartedAt
	ok[*vm.Record](r)(r.Restart(t.Context(), "a"))
	r.advance(2 * time.Minute)
	r.want(r.get("a"), metalv1.StateRunning)
	if !r.host.Instance("a").StartedAt.After(before) {
		t.Fatal("VM was not restarted")
	}
	hang()
	ok[*vm.Record](r)(r.SetPower(t.Context(), "a", metalv1.PowerStopped))
	r.advance(2 * time.Minute)
	r.want(r.get("a"), metalv1.StateStopped)
}

// A restart counts as done once its process is launched, even if that process never responds.
func TestHungLaunchIsNotRepeated(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	launched := 0
	r.host.Inject = func(call string) (f metaltest.Fault) {
		if call == "Hypervisor.Launch" {
			launched++
			f.After = func() { r.host.Hang("a") }
		}
		return f
	}
	ok[*vm.Record](r)(r.Restart(t.Context(), "a"))
	r.advance(10 * time.Minute)
	if got := r.get("a"); launched != 1 || r.host.Instance("a").State != vm.Running {
		t.Fatalf("launched %d times; status: %s", launched, describe(got.Status))
	}
}

func TestLargestDiskOfImage(t *testing.T) {
	r := newFixture(t)
	large := testSpec()
	large.DiskMiB *= 2
	r.create("a", large)
	r.create("b", testSpec())
	for ref, want := range map[string]int64{large.Image.Ref: large.DiskMiB, "unused": 0} {
		if got, err := r.LargestDiskMiB(t.Context(), ref); err != nil || got != want {
			t.Errorf("LargestDiskMiB(%q) = %d, %v, want %d", ref, got, err, want)
		}
	}
}
