package vms

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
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

var oneHost, twoHosts = []string{"h1"}, []string{"h1", "h2"}

func TestLifecycle(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		h := f.Host("h1")
		before := f.Revision()
		f.create("web", func(s *spec) { s.UserData, s.StreamNode = "user+", true })
		id := f.ready("web").Status.ID
		equal(t, "writes to create a VM", f.Revision()-before, 4)
		equal(t, "user data", h.Spec(id).UserData, "user+agent")
		equal(t, "mutations", len(h.Mutations()), 2)
		f.atRest()

		f.update("web", func(s *spec) {
			s.SSHKeys, s.Metadata, s.DiskLimits.IOPS, s.Network.PublicMbps = []string{sshKey}, map[string]string{"a": "b"}, 100, 10
			s.MemoryMiB, s.DiskMiB, s.Restarts = 2048, 20480, 1
		})
		vm := f.ready("web")
		equal(t, "requests", strings.ReplaceAll(strings.Join(h.Mutations(), ", "), "/v1/vms/"+id+"/", ""),
			"PUT manifest, PUT network, PUT ssh-keys, PUT metadata, PUT disk, PUT compute, PUT disk, POST restart")
		equal(t, "restart required", vm.Status.RestartRequired, false)
		f.consistent()

		for power, state := range map[atlasv1.PowerState]atlasv1.State{
			atlasv1.PowerStopped: atlasv1.StateStopped, atlasv1.PowerPaused: atlasv1.StatePaused, atlasv1.PowerRunning: atlasv1.StateRunning,
		} {
			f.update("web", func(s *spec) { s.Power = power })
			equal(t, "state", f.ready("web").Status.State, state)
		}
		f.atRest()
		f.delete("web")
		f.gone("web")
		f.consistent()
	})
}

func TestPendingSaysWhy(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.addPool("192.0.2.10-192.0.2.11")
		f.AddImage("slow", func(i *atlas.Image) { i.Status.Conditions = nil })
		f.create("first")
		f.create("second")
		f.ready("second")
		f.create("third")
		f.create("private", memory(2048), func(s *spec) { s.Network.AddressPool = atlasv1.NoAddressPool })
		f.create("huge", memory(8192), func(s *spec) { s.Network.AddressPool = atlasv1.NoAddressPool })
		f.create("early", func(s *spec) { s.Image, s.Network.AddressPool = "slow", atlasv1.NoAddressPool })
		f.ready("private") // third did not take its room
		equal(t, "huge is stalled", isStalled(f.reason("huge", reasonUnschedulable, "h1")), true)
		equal(t, "early is stalled", isStalled(f.reason("early", reasonImageNotReady, "slow")), false)

		f.AddHost("h2", atlastest.Capacity(16384))
		f.ready("huge")
		equal(t, "state", f.reason("third", reasonNoAddress, "lan").Status.State, atlasv1.StatePending)
		f.atRest()
		f.delete("first")
		f.ready("third")
		atlastest.Edit(f.Region, atlas.Images, "slow", func(i *atlas.Image) { atlas.SetCondition(&i.Status.Readiness, meta.ConditionReady, true, "", "") })
		f.ready("early")
		f.consistent()
	})
}

func TestVMFollowsImageFromCatalog(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		const name = "ubuntu-24.04"
		f.create("web", func(s *spec) { s.Image = name })
		equal(t, "catalog entry", atlastest.Get(f.Region, atlas.Images, name).Spec.Catalog, name)
		atlastest.Edit(f.Region, atlas.Images, name, func(i *atlas.Image) { i.Status.Progress = &atlasv1.Progress{Bytes: 1, TotalBytes: 4} })
		equal(t, "progress", f.reason("web", reasonImageNotReady, "25%").Status.Progress.Bytes, 1)
		atlastest.Edit(f.Region, atlas.Images, name, func(i *atlas.Image) {
			i.Status.Progress = nil
			atlas.SetCondition(&i.Status.Readiness, meta.ConditionReady, false, "Failed", "mismatch")
			atlas.SetCondition(&i.Status.Readiness, meta.ConditionStalled, true, "Failed", "mismatch")
		})
		equal(t, "stalled", isStalled(f.reason("web", reasonImageNotReady, "mismatch")), true)
		f.create("db", func(s *spec) { s.Image = name })
		equal(t, "stalled during the next attempt", isStalled(f.reason("web", reasonImageNotReady, "again")), false)
	})
}

