package migrations

import (
	"fmt"
	"net/http"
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
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestAdmission(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.stop()
		f.AddVM("unplaced", "")
		for _, name := range []string{"lost", "deleted", "busy"} {
			f.AddVM(name, "h1")
		}
		f.editVM("lost", func(vm *atlas.VM) { vm.Status.State = atlasv1.StateLost })
		f.delete(atlas.VMs.Kind, "deleted")
		busy := f.migrate("busy", "")
		for want, spec := range map[string]atlasv1.MigrationSpec{
			"spec.virtualMachine: Required":  {},
			"spec.virtualMachine: Not found": {VirtualMachine: "No/such"},
			"spec.host: Not found":           {VirtualMachine: "web", Host: "h9"},
			"already on this host":           {VirtualMachine: "web", Host: "h1"},
			"spec.mode":                      {VirtualMachine: "web", Mode: "warm"},
			"spec.throughputMiBps":           {VirtualMachine: "web", ThroughputMiBps: -1},
			"not been placed":                {VirtualMachine: "unplaced"},
			"is lost":                        {VirtualMachine: "lost"},
			"being deleted":                  {VirtualMachine: "deleted"},
			busy:                             {VirtualMachine: "busy"},
		} {
			if _, err := f.create(spec); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%+v: got %v, want %q", spec, err, want)
			}
		}

		f.h2.SetDown(true)
		f.restart()
		f.await(busy, atlasv1.MigrationCopying, "to respond")
		err := atlastest.TryUpdate(f.Region, Definition(), resource.Request{Name: busy, Force: true}, func(m *atlasv1.Migration) {
			m.Spec.Host, m.Metadata.Finalizers = "h2", []string{}
		})
		if err == nil || !strings.Contains(err.Error(), "cannot be changed") || !strings.Contains(err.Error(), "locked the VM") {
			t.Errorf("update: got %v, want errors for the spec and the finalizer", err)
		}
	})
}

func TestMigrationCompletesAndExpires(t *testing.T) {
	for mode, want := range map[string]string{"": "live", "live": "live", "cold": "cold"} {
		run(t, func(t *testing.T, f *fixture) {
			f.MigrationTime = 10 * time.Second
			before := f.Revision()
			name := f.migrate("web", mode)
			m := f.await(name, atlasv1.MigrationCompleted, "")
			if s := m.Status; s.Mode != want || s.Source != "h1" || s.Destination != "h2" || s.DowntimeMS != 85 || s.Progress.Bytes != 10<<30 ||
				!atlas.IsTrue(s.Readiness, meta.ConditionReady) || s.ObservedGeneration != m.Generation {
				t.Errorf("mode %q: status is %+v", mode, s)
			}
			if writes := f.Revision() - before; writes > 10 {
				t.Errorf("%d writes; progress is not throttled", writes)
			}
			f.wantSettled("web", "h2")
			f.wantQuiet()
			<-time.After(retention)
			f.awaitRemoval(name)
		})
	}
}

func TestHostIsSwitchedBeforeTheSourceIsDeleted(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.h2.Intercept(func(r *http.Request) atlastest.Fault {
			if strings.HasSuffix(r.URL.Path, "/finish") {
				return atlastest.Hang
			}
			return atlastest.NoFault
		})
		name := f.migrate("web", "")
		f.await(name, atlasv1.MigrationFinishing, "")
		if s := f.vm("web").Status; s.Host != "h2" || s.Migration != name || len(s.Reservations) != 2 {
			t.Errorf("status is %+v; want host h2 and both reservations", s)
		}
		f.h2.Intercept(nil)
		f.await(name, atlasv1.MigrationCompleted, "")
	})
}

// Each run disturbs the nth request to the destination, until a run has no such request.
func TestFaultAtEveryRequest(t *testing.T) {
	faults := map[string]atlastest.Fault{"lost request": atlastest.LoseRequest, "lost response": atlastest.LoseResponse, "restart": atlastest.LoseResponse}
	for kind, fault := range faults {
		for _, outcome := range []string{"complete", "fail", "cancel"} {
			t.Run(kind+"/"+outcome, func(t *testing.T) {
				for n, hit := 1, true; hit && !t.Failed(); n++ {
					run(t, func(_ *testing.T, f *fixture) { hit = disturb(f, n, fault, kind == "restart", outcome) })
				}
			})
		}
	}
}

