package migrations

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

const empty = "the host has no VMs"

func (f *fixture) drain(host string, on bool) {
	f.editHost(host, func(h *atlas.Host) { h.Spec.Drain = on })
}

func (f *fixture) allowReboot(host string, on bool) {
	f.editHost(host, func(h *atlas.Host) { h.Spec.AllowReboot = on })
}

func (f *fixture) drained(host string) *meta.Condition {
	return meta.FindCondition(atlastest.Get(f.Region, atlas.Hosts, host).Status.Conditions, atlasv1.ConditionDrained)
}

func (f *fixture) awaitDrain(host, text string) {
	f.t.Helper()
	wait.Within(f.t, waitTimeout, text, func() (*meta.Condition, bool) {
		c := f.drained(host)
		return c, c != nil && strings.Contains(c.Message, text) && (c.Status == meta.ConditionTrue) == (text == empty)
	})
}

func (f *fixture) endDrain(host string) {
	f.t.Helper()
	f.drain(host, false)
	wait.Until(f.t, "the condition is removed", func() (*meta.Condition, bool) { c := f.drained(host); return c, c == nil })
}

func inGroup(vm *atlas.VM) { vm.Spec.Placement.Group = "etcd" }

func TestTwoHostsDrainAtOnce(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		h3 := f.addHost("h3", 16384)
		f.AddVM("stopped", "h1", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped })
		for i := range 6 {
			f.AddVM(fmt.Sprint("vm", i), fmt.Sprint("h", i%2+1), func(vm *atlas.VM) {
				if i < 4 {
					inGroup(vm)
				}
			})
		}
		// Every migration begins with a PUT, so that is when the most VMs move.
		var most atomic.Int32
		h3.Intercept(func(r *http.Request) atlastest.Fault {
			if r.Method != http.MethodPut {
				return atlastest.NoFault
			}
			moving := map[string]int32{}
			for _, m := range f.migrations() {
				if active(m) {
					moving[m.Status.Source]++
					moving[f.vm(m.Spec.VirtualMachine).Spec.Placement.Group]++
				}
			}
			if moving["etcd"] > 1 {
				t.Errorf("%d members of the group are moving", moving["etcd"])
			}
			most.Store(max(most.Load(), moving["h1"], moving["h2"]))
			return atlastest.NoFault
		})
		f.editHost("h2", func(h *atlas.Host) { h.Spec.Unschedulable = true })
		f.drain("h1", true)
		f.drain("h2", true)
		f.awaitDrain("h1", "moving: 2")
		f.restart()
		f.awaitDrain("h1", empty)
		f.awaitDrain("h2", empty)
		for _, vm := range atlastest.List(f.Region, atlas.VMs) {
			f.wantSettled(vm.Name, "h3")
		}
		if n := len(f.migrations()); n != 8 || most.Load() != drainConcurrency {
			t.Errorf("got %d migrations and up to %d at a time from one host", n, most.Load())
		}
		f.wantQuiet()
	})
}

func TestDrainedIsNeverStale(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.drain("h2", true)
		f.awaitDrain("h2", empty)
		f.stop()
		f.drain("h2", false)
		f.AddVM("new", "h2")
		f.drain("h2", true)
		if c := f.drained("h2"); c != nil {
			t.Errorf("condition is %+v", c)
		}
	})
}

func TestDrainSaysWhatItWaitsFor(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.editHost("h2", func(h *atlas.Host) { h.Status.Capacity.MemoryMiB = 512 })
		f.editHost("h1", func(h *atlas.Host) { h.Status.UnknownVMs = []atlasv1.UnknownVM{{ID: "stray"}} })
		f.drain("h1", true)
		f.awaitDrain("h1", "h2: insufficient memory")
		f.wantQuiet()
		f.setDown(f.h1, true)
		f.awaitDrain("h1", "freehold delete host h1 --force")
		f.setDown(f.h1, false)
		f.addHost("h3", 8192)
		f.awaitDrain("h1", "VMs remaining: 1, moving: 0. stray: the server does not know")
		f.editHost("h1", func(h *atlas.Host) { h.Status.UnknownVMs = nil })
		f.awaitDrain("h1", empty)
	})
}

func TestDrainWaitsForLoadBalancers(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		lb := &atlas.LoadBalancer{Name: "front"}
		lb.Status.Instances = []atlasv1.LoadBalancerInstance{{Host: "h2"}}
		f.Update(func(tx store.Tx) error { return atlas.LoadBalancers.Create(tx, lb) })
		f.drain("h2", true)
		f.awaitDrain("h2", "load balancer front: waiting")
		atlastest.Edit(f.Region, atlas.LoadBalancers, "front", func(lb *atlas.LoadBalancer) { lb.Status.Instances = nil })
		f.awaitDrain("h2", empty)
	})
}

func TestDrainBacksOff(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.h2.FailMigrations(&metalv1.Fault{Code: metalv1.CodeInternal, Message: "disk error"})
		f.drain("h1", true)
		f.awaitDrain("h1", "retried after 40s: host h2: disk error")
		if n := len(f.migrations()); n != 3 {
			t.Errorf("got %d migrations, want 3", n)
		}
		// A new drain starts over.
		f.endDrain("h1")
		f.drain("h1", true)
		f.awaitDrain("h1", "retried after 10s")
		f.h2.FailMigrations(nil)
		f.awaitDrain("h1", empty)
	})
}