func TestConcurrentCreatesNeverOverbook(t *testing.T) {
	inRegion(t, twoHosts, func(t *testing.T, f *fixture) {
		var wg sync.WaitGroup
		for i := range 30 {
			wg.Go(func() {
				<-time.After(time.Duration(i%5) * 30 * time.Millisecond)
				if err := f.tryCreate(fmt.Sprint("vm-", i)); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		<-time.After(time.Minute)
		count := map[atlasv1.State]int{}
		for _, vm := range atlastest.List(f.Region, atlas.VMs) {
			count[vm.Status.State]++
		}
		equal(t, "running", count[atlasv1.StateRunning], 8)
		equal(t, "pending", count[atlasv1.StatePending], 22)
		f.consistent()
		f.atRest()
	})
}

// TestInterruptions fails each call of a create, restart and delete in turn. In a crash, the
// controller learns nothing of the call and is replaced.
func TestInterruptions(t *testing.T) {
	for name, c := range map[string]struct {
		fault atlastest.Fault
		crash bool
	}{
		"lost request": {atlastest.LoseRequest, false}, "lost response": {atlastest.LoseResponse, false},
		"crash before": {atlastest.Hang, true}, "crash after": {atlastest.Hang, true},
	} {
		t.Run(name, func(t *testing.T) {
			inRegion(t, oneHost, func(t *testing.T, f *fixture) {
				f.Delay = 150 * time.Millisecond
				f.addPool("192.0.2.10-192.0.2.10") // a leaked address would block the next round
				h := f.Host("h1")
				var remaining atomic.Int64
				var crashes sync.WaitGroup
				h.Intercept(func(req *http.Request) atlastest.Fault {
					if remaining.Add(-1) != 0 {
						return atlastest.NoFault
					}
					if name == "crash after" {
						served := req.Clone(req.Context())
						if served.Body == nil {
							served.Body = http.NoBody
						}
						h.ServeHTTP(httptest.NewRecorder(), served)
					}
					if c.crash {
						crashes.Go(func() { f.stop(); f.start() })
					}
					return c.fault
				})
				for call := int64(1); remaining.Load() <= 0; call++ {
					remaining.Store(call)
					f.create("web")
					id := f.ready("web").Status.ID
					f.consistent()
					f.update("web", func(s *spec) { s.Restarts++ })
					f.ready("web")
					equal(t, fmt.Sprint("restarts with a fault in call ", call), h.VM(id).Desired.RestartGeneration, 1)
					f.delete("web")
					f.gone("web")
					<-time.After(time.Second)
					crashes.Wait()
					f.consistent()
				}
			})
		})
	}
}

func TestDeleteAfterLostCreateResponse(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		h := f.Host("h1")
		h.Intercept(func(req *http.Request) atlastest.Fault {
			if req.Method == http.MethodPut || len(h.VMs()) > 0 {
				return atlastest.LoseResponse
			}
			return atlastest.NoFault
		})
		f.create("web")
		equal(t, "ID", f.reason("web", reasonHostUnreachable, "did not respond").Status.ID, "")
		f.atRest()
		f.delete("web")
		h.Intercept(nil)
		f.gone("web")
		f.consistent()
	})
}

func TestGuestPowersOff(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web")
		f.Host("h1").PowerOff(f.ready("web").Status.ID)
		equal(t, "state", f.reason("web", reasonPoweredOff, "freehold start vm web").Status.State, atlasv1.StateStopped)
		f.atRest()
		f.update("web", func(s *spec) { s.Restarts++ })
		equal(t, "state", f.ready("web").Status.State, atlasv1.StateRunning)
	})
}

func TestStartIsNotAlsoARestart(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web", func(s *spec) { s.Power, s.Restarts = atlasv1.PowerStopped, 3 })
		id := f.ready("web").Status.ID
		f.update("web", func(s *spec) { s.Power, s.Restarts = atlasv1.PowerRunning, 4 })
		equal(t, "status.restarts", f.ready("web").Status.Restarts, 4)
		equal(t, "restarts", f.Host("h1").VM(id).Desired.RestartGeneration, 0)
	})
}

