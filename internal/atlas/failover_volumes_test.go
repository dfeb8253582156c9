package atlas_test

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/failover"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

// withDetachedVolume is like withFailover, but db has released the volume. A move takes 5 seconds.
func withDetachedVolume(t *testing.T, test func(*testing.T, *outage)) {
	t.Helper()
	withFailover(t, func(t *testing.T, o *outage) {
		o.MigrationTime = 5 * time.Second
		o.change("db", detachData)
		o.volumeIs("Detached h1 True")
		test(t, o)
	})
}

// copyIs waits until a host's copy of the volume is in the given state.
func (o *outage) copyIs(host string, state metalv1.VolumeState) {
	o.t.Helper()
	wait.Until(o.t, fmt.Sprint("the copy on ", host, " is ", state), func() ([]metalv1.Volume, bool) {
		copies := o.Host(host).Volumes()
		return copies, len(copies) == 1 && copies[0].State == state
	})
}

// volumeSettles waits until the volume is Ready in pool and has left the lost host, and checks its data.
func (o *outage) volumeSettles(pool, lost string) {
	o.t.Helper()
	s := wait.Within(o.t, 2*time.Minute, "the volume has left "+lost, func() (*atlasv1.VolumeStatus, bool) {
		s := &o.volume().Status
		settled := s.StoragePool == pool && s.FormerStoragePool == "" && atlas.IsTrue(s.Readiness, meta.ConditionReady)
		return s, settled && s.Host != lost
	})
	if got := o.Host(s.Host).ReadVolume(s.ID); got != "old" {
		o.t.Fatalf("the volume contains %q", got)
	}
}

// returnsWithoutVolumes repairs a lost host, and checks that it has released its volumes by the time that it is unblocked.
func (o *outage) returnsWithoutVolumes(host string) {
	o.t.Helper()
	o.inject("DELETE /v1/volumes/", atlastest.LoseRequest, host)
	o.Host(host).SetPower(atlastest.On)
	o.Host(host).SetDown(false)
	if atlastest.Get(o.Region, atlas.Hosts, host) == nil {
		o.Rejoin(host)
	}
	<-time.After(30 * time.Second)
	if copies := o.Host(host).Volumes(); len(copies) > 0 && len(o.Blocked()) == 0 {
		o.t.Errorf("host %s is unblocked, but has the volumes %+v", host, copies)
	}
	o.repair(host)
	o.eventually("the fence is lifted", o.fencesLeft)
}

// predicted returns what the plan says about a VM on the given host.
func (o *outage) predicted(name, host string) (outcome failover.Outcome) {
	o.View(func(r store.Reader) error {
		outcomes, err := failover.Plan(r, host)
		for _, candidate := range outcomes {
			if candidate.VM.Name == name {
				outcome = candidate
			}
		}
		return err
	})
	return outcome
}

var hostLosses = map[string]func(*outage, string){"frozen": (*outage).freeze, "removed": (*outage).removeHost}

func TestHostIsLostWhileVolumeMoves(t *testing.T) {
	phases := map[string]func(*outage){
		"recorded":  func(o *outage) { o.reach("export", o.inject("/export", atlastest.LoseRequest, "h1")) },
		"exported":  func(o *outage) { o.reach("receive", o.inject("PUT /v1/volumes/", atlastest.LoseRequest, "h2")) },
		"receiving": func(o *outage) { o.copyIs("h2", metalv1.VolumeReceiving) },
		"committed": func(o *outage) { o.reach("delete", o.inject("DELETE /v1/volumes/", atlastest.LoseRequest, "h1")) },
		"released":  func(o *outage) { o.reach("activate", o.inject("/activate", atlastest.LoseRequest, "h2")) },
		"activated": func(o *outage) {
			o.reach("activate", o.inject("/activate", atlastest.LoseResponse, "h2"))
			o.inject("/v1/volumes/", atlastest.LoseRequest, "h2")
			o.copyIs("h2", metalv1.VolumeReady)
		},
	}
	for i, phase := range slices.Sorted(maps.Keys(phases)) {
		for _, lost := range sample([]string{"h1", "h2"}, i) {
			for _, loss := range sample(slices.Sorted(maps.Keys(hostLosses)), i/2) {
				t.Run(fmt.Sprint(phase, " ", lost, " ", loss), func(t *testing.T) {
					withDetachedVolume(t, func(t *testing.T, o *outage) {
						o.createOn("h2", "web", failsOver)
						if loss != "removed" || lost != "h2" { // otherwise it may have arrived, and is Lost until the fence
							o.neverLosesVolumes()
						}
						o.must(o.tryUpdate("web", attachData))
						phases[phase](o)
						if outcome := o.predicted("web", "h2"); outcome.Destination == "" {
							t.Errorf("the plan has the obstacle %q", outcome.Obstacle)
						}
						hostLosses[loss](o, lost)
						o.Host("h1").Intercept(nil)
						o.Host("h2").Intercept(nil)
						o.failedOver("db", lost)
						web := o.failedOver("web", lost)
						o.volumeSettles("ceph", lost)
						o.Host(web.Status.Host).WriteVolume(o.volume().Status.ID, "new")
						o.returnsWithoutVolumes(lost)
						o.recovers()
						if got := o.Host(web.Status.Host).ReadVolume(o.volume().Status.ID); got != "new" {
							t.Errorf("the volume contains %q", got)
						}
					})
				})
			}
		}
	}
}

