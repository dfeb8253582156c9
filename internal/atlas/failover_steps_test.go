package atlas_test

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// inject applies fault to the requests to the named hosts whose method and path contain text. reached signals them.
func (o *outage) inject(text string, fault atlastest.Fault, hosts ...string) (reached <-chan struct{}) {
	matched := make(chan struct{}, 1)
	for _, name := range hosts {
		o.Host(name).Intercept(func(req *http.Request) atlastest.Fault {
			if !strings.Contains(req.Method+" "+req.URL.Path, text) {
				return atlastest.NoFault
			}
			select {
			case matched <- struct{}{}:
			default:
			}
			return fault
		})
	}
	return matched
}

func (o *outage) reach(step string, reached <-chan struct{}) {
	o.t.Helper()
	select {
	case <-reached:
	case <-time.After(3 * time.Minute):
		o.t.Fatalf("the step %s was not reached: %+v", step, o.vm("db").Status)
	}
}

// failOverUntil freezes h1, and holds the server up after a step of the failover or of the host's return.
func (o *outage) failOverUntil(step string) (resume func()) {
	o.t.Helper()
	var reached <-chan struct{}
	switch step {
	case "reassign":
		reached = o.inject("/recover", atlastest.LoseRequest, hostNames...)
	case "recover", "discard":
		reached = o.inject("/"+step, atlastest.LoseResponse, hostNames...)
	default:
		reached, resume = o.fencing.pause(step)
	}
	o.freeze("h1")
	if step == "discard" || step == "Unblock" {
		o.failedOver("db", "h1")
		o.Host("h1").SetPower(atlastest.On)
	}
	o.reach(step, reached)
	if resume != nil {
		return resume
	}
	return func() {
		for _, host := range o.Hosts() {
			host.Intercept(nil)
		}
	}
}

// sample returns all of list or, with -short, only its element i, counting around. A matrix thus shrinks to a diagonal.
func sample[V any](list []V, i int) []V {
	if testing.Short() {
		return []V{list[i%len(list)]}
	}
	return list
}

func TestFailoverIsInterrupted(t *testing.T) {
	interruptions := map[string]func(o *outage, resume func()){
		"server is killed": func(o *outage, resume func()) {
			o.stop()
			resume()
			o.start()
			o.failedOver("db", "h1")
		},
		"host returns": func(o *outage, resume func()) {
			o.repair("h1")
			<-time.After(12 * time.Second)
			resume()
		},
		"host returns and is lost again": func(o *outage, resume func()) {
			o.repair("h1")
			<-time.After(12 * time.Second)
			resume()
			<-time.After(300 * time.Millisecond)
			o.freeze("h1")
			o.failedOver("db", "h1")
		},
		"VM is deleted": func(o *outage, resume func()) {
			o.delete("db")
			resume()
			<-time.After(time.Minute)
		},
	}
	for i, step := range []string{"Record", "Block", "Evict", "reassign", "recover", "discard", "Unblock"} {
		for _, name := range sample(slices.Sorted(maps.Keys(interruptions)), i) {
			t.Run(name+" after "+step, func(t *testing.T) {
				withFailover(t, func(_ *testing.T, o *outage) {
					o.neverLosesVolumes()
					interruptions[name](o, o.failOverUntil(step))
					o.recovers()
					if o.vm("db") != nil {
						o.has("db", "old", "old")
					}
				})
			})
		}
	}
}

func TestDestinationFailsDuringRecovery(t *testing.T) {
	for _, step := range []string{"reassign", "recover"} {
		t.Run("lost after "+step, func(t *testing.T) {
			withFailover(t, func(_ *testing.T, o *outage) {
				o.neverLosesVolumes()
				resume := o.failOverUntil(step)
				second := o.vm("db").Status.Host
				o.freeze(second)
				resume()
				o.failedOver("db", "h1", second)
				o.has("db", "old", "old")
				o.recovers()
			})
		})
	}
	t.Run("refuses", func(t *testing.T) {
		withFailover(t, func(_ *testing.T, o *outage) {
			o.neverLosesVolumes()
			resume := o.failOverUntil("reassign")
			second := o.vm("db").Status.Host
			o.Host(second).SetCutFromCeph(true)
			resume()
			o.failedOver("db", "h1", second)
			o.has("db", "old", "old")
			o.recovers()
		})
	})
}

func TestHostIsLostDuringMigration(t *testing.T) {
	phases := map[string]func(*outage){
		"pending": func(o *outage) { o.reach("create", o.inject("PUT /v1/migrations/", atlastest.LoseRequest, "h2")) },
		"copying": func(o *outage) { o.lockedOn("h2") },
		"switched unseen": func(o *outage) {
			o.lockedOn("h2")
			o.inject("/v1/migrations/", atlastest.LoseRequest, "h2")
			<-time.After(o.MigrationTime + 3*time.Second)
		},
		"switched":  func(o *outage) { o.reach("finish", o.inject("/finish", atlastest.LoseRequest, "h2")) },
		"finishing": func(o *outage) { o.reach("finish", o.inject("/finish", atlastest.LoseResponse, "h2")) },
		"rolling back": func(o *outage) {
			o.lockedOn("h2")
			o.Host("h2").FailMigrations(&metalv1.Fault{Code: metalv1.CodeInternal, Message: "injected"})
			o.inject("/v1/migrations/", atlastest.LoseRequest, "h2")
			<-time.After(o.MigrationTime + 3*time.Second)
		},
	}
	for i, lost := range [][]string{{"h1"}, {"h2"}, {"h1", "h2"}} {
		for _, phase := range sample(slices.Sorted(maps.Keys(phases)), 2*i) {
			t.Run(fmt.Sprint(phase, lost), func(t *testing.T) {
				withFailover(t, func(t *testing.T, o *outage) {
					o.neverLosesVolumes()
					o.MigrationTime = 5 * time.Second
					o.startMigration("db", "h2")
					phases[phase](o)
					for _, name := range lost {
						o.freeze(name)
					}
					o.Host("h2").Intercept(nil)
					<-time.After(90 * time.Second)
					if !o.writes("db") {
						t.Fatalf("the guest does not run: %+v", o.vm("db").Status)
					}
					o.recovers()
					o.has("db", "old", "old")
				})
			})
		}
	}
}

