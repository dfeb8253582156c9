package migrations

import (
	"fmt"
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/testkit/wait"
)

var (
	lacksFeature = &metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "QEMU reported: Features 0x1 unsupported"}
	lacksCPU     = &metalv1.Fault{Code: metalv1.CodeConflict, Reason: metalv1.ReasonUnsupportedHardware, Message: "this host lacks avx2"}
)

func TestAnotherDestinationIsTried(t *testing.T) {
	for want, breakHost := range map[string]func(*atlastest.Host){
		lacksFeature.Message:  func(h *atlastest.Host) { h.FailMigrations(lacksFeature) },
		lacksCPU.Message:      func(h *atlastest.Host) { h.FailMigrations(lacksCPU) },
		"insufficient memory": func(h *atlastest.Host) { h.SetCapacity(atlastest.Capacity(512)) },
	} {
		for _, drain := range []bool{false, true} {
			run(t, func(t *testing.T, f *fixture) {
				f.addHost("h3", 4096) // h2 ranks first
				breakHost(f.h2)
				if drain {
					f.drain("h1", true)
					f.awaitDrain("h1", empty)
				} else {
					f.migrate("web", "")
				}
				s := f.await(f.migrations()[0].Name, atlasv1.MigrationCompleted, "").Status
				failed := s.FailedAttempts
				if s.Mode != "live" || len(failed) != 1 || failed[0].Host != "h2" || !strings.Contains(failed[0].Message, want) {
					t.Errorf("%s: status is %+v", want, s)
				}
				f.wantSettled("web", "h3")
			})
		}
	}
}

func TestDrainReplacesUnreachableDestination(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHost("h3", 4096) // h2 ranks first
		f.MigrationTime = 10 * time.Second
		f.drain("h1", true)
		f.awaitDrain("h1", "moving: 1")
		name := f.awaitCopy(f.migrations()[0].Name).Name
		f.setDown(f.h2, true)
		if s := f.await(name, atlasv1.MigrationCompleted, "").Status; len(s.FailedAttempts) != 1 || s.FailedAttempts[0].Host != "h2" {
			t.Errorf("status is %+v", s)
		}
		f.setDown(f.h2, false)
		wait.Until(t, "h2 has removed its partial copy", func() (*metalv1.VM, bool) {
			vm := f.h2.VM(f.id)
			return vm, vm == nil
		})
		f.wantSettled("web", "h3")
	})
}

func TestDrainWaitsForDestinationThatMayRunTheGuest(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHost("h3", 4096)
		f.MigrationTime = 10 * time.Second
		f.drain("h1", true)
		f.awaitDrain("h1", "moving: 1")
		m := f.awaitCopy(f.migrations()[0].Name)
		// Only the server is cut off from the destination, which takes the guest over.
		f.h2.Intercept(func(*http.Request) atlastest.Fault { return atlastest.LoseRequest })
		f.editHost("h2", func(h *atlas.Host) { atlas.SetCondition(&h.Status.Readiness, meta.ConditionReady, false, "", "") })
		<-time.After(2 * destinationPatience)
		f.await(m.Name, atlasv1.MigrationCopying, "host h2 is not responding")
		f.h2.Intercept(nil)
		f.setDown(f.h2, false)
		f.await(m.Name, atlasv1.MigrationCompleted, "")
		f.wantSettled("web", "h2")
	})
}

func TestNamedDestinationIsNotReplaced(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.addHost("h3", 8192)
		f.h2.FailMigrations(lacksFeature)
		name, err := f.create(atlasv1.MigrationSpec{VirtualMachine: "web", Host: "h2"})
		if err != nil {
			t.Fatal(err)
		}
		f.await(name, atlasv1.MigrationFailed, lacksFeature.Message)
		f.wantSettled("web", "h1")
	})
}

func TestAttemptsAreLimitedButADrainReachesEveryHost(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.h2.FailMigrations(lacksFeature)
		for i := range maxAttempts {
			f.addHost(fmt.Sprint("bad", i), 8192).FailMigrations(lacksFeature)
		}
		f.addHost("good", 4096)
		m := f.await(f.migrate("web", ""), atlasv1.MigrationFailed, "host bad0: "+lacksFeature.Message+"; host bad1: ")
		if n := len(m.Status.FailedAttempts); n != maxAttempts {
			t.Errorf("got %d attempts", n)
		}
		f.drain("h1", true)
		f.awaitDrain("h1", empty)
		f.wantSettled("web", "good")
	})
}

func TestWhenAFailedAttemptEndsTheMigration(t *testing.T) {
	sourceFull := &metalv1.Fault{Code: metalv1.CodeInsufficientCapacity, Reason: metalv1.ReasonSourceRefused}
	for name, c := range map[string]struct {
		fault    *metalv1.Fault
		shutDown bool
		power    atlasv1.PowerState
		phase    atlasv1.MigrationPhase
		blamed   int
	}{
		"before the shutdown": {lacksFeature, false, atlasv1.PowerRunning, atlasv1.MigrationPending, 1},
		"after the shutdown":  {lacksFeature, true, atlasv1.PowerRunning, atlasv1.MigrationFailed, 1},
		"stopped VM":          {lacksFeature, true, atlasv1.PowerStopped, atlasv1.MigrationPending, 1},
		"source at fault":     {sourceFull, false, atlasv1.PowerRunning, atlasv1.MigrationFailed, 0},
	} {
		s := state{migration: &atlas.Migration{}, vm: &atlas.VM{}, source: &atlas.Host{}, destination: &atlas.Host{}}
		s.vm.Spec.Power = c.power
		failed := &metalv1.Migration{Mode: metalv1.MigrationCold, Status: metalv1.MigrationFailed, Error: c.fault, GuestShutDown: c.shutDown}
		got := decide(s, response{to: get, migration: failed}, time.Now()).status
		if got.Phase != c.phase || len(got.FailedAttempts) != c.blamed {
			t.Errorf("%s: status is %+v", name, got)
		}
	}
}

func TestDrainWaitsForAnAddressConflict(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		setReason := func(reason string) {
			f.editVM("web", func(vm *atlas.VM) {
				atlas.SetCondition(&vm.Status.Readiness, meta.ConditionReady, reason == "", reason, "")
			})
		}
		setReason(atlasv1.ReasonAddressInUse)
		f.drain("h1", true)
		f.awaitDrain("h1", "another machine has the VM's address")
		f.wantSettled("web", "h1")
		setReason("")
		f.awaitDrain("h1", empty)
	})
}

func TestDrainWaitsForAnAddressChange(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.editVM("web", func(vm *atlas.VM) { vm.Status.ReleasingIPv4 = []netip.Addr{netip.MustParseAddr("203.0.113.9")} })
		f.drain("h1", true)
		f.awaitDrain("h1", "address is being changed")
		f.editVM("web", func(vm *atlas.VM) { vm.Status.ReleasingIPv4 = nil })
		f.awaitDrain("h1", empty)
	})
}