func TestBothHostsAreLostWhileVolumeMoves(t *testing.T) {
	withDetachedVolume(t, func(_ *testing.T, o *outage) {
		o.createOn("h2", "web", failsOver)
		o.must(o.tryUpdate("web", attachData))
		o.copyIs("h2", metalv1.VolumeReceiving)
		o.freeze("h1")
		o.freeze("h2")
		o.failedOver("web", "h1", "h2")
		o.volumeSettles("ceph", "h1")
		o.recovers()
	})
}

// The move is canceled before the fence, and leaves a copy on the only host that can recover the VM.
func TestVMFailsOverToDestinationOfCanceledMove(t *testing.T) {
	withDetachedVolume(t, func(_ *testing.T, o *outage) {
		o.createOn("h2", "web")
		o.cordon(func(host string) bool { return host == "h3" })
		o.edit("web", attachData)
		o.copyIs("h2", metalv1.VolumeReceiving)
		o.freeze("h1")
		o.edit("web", detachData)
		o.edit("db", attachData)
		o.failedOver("db", "h1")
		o.has("db", "old", "old")
		o.recovers()
	})
}

// loseDuringCopy loses h1 in a phase of the copy of the volume to another pool.
func (o *outage) loseDuringCopy(pool, phase string, lose func(*outage, string)) {
	o.t.Helper()
	o.must(o.tryChangePool(pool))
	wait.Until(o.t, "the target is recorded", func() (*atlas.Volume, bool) { return o.volume(), o.volume().Status.TargetStoragePool != "" })
	if phase != "recorded" {
		o.copyIs("h1", metalv1.VolumeCopying)
	}
	if phase == "switched unseen" {
		o.Host("h1").Intercept(loseAll)
		o.copyIs("h1", metalv1.VolumeReady)
	}
	o.freeze("h1")
	lose(o, "h1")
}

func TestHostIsLostWhileVolumeChangesPool(t *testing.T) {
	for i, route := range [][2]string{{"ceph", "other"}, {"ceph", "local"}, {"local", "ceph"}} {
		for _, phase := range sample([]string{"recorded", "copying", "switched unseen"}, 1+i) {
			for _, loss := range sample(slices.Sorted(maps.Keys(hostLosses)), i) {
				t.Run(fmt.Sprint(route, phase, " ", loss), func(t *testing.T) {
					withDetachedVolume(t, func(t *testing.T, o *outage) {
						source, target := route[0], route[1]
						o.addCeph("other")
						o.must(o.tryChangePool(source))
						o.volumeSettles(source, "")
						o.loseDuringCopy(target, phase, hostLosses[loss])
						o.failedOver("db", "h1")
						if source == "local" && phase != "switched unseen" {
							<-time.After(time.Minute)
							if s := o.volume().Status; s.Host != "h1" || s.StoragePool != source {
								t.Fatalf("a volume that only h1 has is at %+v", s)
							}
							o.repair("h1")
							if loss == "removed" {
								o.Rejoin("h1")
							}
							o.volumeSettles(target, "")
							return
						}
						o.volumeSettles(target, "h1")
						o.returnsWithoutVolumes("h1")
						o.volumeSettles(target, "h1")
					})
				})
			}
		}
	}
}