func disturb(f *fixture, n int, fault atlastest.Fault, restart bool, outcome string) (hit bool) {
	f.MigrationTime = 400 * time.Millisecond
	switch outcome {
	case "cancel":
		f.MigrationTime = time.Hour
	case "fail":
		f.h2.FailMigrations(&metalv1.Fault{Code: metalv1.CodeInternal, Message: "disk error"})
	}
	var mu sync.Mutex
	var restarts sync.WaitGroup
	f.h2.Intercept(func(r *http.Request) atlastest.Fault {
		mu.Lock()
		defer mu.Unlock()
		if n--; n != 0 {
			return atlastest.NoFault
		}
		if hit = true; restart {
			restarts.Go(f.restart)
		}
		return fault
	})
	name := f.migrate("web", "cold")
	switch outcome {
	case "complete":
		f.await(name, atlasv1.MigrationCompleted, "")
		f.wantSettled("web", "h2")
	case "fail":
		f.await(name, atlasv1.MigrationFailed, "disk error")
		f.wantSettled("web", "h1")
	case "cancel":
		f.awaitCopy(name)
		f.delete(atlas.Migrations.Kind, name)
		f.awaitRemoval(name)
		f.wantSettled("web", "h1")
	}
	restarts.Wait()
	if puts := slices.DeleteFunc(f.h2.Mutations(), func(m string) bool { return !strings.HasPrefix(m, "PUT") }); len(puts) != 1 {
		f.t.Errorf("the destination received %v; want one PUT", puts)
	}
	return hit
}

func TestCancelThatLosesTheRaceKeepsTheWrites(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.h2.Intercept(func(r *http.Request) atlastest.Fault {
			if strings.HasSuffix(r.URL.Path, "/abort") {
				<-time.After(2 * f.MigrationTime)
			}
			return atlastest.NoFault
		})
		name := f.migrate("web", "")
		f.awaitCopy(name)
		f.delete(atlas.Migrations.Kind, name)
		f.awaitRemoval(name)
		f.wantSettled("web", "h2")
	})
}

func TestDeletingTheVMRollsBack(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.MigrationTime = time.Hour
		name := f.migrate("web", "")
		f.awaitCopy(name)
		f.delete(atlas.VMs.Kind, "web")
		f.await(name, atlasv1.MigrationFailed, "the VM was deleted")
		f.wantSettled("web", "h1")
	})
}

func TestOnlyIncompatibilityFallsBackToCold(t *testing.T) {
	lacks := metalv1.Fault{Code: metalv1.CodeConflict, Reason: metalv1.ReasonUnsupportedHardware, Message: "this host lacks CPU features avx2"}
	for _, c := range []struct {
		mode     string
		fault    metalv1.Fault
		attempts int
	}{
		{"auto", lacks, 2},
		{"live", lacks, 1},
		{"", lacks, 1},
		{"auto", metalv1.Fault{Code: metalv1.CodeConflict, Reason: metalv1.ReasonLiveTimeout, Message: "too slow"}, 2},
		{"auto", metalv1.Fault{Code: metalv1.CodeConflict, Message: lacks.Message}, 1},
		{"auto", metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "transfer failed"}, 1},
		{"auto", metalv1.Fault{Code: metalv1.CodeConflict, Message: "source: the virtual machine is locked"}, 1},
	} {
		run(t, func(t *testing.T, f *fixture) {
			f.h2.FailMigrations(&c.fault)
			m := f.await(f.migrate("web", c.mode), atlasv1.MigrationFailed, c.fault.Message)
			if got := f.h2.Mutations(); len(got) != c.attempts || !atlas.IsTrue(m.Status.Readiness, meta.ConditionStalled) {
				t.Errorf("%+v: got requests %v and status %+v", c, got, m.Status)
			}
			f.wantSettled("web", "h1")
		})
	}
	run(t, func(t *testing.T, f *fixture) {
		f.h2.FailMigrations(&lacks)
		f.await(f.migrate("web", ""), atlasv1.MigrationFailed, "freehold migrate vm web --mode cold")
		name := f.migrate("web", "auto")
		wait.Within(t, waitTimeout, "the cold attempt", func() (*atlas.Migration, bool) { m := f.awaitCopy(name); return m, m.Status.Mode == "cold" })
		f.h2.FailMigrations(nil)
		m := f.await(name, atlasv1.MigrationCompleted, "")
		if c := meta.FindCondition(m.Status.Conditions, atlasv1.ConditionLive); c == nil || !strings.Contains(c.Message, "avx2") {
			t.Errorf("condition Live is %+v", c)
		}
		f.wantSettled("web", "h2")
	})
}