func TestHostFault(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web")
		id := f.ready("web").Status.ID
		f.Host("h1").FailVM(id, &metalv1.Fault{Code: metalv1.CodeImageIntegrityFailed, Message: "bad digest"})
		equal(t, "stalled", isStalled(f.reason("web", reasonHostError, "bad digest")), true)
		f.atRest()
		f.Host("h1").FailVM(id, nil)
		equal(t, "stalled", isStalled(f.ready("web")), false)
	})
}

func TestDeadHost(t *testing.T) {
	inRegion(t, twoHosts, func(t *testing.T, f *fixture) {
		f.create("web")
		host := f.ready("web").Status.Host
		f.create("other", on(host))
		f.ready("other")
		f.setReady(host, false)
		equal(t, "state", f.reason("web", reasonHostUnreachable, "--force").Status.State, atlasv1.StateUnknown)
		f.delete("other")
		f.atRest()

		f.removeHost(host)
		f.gone("other")
		lost := f.reason("web", reasonLost, "was removed")
		equal(t, "reservations", len(lost.Status.Reservations), 1)
		f.atRest()

		f.Host(host).SetDown(false)
		f.Update(func(tx store.Tx) error {
			h := &atlas.Host{Name: host}
			atlas.SetCondition(&h.Status.Readiness, meta.ConditionReady, true, "", "")
			return atlas.Hosts.Create(tx, h)
		})
		equal(t, "host", f.ready("web").Status.Host, host)
	})
}

func TestLostVMIsFollowedButNotRecreated(t *testing.T) {
	inRegion(t, twoHosts, func(t *testing.T, f *fixture) {
		f.create("web", on("h1"))
		id := f.ready("web").Status.ID
		moved := f.Host("h1").Spec(id)
		f.Host("h1").Forget(id)
		equal(t, "state", f.reason("web", reasonLost, "no longer has").Status.State, atlasv1.StateLost)
		f.atRest()
		equal(t, "VMs on h1", len(f.Host("h1").VMs()), 0)

		f.Host("h2").Seed(id, moved)
		equal(t, "host", f.ready("web").Status.Host, "h2")
		f.consistent()
	})
}

func TestRefusedVMIsPlacedAgain(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.Host("h1").SetCapacity(atlastest.Capacity(512))
		f.create("web")
		f.reason("web", reasonRefused, "insufficient memory")
		f.atRest()
		f.AddHost("h2", atlastest.Capacity(4096))
		equal(t, "host", f.ready("web").Status.Host, "h2")
		f.consistent()
	})
}

func TestVMThatAHostFailsToCreateIsPlacedAgain(t *testing.T) {
	fault := &metalv1.Fault{Code: metalv1.CodeInternal, Message: "no such device"}
	for name, breakHost := range map[string]func(*atlastest.Host){
		"launch": func(h *atlastest.Host) { h.FailLaunches(fault) },
		"request": func(h *atlastest.Host) {
			h.Handle("PUT "+h.Name+"/v1/vms/{id}", func(w http.ResponseWriter, _ *http.Request) {
				atlastest.WriteError(w, metalv1.CodeUnavailable, fault.Message)
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			inRegion(t, oneHost, func(t *testing.T, f *fixture) {
				breakHost(f.Host("h1"))
				f.create("web")
				f.reason("web", reasonHostError, "host h1: no such device")
				breakHost(f.AddHost("h2", atlastest.Capacity(4096)))
				f.reason("web", reasonHostError, "host h2: no such device")
				<-time.After(4 * relocateAfter)
				f.AddHost("h3", atlastest.Capacity(2048))
				s := f.ready("web").Status
				equal(t, "host", s.Host, "h3")
				equal(t, "failed attempts", len(s.FailedAttempts), 2)
				f.consistent()
			})
		})
	}
}

func TestHostThatFailedIsEventuallyTriedAgain(t *testing.T) {
	fault := &metalv1.Fault{Code: metalv1.CodeInternal, Message: "no such device"}
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.Host("h1").FailLaunches(fault)
		f.create("web")
		f.reason("web", reasonHostError, "host h1")
		f.AddHost("h2", atlastest.Capacity(4096)).FailLaunches(fault)
		f.reason("web", reasonHostError, "host h2")
		f.Host("h1").FailLaunches(nil)
		<-time.After(forgetFailuresAfter)
		equal(t, "host", f.ready("web").Status.Host, "h1")
		f.consistent()
	})
}