func TestVMFailsOverWhileItsVolumeChangesPool(t *testing.T) {
	// A VM with spec.failover can have the volume only once a copy to a local pool has been reverted.
	for target, wanted := range map[string]string{"other": "other", "local": "ceph"} {
		t.Run(target, func(t *testing.T) {
			withDetachedVolume(t, func(t *testing.T, o *outage) {
				o.addCeph("other")
				o.loseDuringCopy(target, "copying", (*outage).kill)
				o.must(o.tryChangePool(wanted))
				o.must(o.tryUpdate("db", attachData))
				predicted := o.predicted("db", "h1")
				if got := o.failedOver("db", "h1").Status.Host; got != predicted.Destination {
					t.Errorf("the VM is on %s, but the plan was %q %q", got, predicted.Destination, predicted.Obstacle)
				}
				o.has("db", "old", "old")
				o.recovers()
			})
		})
	}
}

func TestVolumeIsDeletedOnLostHost(t *testing.T) {
	for _, lost := range []string{"at rest", "h1", "h2"} {
		t.Run(lost, func(t *testing.T) {
			withDetachedVolume(t, func(_ *testing.T, o *outage) {
				host := "h1"
				o.createOn("h2", "web", failsOver)
				if lost != "at rest" {
					host = lost
					o.edit("web", attachData)
					o.reach("delete", o.inject("DELETE /v1/volumes/", atlastest.LoseRequest, "h1"))
				}
				o.freeze(host)
				o.edit("web", detachData)
				o.must(o.deleteVolume())
				o.Host("h1").Intercept(nil)
				o.volumeIs("gone")
				o.returnsWithoutVolumes(host)
				o.recovers()
			})
		})
	}
}

func TestVolumeWithStrayCopyLeavesLostHost(t *testing.T) {
	withDetachedVolume(t, func(_ *testing.T, o *outage) {
		id := o.volume().Status.ID
		o.Host("h2").ForgeVolume(metalv1.Volume{ID: id, State: metalv1.VolumeReady, SizeMiB: 16})
		o.volumeIs("host h2 has another copy")
		o.kill("h1")
		o.volumeIs("Detached h3 False the volume is not attached or moved")
		o.resolve(atlas.UnknownVolumeReference("h2", id), meta.ResolutionEnforce)
		o.volumeSettles("ceph", "h1")
		o.recovers()
	})
}

func TestHostIsLostWhileBootDiskMoves(t *testing.T) {
	for phase, switched := range map[string]bool{"copying": false, "switched unseen": true} {
		t.Run(phase, func(t *testing.T) {
			inHistory(t, func(t *testing.T, h *history) {
				o := newOutage(h)
				o.MigrationTime = 10 * time.Second
				o.addShared("data")
				o.create("db", withData)
				o.write("db", "old")
				o.change("db", powerOff)
				o.beginDiskMove()
				o.must(o.tryUpdate("db", func(vm *atlas.VM) { vm.Spec.Failover = true }))
				o.must(o.tryUpdate("db", powerOn))
				o.Host("h1").Intercept(loseAll)
				if switched {
					<-time.After(o.MigrationTime + 2*time.Second)
				}
				o.kill("h1")
				if switched {
					o.failedOver("db", "h1")
				} else {
					o.stays("db", "h1", "until the host has finished copying it")
					if outcome := o.predicted("db", "h1"); outcome.Destination != "" {
						t.Errorf("the plan has the destination %s", outcome.Destination)
					}
				}
				o.recovers()
				o.has("db", "old", "old")
			})
		})
	}
}

func TestHostReturnsBeforeMigrationHasEnded(t *testing.T) {
	withFailover(t, func(_ *testing.T, o *outage) {
		o.neverLosesVolumes()
		o.MigrationTime = time.Minute
		o.startMigration("db", "h2")
		o.lockedOn("h2")
		o.inject("/v1/migrations/", atlastest.LoseRequest, "h2")
		o.freeze("h1")
		<-time.After(time.Minute)
		o.fencedIs("h1", meta.ConditionTrue)
		o.cordon(func(host string) bool { return host == "h1" })
		o.repair("h1")
		<-time.After(10 * time.Second)
		o.recovers()
		o.has("db", "old", "old")
	})
}