func TestGrants(t *testing.T) {
	t.Run("expired while the destination was down", func(t *testing.T) {
		run(t, func(_ *testing.T, f *fixture) {
			// A simulated host does nothing until it is called.
			var accepted atomic.Bool
			f.h2.Intercept(func(r *http.Request) atlastest.Fault {
				if accepted.Load() {
					return atlastest.LoseRequest
				}
				accepted.Store(r.Method == http.MethodPut)
				return atlastest.NoFault
			})
			name := f.migrate("web", "")
			f.await(name, atlasv1.MigrationCopying, "to respond")
			f.stop()
			<-time.After(metalv1.MaxTokenTTL + time.Second)
			f.h2.Intercept(nil)
			f.restart()
			f.await(name, atlasv1.MigrationCompleted, "")
			if got := f.h2.Mutations(); len(got) != 3 {
				f.t.Errorf("got requests %v, want two attempts and a finish", got)
			}
		})
	})
	t.Run("not trusted", func(t *testing.T) {
		run(t, func(t *testing.T, f *fixture) {
			if _, err := f.h1.Client().Sync(t.Context(), metalv1.Sync{}); err != nil {
				t.Fatal(err)
			}
			f.await(f.migrate("web", ""), atlasv1.MigrationFailed, "grant")
		})
	})
}

func TestPendingHoldsNothing(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		f.editHost("h2", func(h *atlas.Host) { h.Status.Capacity.MemoryMiB = 512 })
		name := f.migrate("web", "")
		f.await(name, atlasv1.MigrationPending, "h2: insufficient memory")
		f.wantSettled("web", "h1")
		f.wantQuiet()

		// Another VM of the same name is not moved.
		f.stop()
		f.editVM("web", func(vm *atlas.VM) { vm.Finalizers = nil })
		f.delete(atlas.VMs.Kind, "web")
		f.h1.Forget(f.id)
		f.AddVM("web", "h1")
		f.addHost("h3", 8192)
		f.restart()
		f.await(name, atlasv1.MigrationFailed, "the VM was deleted")
		f.wantSettled("web", "h1")
	})
}

func TestDestinationRefuses(t *testing.T) {
	run(t, func(_ *testing.T, f *fixture) {
		f.h2.SetCapacity(atlastest.Capacity(512))
		f.await(f.migrate("web", ""), atlasv1.MigrationFailed, "insufficient memory")
		f.editVM("web", func(vm *atlas.VM) { vm.Spec.MemoryMiB = 2048 })
		f.await(f.migrate("web", ""), atlasv1.MigrationFailed, "refused the VM")
		f.wantSettled("web", "h1")
	})
}

func TestResize(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		start := func() string {
			var m *atlas.Migration
			f.editVM("web", func(vm *atlas.VM) { vm.Spec.MemoryMiB *= 4; vm.Spec.DiskMiB *= 2 })
			vm := f.vm("web")
			f.Update(func(tx store.Tx) (err error) {
				for range 2 {
					if err := Start(tx, vm, atlasv1.ReasonResize); err != nil {
						return err
					}
				}
				m, err = Unfinished(tx, vm)
				return err
			})
			return m.Name
		}
		f.await(start(), atlasv1.MigrationCompleted, "")
		if d, held := f.h2.VM(f.id).Desired, f.vm("web").Status.Reservations[0]; d.MemoryMiB != 4096 || d.DiskMiB != 20480 || held.MemoryMiB != 4096 {
			t.Errorf("the destination has %+v, and the reservation is %+v", d, held)
		}

		name := start()
		f.await(name, atlasv1.MigrationPending, "insufficient memory")
		f.editVM("web", func(vm *atlas.VM) { vm.Spec.MemoryMiB, vm.Status.ObservedGeneration = 4096, vm.Generation+1 })
		f.await(name, atlasv1.MigrationFailed, "fits on its host again")
		if n := len(f.migrations()); n != 2 {
			t.Errorf("got %d migrations, want 2", n)
		}
	})
}

