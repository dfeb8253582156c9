package atlas_test

import (
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestFailover(t *testing.T) {
	losses := map[string]func(*outage, string){"dead": (*outage).kill, "frozen": (*outage).freeze, "isolated": (*outage).isolate}
	for _, name := range sample(slices.Sorted(maps.Keys(losses)), 2) {
		t.Run(name, func(t *testing.T) {
			withFailover(t, func(t *testing.T, o *outage) {
				o.neverLosesVolumes()
				before, began := o.vm("db"), time.Now()
				losses[name](o, "h1")
				after := o.failedOver("db", "h1")
				if took := time.Since(began); took < 30*time.Second || took > 45*time.Second {
					t.Errorf("the failover took %v", took)
				}
				s := &after.Status
				if s.ID != before.Status.ID || s.MeshIPv4 != before.Status.MeshIPv4 || s.PublicIPv4 != before.Status.PublicIPv4 || s.Failover.From != "h1" {
					t.Errorf("the status has changed from %+v to %+v", before.Status, s)
				}
				o.has("db", "old", "old")
				o.volumeIs("Attached " + s.Host + " True")
				o.fencedIs("h1", meta.ConditionTrue)
				o.cephHas(bootDisk(s.Host, after), dataDisk(s.Host, "ceph", o.volume().Status.ID))
				o.recovers()
				o.sameVM(o.vm("db"), after)
			})
		})
	}
}

func TestFailoverComesToRest(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		calls := o.rests()
		o.kill("h1")
		o.failedOver("db", "h1")
		calls = append(calls, o.rests()...)
		o.recovers()
		calls = append(calls, o.rests()...)
		if len(calls) > 0 {
			t.Errorf("the calls %v at rest", calls)
		}
	})
}

func loseAll(*http.Request) atlastest.Fault { return atlastest.LoseRequest }

func TestNoNeedlessFailover(t *testing.T) {
	for name, disturb := range map[string]func(*outage){
		"server is down": func(o *outage) {
			o.stop()
			<-time.After(5 * time.Minute)
			o.start()
			<-time.After(time.Minute)
		},
		"server is cut off": func(o *outage) {
			o.SetCephFaults(atlastest.CephFaults{Down: true})
			for _, host := range o.Hosts() {
				host.Intercept(loseAll)
			}
			<-time.After(2 * time.Minute)
			o.SetCephFaults(atlastest.CephFaults{})
			o.repair("h2")
			<-time.After(2 * time.Minute)
		},
		"metald is down": func(o *outage) {
			o.Host("h1").SetDown(true)
			o.stays("db", "h1", "has heard from the host")
			o.stop()
			o.start()
			o.rests()
		},
		"host is cut off from Ceph": func(o *outage) {
			o.Host("h1").SetCutFromCeph(true)
			<-time.After(2 * time.Minute)
		},
		"host is briefly frozen": func(o *outage) {
			<-time.After(time.Minute)
			o.freeze("h1")
			<-time.After(25 * time.Second)
		},
		"hosts return one by one": func(o *outage) {
			for _, name := range hostNames {
				o.isolate(name)
			}
			<-time.After(2 * time.Minute)
			o.repair("h2")
			<-time.After(10 * time.Second)
			o.repair("h3")
			<-time.After(10 * time.Second)
		},
		"Ceph returns before the host": func(o *outage) {
			o.SetCephFaults(atlastest.CephFaults{Down: true})
			o.isolate("h1")
			<-time.After(2 * time.Minute)
			o.SetCephFaults(atlastest.CephFaults{})
			<-time.After(20 * time.Second)
		},
		"server returns before the host": func(o *outage) {
			o.isolate("h1")
			<-time.After(25 * time.Second)
			o.stop()
			<-time.After(time.Minute)
			o.start()
			<-time.After(20 * time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFailover(t, func(_ *testing.T, o *outage) {
				before := o.vm("db")
				disturb(o)
				o.recovers()
				o.neverFenced(before)
			})
		})
	}
}

func TestNothingStartsWithoutConfirmedFence(t *testing.T) {
	for why, faults := range map[string]atlastest.CephFaults{
		"do not list it as blocked": {IgnoreBlocks: true},
		"does not respond":          {Down: true},
		"OSDs":                      {OSDsDown: true},
	} {
		t.Run(why, func(t *testing.T) {
			withFailover(t, func(_ *testing.T, o *outage) {
				o.SetCephFaults(faults)
				o.freeze("h1")
				o.stays("db", "h1", why)
				if faults.IgnoreBlocks {
					o.fencedIs("h1", meta.ConditionFalse)
				}
				o.SetCephFaults(atlastest.CephFaults{})
				o.failedOver("db", "h1")
				o.recovers()
			})
		})
	}
}

