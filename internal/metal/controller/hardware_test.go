package controller_test

import (
	"reflect"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/metaltest"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestHardwareIsStoredBeforeLaunch(t *testing.T) {
	r := newFixture(t)
	var launched []vm.Hardware
	r.host.OnLaunch = func(id string, m vm.Machine) {
		if stored := r.get(id).Status.Checkpoint.Hardware; stored == nil || !reflect.DeepEqual(*stored, m.Hardware) {
			t.Errorf("launched with %+v, but stored %+v", m.Hardware, stored)
		}
		launched = append(launched, m.Hardware)
	}
	r.host.MachineType = "old"
	r.running("a")
	r.host.MachineType = "new"
	r.start()
	r.settle()
	if hw := r.get("a").Status.Checkpoint.Hardware; !reflect.DeepEqual(*hw, launched[0]) {
		t.Fatalf("the hardware of a running VM changed to %+v", hw)
	}
	ok[*vm.Record](r)(r.Restart(t.Context(), "a"))
	r.settle()
	if err := r.Delete(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	r.settle()
	r.running("a")
	if len(launched) != 3 || launched[1].MachineType != "new" || launched[1].UUID != launched[0].UUID || launched[2].UUID == launched[0].UUID {
		t.Fatalf("first, restarted and recreated VM: %+v", launched)
	}
}

func TestUnsupportedHardwareIsReported(t *testing.T) {
	r := newFixture(t)
	r.running("a")
	r.host.HardwareError = &vm.RejectedError{Err: vm.ErrUnsupportedHardware, Message: "this host lacks KVM"}
	ok[*vm.Record](r)(r.Restart(t.Context(), "a"))
	r.settle()
	if s := r.get("a").Status; s.State != metalv1.StateFailed || s.Error == nil || !strings.Contains(s.Error.Message, "lacks KVM") {
		t.Fatalf("status: %s", describe(s))
	}
	r.host.HardwareError = nil
	r.advance(2 * time.Second)
	r.want(r.get("a"), metalv1.StateRunning)
}

func TestOnlyAFailedLaunchCountsAsNotHavingRun(t *testing.T) {
	r := newFixture(t)
	failLaunches := func(call string) metaltest.Fault { return metaltest.Fault{FailBefore: call == "Hypervisor.Launch"} }
	r.host.Inject = failLaunches
	r.create("a", testSpec())
	r.settle()
	r.host.FinishDownloads()
	r.settle()
	if s := r.get("a").Status; s.State != metalv1.StateFailed || s.Checkpoint.HasRun {
		t.Fatalf("after a failed launch: %s", describe(s))
	}

	// The process crashes, and cannot be launched again.
	r.host.Inject = nil
	r.host.OnLaunch = func(string, vm.Machine) {
		if !r.get("a").Status.Checkpoint.HasRun {
			t.Error("the launch was not recorded in advance")
		}
	}
	r.advance(time.Minute)
	r.host.Inject = failLaunches
	r.host.CrashProcess("a")
	r.settle()
	r.start()
	r.advance(time.Minute)
	if s := r.get("a").Status; s.State != metalv1.StateFailed || !s.Checkpoint.HasRun {
		t.Fatalf("after a crash: %s", describe(s))
	}
}