func TestEndingADrainStopsFurtherMoves(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.AddVM("a", "h1")
		f.AddVM("b", "h1")
		f.drain("h1", true)
		f.awaitDrain("h1", "moving: 2")
		f.endDrain("h1")
		f.wantQuiet()
		f.wantSettled("a", "h2")
		f.wantSettled("b", "h2")
		f.wantSettled("web", "h1")
	})
}

func TestManualMigrationOverridesTheWait(t *testing.T) {
	for _, resize := range []bool{false, true} {
		run(t, func(_ *testing.T, f *fixture) {
			f.stop()
			f.controller.CanDisrupt = func(store.Reader, *atlas.VM, bool) (string, error) { return "etcd is unhealthy", nil }
			f.restart()
			if resize {
				f.editVM("web", func(vm *atlas.VM) { vm.Spec.MemoryMiB *= 2 })
				vm := f.vm("web")
				f.Update(func(tx store.Tx) error { return Start(tx, vm, atlasv1.ReasonResize) })
			}
			f.drain("h1", true)
			f.awaitDrain("h1", `etcd is unhealthy; to move it anyway, run "freehold migrate vm web"`)
			f.migrate("web", "")
			f.awaitDrain("h1", empty)
		})
	}
}

func TestColdMoveIsCanceledIfAMemberFailsDuringTheCopy(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.MigrationTime = 5 * time.Second
		f.editVM("web", inGroup)
		f.AddVM("peer", "h2", inGroup)
		f.h2.FailMigrations(&metalv1.Fault{Code: metalv1.CodeConflict, Reason: metalv1.ReasonUnsupportedHardware, Message: "this host lacks machine type x"})
		f.drain("h1", true)
		f.allowReboot("h1", true)
		f.awaitDrain("h1", "moving: 1")
		name := f.migrations()[0].Name
		wait.Within(t, waitTimeout, "the cold attempt", func() (*atlas.Migration, bool) { m := f.awaitCopy(name); return m, m.Status.Mode == "cold" })
		f.h2.FailMigrations(nil)
		f.editVM("peer", func(vm *atlas.VM) { vm.Status.State = atlasv1.StateFailed })
		f.await(name, atlasv1.MigrationFailed, "VM peer of the same group is Failed")
		f.awaitDrain("h1", "web: VM peer of the same group is Failed")
		f.wantSettled("web", "h1")
		f.editVM("peer", func(vm *atlas.VM) { vm.Status.State = atlasv1.StateRunning })
		f.awaitDrain("h1", empty)
	})
}

func TestDrainAsksTheOwnerBeforeItFallsBackToAReboot(t *testing.T) {
	for _, fault := range []*metalv1.Fault{
		{Code: metalv1.CodeConflict, Reason: metalv1.ReasonUnsupportedHardware},
		{Code: metalv1.CodeConflict, Reason: metalv1.ReasonLiveTimeout},
	} {
		run(t, func(_ *testing.T, f *fixture) {
			f.stop()
			f.controller.CanDisrupt = func(_ store.Reader, _ *atlas.VM, reboots bool) (string, error) {
				if reboots {
					return "it has pods", nil
				}
				return "", nil
			}
			f.restart()
			f.h2.FailMigrations(fault)
			f.drain("h1", true)
			f.allowReboot("h1", true)
			f.awaitDrain("h1", "it has pods")
			f.await(f.migrations()[0].Name, atlasv1.MigrationPending, "it has pods")
			f.h2.FailMigrations(nil)
			f.wantQuiet()
			f.wantSettled("web", "h1")

			f.migrate("web", "cold")
			f.awaitDrain("h1", empty)
		})
	}
}

func TestDrainRebootsOnlyWhileAllowed(t *testing.T) {
	for _, state := range []atlasv1.State{atlasv1.StateRunning, atlasv1.StatePaused} {
		for _, fault := range []*metalv1.Fault{
			{Code: metalv1.CodeConflict, Reason: metalv1.ReasonUnsupportedHardware, Message: "no avx2"},
			{Code: metalv1.CodeConflict, Reason: metalv1.ReasonLiveTimeout, Message: "too slow"},
		} {
			run(t, func(_ *testing.T, f *fixture) {
				f.MigrationTime = 5 * time.Second
				f.editVM("web", func(vm *atlas.VM) { vm.Status.State = state })
				f.h2.FailMigrations(fault)
				f.drain("h1", true)
				f.awaitDrain("h1", "freehold drain host h1 --allow-reboot")
				name := f.migrations()[0].Name
				f.await(name, atlasv1.MigrationPending, fault.Message)
				f.h2.FailMigrations(nil)
				f.wantQuiet()
				f.wantSettled("web", "h1")

				f.allowReboot("h1", true)
				f.awaitCopy(name)
				f.allowReboot("h1", false)
				f.await(name, atlasv1.MigrationFailed, "the guest cannot be rebooted now")
				f.wantSettled("web", "h1")
			})
		}
	}
}