func TestFenceCoversAllAddresses(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		// The host gets a key for its new address for the boot disk, and keeps the old one for the volume.
		h1, second := o.Host("h1"), netip.MustParseAddr("198.51.100.1")
		h1.Intercept(func(req *http.Request) atlastest.Fault {
			if req.Method == http.MethodPut && strings.HasSuffix(req.URL.Path, o.volume().Status.ID) {
				return atlastest.LoseRequest
			}
			return atlastest.NoFault
		})
		h1.SetStorageRoute(second, "")
		<-time.After(90 * time.Second)
		o.freeze("h1")
		o.failedOver("db", "h1")
		if got, want := o.Blocked(), []netip.Addr{h1.Registration.Address, second}; !slices.Equal(got, want) {
			t.Errorf("Ceph blocks %v, want %v", got, want)
		}
		o.recovers()
	})
}

func TestSharedAddressIsNotFenced(t *testing.T) {
	for owner, share := range map[string]func(*outage, netip.Addr){
		"the server": (*outage).SetServerAddress,
		"host h2": func(o *outage, a netip.Addr) {
			o.Host("h2").SetStorageRoute(a, "")
			o.createOn("h2", "neighbor", inCeph)
		},
	} {
		t.Run(owner, func(t *testing.T) {
			withFailover(t, func(_ *testing.T, o *outage) {
				before := o.vm("db")
				share(o, o.Host("h1").Registration.Address)
				o.freeze("h1")
				o.stays("db", "h1", owner+" also uses")
				o.recovers()
				o.neverFenced(before)
			})
		})
	}
}

func TestOtherVMsOfFencedHost(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		shared, local := o.createOn("h1", "shared", inCeph), o.createOn("h1", "local")
		o.createOn("h1", "stopped", failsOver)
		o.change("stopped", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped })
		o.isolate("h1")
		o.failedOver("db", "h1")
		if state := o.failedOver("stopped", "h1").Status.State; state != atlasv1.StateStopped {
			t.Errorf("the stopped VM is %s", state)
		}
		o.Host("h1").SetCutFromCeph(false)
		if o.writes("shared") {
			t.Error("a VM writes through the fence")
		}
		o.recovers()
		o.sameVM(o.vm("shared"), shared)
		o.sameVM(o.vm("local"), local)
	})
}

func TestStoppedVMFailsOverOnceStarted(t *testing.T) {
	withFailover(t, func(_ *testing.T, o *outage) {
		o.change("db", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped })
		o.kill("h1")
		o.stays("db", "h1", "start it")
		o.edit("db", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerRunning })
		o.failedOver("db", "h1")
		o.has("db", "old", "old")
		o.recovers()
	})
}

func TestFailoverWaitsForRoom(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		o.createOn("h1", "large", failsOver, func(vm *atlasv1.VirtualMachine) { vm.Spec.MemoryMiB = 2048 })
		for _, host := range []string{"h2", "h3"} {
			o.createOn(host, "on-"+host, func(vm *atlasv1.VirtualMachine) { vm.Spec.MemoryMiB = 4096 })
		}
		o.freeze("h1")
		o.stays("db", "h1", "memory")
		if calls := o.rests(); len(calls) > 0 {
			t.Errorf("the calls %v, although no VM fits elsewhere", calls)
		}
		o.change("on-h2", func(vm *atlas.VM) { vm.Spec.MemoryMiB = 3072 })
		o.change("on-h2", func(vm *atlas.VM) { vm.Spec.Restarts++ })
		o.failedOver("db", "h1")
		o.stays("large", "h1", "memory")
		o.delete("on-h3")
		o.failedOver("large", "h1")
		o.recovers()
	})
}

func TestFailoverIsSetAfterTheLoss(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		o.change("db", func(vm *atlas.VM) { vm.Spec.Failover = false })
		o.kill("h1")
		<-time.After(3 * time.Minute)
		if vm := o.vm("db"); vm.Status.Host != "h1" || len(o.fencing.take()) > 0 {
			t.Fatalf("a VM without spec.failover has the status %+v, or has caused calls to Ceph", vm.Status)
		}
		o.must(o.tryUpdate("db", func(vm *atlas.VM) { vm.Spec.Failover = true }))
		o.failedOver("db", "h1")
		o.has("db", "old", "old")
		o.recovers()
	})
}

func TestRemovedHostIsFenced(t *testing.T) {
	for _, test := range []struct {
		name, rejoinAs string
		// late sets spec.failover only after the host's keys have been deleted.
		late bool
	}{{"same name", "h1", false}, {"other name", "h4", false}, {"set late", "h1", true}} {
		t.Run(test.name, func(t *testing.T) {
			withFailover(t, func(t *testing.T, o *outage) {
				o.change("db", func(vm *atlas.VM) { vm.Spec.Failover = !test.late })
				o.removeHost("h1") // its guest keeps writing
				if test.late {
					<-time.After(2 * time.Minute)
					o.must(o.tryUpdate("db", func(vm *atlas.VM) { vm.Spec.Failover = true }))
				}
				o.failedOver("db", "h1")
				o.has("db", "old", "old")
				o.Host("h1").SetDown(false)
				<-time.After(time.Minute)
				if len(o.Blocked()) != 1 {
					t.Fatal("the removed host is not blocked")
				}
				o.stop()
				o.Host("h1").Rename(test.rejoinAs)
				o.start()
				o.Rejoin(test.rejoinAs)
				o.recovers()
			})
		})
	}
}