func TestHostIsRemovedDuringMigration(t *testing.T) {
	for _, removed := range []string{"h1", "h2"} {
		t.Run(removed, func(t *testing.T) {
			withFailover(t, func(_ *testing.T, o *outage) {
				o.startMigration("db", "h2")
				o.reach("finish", o.inject("/finish", atlastest.LoseRequest, "h2"))
				o.removeHost(removed) // a guest there keeps writing
				o.Host("h2").Intercept(nil)
				o.failedOver("db", removed)
				o.repair(removed)
				o.Rejoin(removed)
				o.recovers()
			})
		})
	}
}

func (o *outage) lockedOn(host string) {
	o.t.Helper()
	id := o.vm("db").Status.ID
	wait.Until(o.t, "the migration has begun", func() (*metalv1.VM, bool) {
		seen := o.Host(host).VM(id)
		return seen, seen != nil
	})
}

func TestVolumeChangesDuringFailover(t *testing.T) {
	attach := func(vm *atlas.VM) {
		vm.Spec.Volumes = append(vm.Spec.Volumes, atlasv1.VolumeAttachment{Name: "logs"})
	}
	tests := []struct {
		name string
		edit func(*atlas.VM)
		// request is the last that the host may see.
		request string
		fault   atlastest.Fault
	}{
		{"detach is lost", detachData, "/volumes", atlastest.LoseRequest},
		{"detach is unconfirmed", detachData, "/volumes", atlastest.LoseResponse},
		{"creation is lost", attach, "PUT /v1/volumes/", atlastest.LoseRequest},
		{"creation is unconfirmed", attach, "PUT /v1/volumes/", atlastest.LoseResponse},
		{"attach is lost", attach, "/volumes", atlastest.LoseRequest},
		{"attach is unconfirmed", attach, "/volumes", atlastest.LoseResponse},
	}
	if testing.Short() {
		tests = tests[1:4]
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			withFailover(t, func(t *testing.T, o *outage) {
				o.neverLosesVolumes()
				o.addShared("logs")
				request := test.request
				if request == "/volumes" {
					request = o.vm("db").Status.ID + request
				}
				reached := o.inject(request, test.fault, "h1")
				o.must(o.tryUpdate("db", test.edit))
				o.reach(request, reached)
				<-time.After(time.Millisecond) // the host handles the request
				o.freeze("h1")
				vm := o.failedOver("db", "h1")
				if got := o.onHost(vm).Desired.Volumes; len(got) != len(vm.Spec.Volumes) {
					t.Errorf("the VM has the volumes %v, want %v", got, vm.Spec.Volumes)
				}
				o.volumeIs(vm.Status.Host + " True")
				o.recovers()
				if got := o.Host(vm.Status.Host).ReadVolume(o.volume().Status.ID); got != "old" {
					t.Errorf("the volume contains %q", got)
				}
			})
		})
	}
}

func TestFailoverWithOutdatedVolumeStatus(t *testing.T) {
	withFailover(t, func(_ *testing.T, o *outage) {
		o.inject("/v1/volumes/", atlastest.LoseRequest, "h1")
		o.edit("db", detachData)
		o.until("db", "has no volumes", func(vm *atlas.VM) bool { return len(vm.Status.Volumes) == 0 })
		o.freeze("h1")
		o.volumeIs("Detached " + o.failedOver("db", "h1").Status.Host + " True")
		o.recovers()
	})
}

func TestDetachedVolumeLeavesLostHost(t *testing.T) {
	for name, lose := range map[string]func(*outage, string){"frozen": (*outage).freeze, "removed": (*outage).removeHost} {
		t.Run(name, func(t *testing.T) {
			withFailover(t, func(t *testing.T, o *outage) {
				o.change("db", detachData)
				o.volumeIs("Detached h1 True")
				lose(o, "h1")
				o.failedOver("db", "h1")
				o.must(o.tryUpdate("db", attachData))
				o.has("db", "old", "old")
				if name == "removed" {
					o.Rejoin("h1")
				}
				o.recovers()
			})
		})
	}
}

func TestFenceStaysWhileGuestHasRescuedVolume(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		o.change("db", func(vm *atlas.VM) { vm.Spec.Failover = false })
		o.Host("h1").MountVolume(o.volume().Status.ID, "/data")
		o.removeHost("h1")
		o.must(o.tryUpdate("db", detachData))
		o.volumeIs("Detached h2 True")
		o.create("web", inCeph, withData)
		o.repair("h1")
		o.Rejoin("h1")
		<-time.After(time.Minute)
		if got := fmt.Sprint(o.fencesLeft()); len(o.Blocked()) != 1 || !strings.Contains(got, "reboot the host") {
			t.Fatalf("the host is not blocked, or does not say why: %s", got)
		}
		o.kill("h1")
		o.repair("h1")
		wait.Within(t, time.Minute, "the fence is lifted", func() (int, bool) { return len(o.Blocked()), len(o.Blocked()) == 0 })
	})
}
