package vm_test

import (
	"errors"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestDiskFillsWhileMigrationShutsGuestDown(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*vm.Desired)
		killed bool
	}{
		"the migration waits":      {func(*vm.Desired) {}, false},
		"the migration rolls back": {func(d *vm.Desired) { d.Lock = nil }, false},
		"the user stops the VM":    {func(d *vm.Desired) { d.Lock, d.Power = nil, metalv1.PowerStopped }, true},
		"the user restarts the VM": {func(d *vm.Desired) { d.Lock, d.RestartGeneration = nil, 1 }, true},
	} {
		t.Run(name, func(t *testing.T) {
			s := running()
			expect := func(when string, elapsed time.Duration, want vm.Action) {
				t.Helper()
				s.now = s.now.Add(elapsed)
				if got := s.record().Action; got != want {
					t.Fatalf("%s: action %q, want %q", when, got, want)
				}
			}
			s.r.Spec.Lock = &vm.Lock{Hold: vm.HoldStopped}
			expect("at first", 0, vm.DoPowerButton)
			s.obs.Instance.State, s.obs.DiskFault = vm.Stuck, errors.New("full")
			expect("on a full disk", time.Hour, vm.DoNothing)
			s.change(c.change)
			if c.killed {
				expect("after the request", 0, vm.DoResume)
			} else {
				expect("still on a full disk", time.Hour, vm.DoNothing)
				s.obs.DiskFault = nil
				expect("with free space", time.Hour, vm.DoResume)
			}
			expect("after a new grace period", vm.ShutdownGrace, vm.DoKill)
		})
	}
}