func TestVMThatHasRunIsNeverPlacedAgain(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web")
		id := f.ready("web").Status.ID
		f.AddHost("h2", atlastest.Capacity(4096))
		f.Host("h1").FailVM(id, &metalv1.Fault{Code: metalv1.CodeInternal, Message: "no such device"})
		f.reason("web", reasonHostError, "no such device")
		// A database from before the first start does not know that the disk has data.
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Status.StartedAt = time.Time{} })
		<-time.After(4 * relocateAfter)
		equal(t, "host", f.vm("web").Status.Host, "h1")
	})
}

func TestDeletedVMIsNotFollowedToALockedCopy(t *testing.T) {
	inRegion(t, twoHosts, func(t *testing.T, f *fixture) {
		f.create("web", on("h1"))
		id := f.ready("web").Status.ID
		f.Host("h2").Seed(id, f.Host("h1").Spec(id))
		f.Host("h2").LockVM(id, "move")
		f.atRest()
		f.delete("web")
		f.gone("web")
		equal(t, "VMs on h1", len(f.Host("h1").VMs()), 0)
	})
}

func TestRelocationSparesAVMThatHasStarted(t *testing.T) {
	t.Run("running", func(t *testing.T) { testRelocationIsCanceled(t, false) })
	t.Run("powered off", func(t *testing.T) { testRelocationIsCanceled(t, true) })
}

func testRelocationIsCanceled(t *testing.T, poweredOff bool) {
	inRegion(t, twoHosts, func(t *testing.T, f *fixture) {
		f.create("web", on("h1"))
		id := f.ready("web").Status.ID
		f.stop()
		if poweredOff {
			f.Host("h1").PowerOff(id)
		}
		f.Host("h1").Mutations()
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) {
			vm.Status.ID = ""
			atlas.Reserve(vm, "h2", vm.Spec.Resources)
		})
		f.start()
		vm := f.await("web", "has an ID", func(vm *atlas.VM) bool { return vm.Status.ID != "" })
		equal(t, "host", vm.Status.Host, "h1")
		equal(t, "reservations", len(vm.Status.Reservations), 1)
		equal(t, "mutations", len(f.Host("h1").Mutations()), 0)
		f.consistent()
	})
}

func TestNothingIsCreatedBeforeHostsHaveReported(t *testing.T) {
	inRegion(t, twoHosts, func(t *testing.T, f *fixture) {
		f.create("web", on("h1"))
		id := f.ready("web").Status.ID
		f.stop()
		// The backup is older than the VM's creation, and the VM has moved since.
		f.Host("h2").Seed(id, f.Host("h1").Spec(id))
		f.Host("h1").Forget(id)
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Status.ID, vm.Status.State = "", atlasv1.StateCreating })
		f.create("new", on("h2"))
		f.lateReports = true
		f.start()
		f.reason("web", meta.ReasonReconciling, "each host to report")
		equal(t, "host before the reports", f.reason("new", meta.ReasonReconciling, "each host to report").Status.Host, "")
		equal(t, "host", f.ready("web").Status.Host, "h2")
		f.ready("new")
		f.consistent()
	})
}

func TestUnreachableHostDoesNotDelayCreation(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.stop()
		f.Update(func(tx store.Tx) error {
			h := &atlas.Host{Name: "dead"}
			atlas.SetCondition(&h.Status.Readiness, meta.ConditionReady, true, "", "")
			return atlas.Hosts.Create(tx, h)
		})
		f.start()
		f.create("web", on("h1"))
		f.reason("web", meta.ReasonReconciling, "each host to report")
		f.atRest()
		atlastest.Edit(f.Region, atlas.Hosts, "dead", func(h *atlas.Host) { h.Status.Conditions = nil })
		f.ready("web")
	})
}

func TestDegradedHostStillDeletesVMs(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web")
		f.create("ballast")
		f.ready("web")
		f.ready("ballast")
		atlastest.Edit(f.Region, atlas.Hosts, "h1", func(h *atlas.Host) {
			atlas.SetCondition(&h.Status.Readiness, meta.ConditionReady, false, atlas.ReasonHostDegraded, "the disk is full")
		})
		f.create("new")
		f.reason("new", reasonUnschedulable, "not ready")
		f.delete("ballast")
		f.gone("ballast")
		f.ready("web")

		f.setReady("h1", false)
		f.reason("web", reasonHostUnreachable, "unreachable")
	})
}