func TestReplacementDoesNotLiftFence(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		old := o.Host("h1")
		old.SetStorageRoute(netip.MustParseAddr("198.51.100.1"), "")
		<-time.After(90 * time.Second)
		o.removeHost("h1")
		o.failedOver("db", "h1")
		o.stop()
		old.Rename("h4")
		o.NewHost("new", atlastest.Capacity(4096)).Rename("h1")
		o.start()
		o.Rejoin("h1")
		o.create("web", inCeph, pinned("h1"))
		if len(o.Blocked()) != 1 {
			t.Fatal("another machine of the same name has lifted the fence")
		}
		o.Rejoin("h4")
		o.recovers()
	})
}

func TestFailoverNeedsSharedDisks(t *testing.T) {
	withFailover(t, func(_ *testing.T, o *outage) {
		o.refused(o.tryCreate("web", func(vm *atlasv1.VirtualMachine) { vm.Spec.Failover = true }), "the boot disk is in the pool local")
		o.must(o.tryAddVolume("local", atlasv1.VolumeSpec{SizeMiB: 16}))
		local := []atlasv1.VolumeAttachment{{Name: "local"}}
		o.refused(o.tryCreate("web", failsOver, func(vm *atlasv1.VirtualMachine) { vm.Spec.Volumes = local }), "volume local is in the pool local")
		o.refused(o.tryUpdate("db", func(vm *atlas.VM) { vm.Spec.Volumes = local }), "spec.failover: Forbidden")
		o.create("web")
		o.refused(o.tryUpdate("web", func(vm *atlas.VM) { vm.Spec.Failover = true }), "spec.failover: Forbidden")
	})
}

func TestFailoverKeepsKernelAndSnapshots(t *testing.T) {
	inHistory(t, func(t *testing.T, h *history) {
		h.blobs = blob.Dir(t.TempDir())
		kernel := atlasv1.File{SHA256: strings.Repeat("b", 64), SizeBytes: 6}
		atlastest.Edit(h.Region, atlas.Images, "debian", func(i *atlas.Image) {
			i.Status.Content.Files[atlasv1.FileKernel] = kernel
			for _, f := range i.Status.Content.Files {
				key := "images/" + f.SHA256
				h.must(h.blobs.Put(t.Context(), key, strings.NewReader("debian")))
			}
		})
		h.Update(func(tx store.Tx) error {
			return tx.PutBlob("atlas/blobs/"+kernel.SHA256+"/images/"+kernel.SHA256, []byte{1})
		})
		o := newOutage(h)
		o.addShared("data")
		o.create("db", failsOver, withData)
		o.write("db", "old")
		o.snapshot()
		o.Update(func(tx store.Tx) error {
			_, err := tx.Delete(atlas.Images.Kind.Name, "debian", 0)
			return err
		})
		<-time.After(time.Minute)

		o.kill("h1")
		vm := o.failedOver("db", "h1")
		o.has("db", "new", "new")
		if got := o.Host(vm.Status.Host).Spec(vm.Status.ID).Image.Kernel; got.SHA256 != kernel.SHA256 {
			t.Errorf("the VM boots the kernel %+v", got)
		}
		file, err := o.blobs.Get(t.Context(), "images/"+kernel.SHA256)
		o.must(err)
		o.must(file.Close())
		o.is(atlas.Snapshots.Kind, "before", "True")
		o.restoreVM("back", restoreSpec{VirtualMachine: "db", Snapshot: "before", Overwrite: true}, "True")
		o.has("db", "old", "old")
		o.recovers()
	})
}

func TestDatabaseIsRestoredFromBeforeFailover(t *testing.T) {
	t.Run("host has returned", func(t *testing.T) {
		withFailover(t, func(_ *testing.T, o *outage) {
			backup := o.backUp()
			o.freeze("h1")
			current := o.failedOver("db", "h1")
			o.recovers()
			o.restore(backup, o.markRestored)
			o.failedOver("db", "h1")
			o.recovers()
			o.sameVM(o.vm("db"), current)
		})
	})
	t.Run("host is still fenced", func(t *testing.T) {
		withFailover(t, func(t *testing.T, o *outage) {
			o.createOn("h1", "shared", inCeph)
			backup := o.backUp()
			o.freeze("h1")
			current := o.failedOver("db", "h1")
			o.restore(backup, o.markRestored)
			o.stays("db", "h1", "is not fenced")
			o.repair("h1")
			<-time.After(time.Minute)
			if got := fmt.Sprint(o.fencesLeft()); len(o.Blocked()) != 1 || !strings.Contains(got, "reboot the host") {
				t.Errorf("the host with the stale copy is not blocked, or does not say why: %s", got)
			}
			o.removeHost("h1")
			o.failedOver("db", "h1")
			if after := o.onHost(current).Observed.StartedAt; !after.Equal(current.Status.StartedAt) {
				t.Error("the guest has restarted")
			}
			o.volumeIs("Attached " + current.Status.Host + " True")
		})
	})
}
