package atlas_test

import (
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
)

var diskFull = &metalv1.Fault{Code: metalv1.CodeUnavailable, Message: "the host's disk is full"}

var startFaults = map[string]func(*atlastest.Host, *metalv1.Fault){
	"launch": (*atlastest.Host).FailLaunches, "recovery": (*atlastest.Host).FailRecoveries,
}

// failsOn kills h1, and waits until db is on h2, which cannot start it.
func (o *outage) failsOn(fail func(*atlastest.Host, *metalv1.Fault)) {
	o.t.Helper()
	fail(o.Host("h2"), diskFull)
	o.kill("h1")
	o.says("db", "host h2: the host's disk is full; if that lasts, the VM fails over to another host")
}

// recoveries returns how often a host has been asked to recover a VM since the last call.
func (o *outage) recoveries() (n int) {
	for _, host := range o.Hosts() {
		n += strings.Count(strings.Join(host.Mutations(), " "), "/recover")
	}
	return n
}

func TestFailoverLeavesHostThatCannotStartVM(t *testing.T) {
	for name, fail := range startFaults {
		t.Run(name, func(t *testing.T) {
			withFailover(t, func(t *testing.T, o *outage) {
				o.neverLosesVolumes()
				o.failsOn(fail)
				s := o.failedOver("db", "h1", "h2").Status
				if f := s.Failover; f.From != "h1" || f.Starting || len(f.RefusedBy)+len(f.FailedOn) > 0 {
					t.Errorf("the failover has ended as %+v", f)
				}
				if h2 := o.Host("h2"); len(h2.VMs())+len(h2.Volumes()) > 0 {
					t.Errorf("h2 still has %v and %v", h2.VMs(), h2.Volumes())
				}
				o.has("db", "old", "old")
				o.recovers()
			})
		})
	}
}

func TestStoppedVMLeavesHostThatCannotRecoverIt(t *testing.T) {
	withFailover(t, func(_ *testing.T, o *outage) {
		o.change("db", func(vm *atlas.VM) { vm.Spec.Power = atlasv1.PowerStopped })
		o.Host("h2").FailRecoveries(diskFull)
		o.removeHost("h1")
		o.says("db", "if that lasts")
		o.failedOver("db", "h1", "h2")
	})
}

func TestVMThatStartsNowhereComesToRest(t *testing.T) {
	withFailover(t, func(t *testing.T, o *outage) {
		o.Host("h3").FailLaunches(diskFull)
		o.failsOn(startFaults["launch"])
		o.says("db", "cannot fail over again")
		o.recoveries()
		<-time.After(10 * time.Minute)
		if n := o.recoveries(); n > 0 {
			t.Errorf("the VM was recovered %d more times", n)
		}
		o.recovers()
		o.has("db", "old", "old")
	})
}

// A host that has not finished a recovery cannot be the source of a migration, so the VM must not end up there.
func TestFailoverReturnsToRepairedHost(t *testing.T) {
	for name, fail := range startFaults {
		t.Run(name, func(t *testing.T) {
			withFailover(t, func(_ *testing.T, o *outage) {
				o.Host("h3").FailRecoveries(diskFull)
				o.failsOn(fail)
				o.says("db", "host h3: ")
				o.repair("h2")
				o.failedOver("db", "h1", "h3")
				o.has("db", "old", "old")
				o.recovers()
			})
		})
	}
}

func TestVMStaysOnItsNewHost(t *testing.T) {
	for name, disturb := range map[string]func(*outage){
		"Ceph is down": func(o *outage) {
			o.failsOn(startFaults["launch"])
			o.SetCephFaults(atlastest.CephFaults{Down: true})
			<-time.After(5 * time.Minute)
			o.SetCephFaults(atlastest.CephFaults{})
			<-time.After(45 * time.Second)
		},
		"its address is in use": func(o *outage) {
			o.Host("h2").SetOccupied(o.vm("db").Status.PublicIPv4)
			o.kill("h1")
			<-time.After(5 * time.Minute)
			o.Host("h2").SetOccupied()
		},
		"it has started once": func(o *outage) {
			o.kill("h1")
			id := o.failedOver("db", "h1").Status.ID
			o.Host("h2").FailVM(id, diskFull)
			<-time.After(5 * time.Minute)
			o.Host("h2").FailVM(id, nil)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFailover(t, func(t *testing.T, o *outage) {
				disturb(o)
				o.recovers()
				if host := o.has("db", "old", "old").Status.Host; host != "h2" {
					t.Errorf("the VM has moved on to %s", host)
				}
			})
		})
	}
}

func TestReleaseIsInterrupted(t *testing.T) {
	interruptions := map[string]func(*outage){
		"server is killed": func(o *outage) {
			o.stop()
			o.Host("h2").Intercept(nil)
			o.start()
			o.failedOver("db", "h1", "h2")
		},
		"host is repaired": func(o *outage) {
			o.repair("h2")
			o.failedOver("db", "h1")
		},
		"host is lost": func(o *outage) {
			o.Host("h2").FailLaunches(nil)
			o.freeze("h2")
			o.failedOver("db", "h1", "h2")
		},
		"other host is cordoned": func(o *outage) {
			o.cordon(func(host string) bool { return host == "h3" })
			o.Host("h2").Intercept(nil)
			o.says("db", "cannot fail over again")
		},
		"VM is deleted": func(o *outage) {
			o.delete("db")
			o.Host("h2").Intercept(nil)
			o.gone("db")
		},
	}
	for i, fault := range []atlastest.Fault{atlastest.LoseRequest, atlastest.LoseResponse} {
		for _, name := range sample(slices.Sorted(maps.Keys(interruptions)), i+2) {
			t.Run(name, func(t *testing.T) {
				withFailover(t, func(_ *testing.T, o *outage) {
					o.neverLosesVolumes()
					o.failsOn(startFaults["launch"])
					o.reach("release", o.inject("/release", fault, "h2"))
					interruptions[name](o)
					o.recovers()
					if o.vm("db") != nil {
						o.has("db", "old", "old")
					}
				})
			})
		}
	}
}