func TestHungHostBlocksNoOthers(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		capacity := atlastest.Capacity(1 << 20)
		capacity.VirtualMachines, capacity.DiskMiB = 1000, 1<<30
		f.AddHost("hung", capacity).Intercept(func(*http.Request) atlastest.Fault { return atlastest.Hang })
		for i := range workers + 1 {
			f.create(fmt.Sprint("vm-", i), on("hung"))
		}
		<-time.After(time.Second)
		f.create("web", on("h1"))
		wait.Within(t, hostTimeout/2, "web runs", func() (*atlas.VM, bool) {
			vm := f.vm("web")
			return vm, vm.Status.State == atlasv1.StateRunning
		})
	})
}

func TestMigrationSuspendsTheController(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web")
		f.Host("h1").Forget(f.ready("web").Status.ID)
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Status.Migration = "move" })
		f.atRest()
		f.ready("web")
		f.delete("web")
		f.reason("web", reasonMigrating, "move")
		f.atRest()
		atlastest.Edit(f.Region, atlas.VMs, "web", func(vm *atlas.VM) { vm.Status.Migration = "" })
		f.gone("web")
	})
}

func TestReservationShrinksAfterRestart(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web", memory(4096))
		f.ready("web")
		f.update("web", memory(1024))
		vm := f.reason("web", reasonRestartRequired, "freehold restart vm web")
		equal(t, "reserved memory", vm.Status.Reservations[0].MemoryMiB, 4096)
		f.ready("web")
		f.atRest()
		f.update("web", func(s *spec) { s.Restarts++ })
		equal(t, "reserved memory", f.ready("web").Status.Reservations[0].MemoryMiB, 1024)
		f.consistent()
	})
}

func TestResizeThatFitsNowhere(t *testing.T) {
	for _, refusedByHost := range []bool{false, true} {
		inRegion(t, oneHost, func(t *testing.T, f *fixture) {
			f.create("web")
			before := f.ready("web")
			disk := int64(2 << 20)
			if refusedByHost {
				capacity := atlastest.Capacity(4096)
				capacity.DiskMiB, disk = 20000, 30000
				f.Host("h1").SetCapacity(capacity)
			}
			f.update("web", func(s *spec) { s.DiskMiB, s.Restarts = disk, 1 })
			f.reason("web", reasonResizeBlocked, "reverted")
			<-time.After(10 * time.Second)
			vm := f.vm("web")
			equal(t, "stalled", isStalled(vm), true)
			equal(t, "state", vm.Status.State, atlasv1.StateRunning)
			equal(t, "restarts", vm.Status.Restarts, 1)
			equal(t, "reservation", vm.Status.Reservations[0], before.Status.Reservations[0])
			f.atRest()
			f.update("web", func(s *spec) { s.DiskMiB = before.Spec.DiskMiB })
			f.ready("web")
			f.consistent()
		})
	}
}

func TestResizeStartsOneMigrationAtATime(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web")
		f.ready("web")
		f.AddHost("h2", atlastest.Capacity(16384))
		f.update("web", memory(8192))
		f.reason("web", reasonMigrating, "waiting for migration")
		f.atRest()
		all := atlastest.List(f.Region, atlas.Migrations)
		equal(t, "migrations", len(all), 1)
		equal(t, "mode", all[0].Spec.Mode, atlasv1.MigrationLive)
		atlastest.Edit(f.Region, atlas.Migrations, all[0].Name, func(m *atlas.Migration) {
			m.Status.Phase = atlasv1.MigrationFailed
			atlas.SetCondition(&m.Status.Readiness, meta.ConditionReady, false, "Failed", "out of luck")
		})
		f.reason("web", reasonResizeBlocked, "out of luck")
		f.atRest()
		<-time.After(resizeCooldown)
		retried := slices.ContainsFunc(atlastest.List(f.Region, atlas.Migrations), func(m *atlas.Migration) bool { return !m.Status.Phase.Done() })
		equal(t, "retried", retried, true)
	})
}