func TestLostHost(t *testing.T) {
	for _, c := range []struct {
		lost  string
		after metalv1.MigrationStatus // the last status that the destination reaches
		phase atlasv1.MigrationPhase
		host  string
	}{
		{"h1", metalv1.MigrationRunning, atlasv1.MigrationFailed, "h1"},
		{"h1", metalv1.MigrationReady, atlasv1.MigrationCompleted, "h2"},
		{"h2", metalv1.MigrationRunning, atlasv1.MigrationFailed, "h1"},
		{"h2", metalv1.MigrationReady, atlasv1.MigrationFailed, "h1"},
		{"h2", metalv1.MigrationCompleted, atlasv1.MigrationFailed, "h2"},
		{"h1 h2", metalv1.MigrationRunning, atlasv1.MigrationFailed, "h1"},
	} {
		t.Run(fmt.Sprint(c.lost, " when ", c.after), func(t *testing.T) {
			run(t, func(t *testing.T, f *fixture) {
				name := f.migrate("web", "")
				id := f.awaitCopy(name).Status.ID
				f.stop()
				reach := func(status metalv1.MigrationStatus) {
					wait.Until(t, string(status), func() (*metalv1.Migration, bool) { m := f.h2.Migration(id); return m, m.Status == status })
				}
				if c.after == metalv1.MigrationCompleted {
					reach(metalv1.MigrationReady)
					if _, err := f.h2.Client().FinishMigration(t.Context(), id, false); err != nil {
						t.Fatal(err)
					}
				}
				reach(c.after)
				for host := range strings.FieldsSeq(c.lost) {
					f.setDown(f.Host(host), true)
				}
				f.restart()
				wait.Until(t, "the way out", func() (string, bool) {
					text := message(f.migrations()[0])
					return text, strings.Contains(text, "freehold delete host "+c.lost[len(c.lost)-2:]+" --force")
				})
				f.wantQuiet()
				for host := range strings.FieldsSeq(c.lost) {
					f.delete(atlas.Hosts.Kind, host)
				}
				f.await(name, c.phase, "")
				f.wantSettled("web", c.host)
			})
		})
	}
}

func TestHostReturns(t *testing.T) {
	for _, host := range []string{"h1", "h2"} {
		run(t, func(_ *testing.T, f *fixture) {
			name := f.migrate("web", "")
			f.awaitCopy(name)
			f.setDown(f.Host(host), true)
			f.await(name, atlasv1.MigrationCopying, "is not responding")
			f.setDown(f.Host(host), false)
			f.await(name, atlasv1.MigrationCompleted, "")
			f.wantSettled("web", "h2")
		})
	}
}

func TestUnknownMigrationIsAdopted(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		// A stale copy without a common migration is left alone.
		db := f.AddVM("db", "h1").Status.ID
		f.h2.Seed(db, f.h1.Spec(db))
		f.RequireGrants = false
		source := fmt.Sprintf("https://%s:9001", f.h1.Registration.Address)
		if _, err := f.h2.Client().CreateMigration(t.Context(), "old", metalv1.MigrationSpec{VirtualMachineID: f.id, Source: source}); err != nil {
			t.Fatal(err)
		}
		f.editHost("h2", func(h *atlas.Host) { h.Status.UnknownVMs = []atlasv1.UnknownVM{{ID: db}, {ID: f.id}} })
		all := wait.Until(t, "adoption", func() ([]*atlas.Migration, bool) { all := f.migrations(); return all, len(all) > 0 })
		f.await(all[0].Name, atlasv1.MigrationCompleted, "")
		f.wantSettled("web", "h2")
		f.wantQuiet()
		if n := len(f.migrations()); n != 1 {
			t.Errorf("got %d migrations, want 1", n)
		}
	})
}
