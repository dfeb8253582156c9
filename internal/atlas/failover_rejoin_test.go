package atlas_test

import (
	"context"
	"log/slog"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

// neverReadyWith fails the test if any stored version of the named host is Ready while it has the VM with the given ID.
func (o *outage) neverReadyWith(name, id string) {
	machine := o.Host(name)
	ctx, cancel := context.WithCancel(o.t.Context())
	var watcher sync.WaitGroup
	watcher.Go(func() {
		// Follow fails only once the test ends.
		_ = reconcile.Follow(ctx, o.Store, store.Query{Kind: atlas.Hosts.Kind.Name}, slog.New(slog.DiscardHandler), func(b store.Batch) {
			for _, e := range b.Events {
				host, err := atlas.Hosts.Decode(e.Object)
				if err == nil && host.Name == name && atlas.HostResponds(host) && machine.VM(id) != nil {
					o.t.Errorf("host %s has a stale VM, and the conditions %+v", name, host.Status.Conditions)
				}
			}
		})
	})
	o.t.Cleanup(func() {
		cancel()
		watcher.Wait()
	})
}

// heldBack checks that a host stays not Ready, and that its condition Fenced says why.
func (o *outage) heldBack(name, why string) {
	o.t.Helper()
	<-time.After(2 * time.Minute)
	host := atlastest.Get(o.Region, atlas.Hosts, name)
	c := meta.FindCondition(host.Status.Conditions, atlasv1.ConditionFenced)
	if atlas.HostResponds(host) || c == nil || !strings.Contains(c.Message, why) {
		o.t.Fatalf("host %s has the conditions %+v, want %q", name, host.Status.Conditions, why)
	}
}

func (o *outage) rename(machine *atlastest.Host, name string) {
	o.stop()
	machine.Rename(name)
	o.start()
}

func TestRejoinedHostIsNotReadyWhileFenced(t *testing.T) {
	for _, name := range []string{"h1", "h4"} {
		for variant, hasRoute := range map[string]bool{"with a route": true, "without a route": false} {
			t.Run(name+" "+variant, func(t *testing.T) {
				withFailover(t, func(_ *testing.T, o *outage) {
					machine := o.Host("h1")
					o.removeHost("h1")
					db := o.failedOver("db", "h1")
					o.rename(machine, name)
					o.neverReadyWith(name, db.Status.ID)
					o.repair(name)
					if !hasRoute {
						machine.SetStorageRoute(netip.Addr{}, "")
					}
					o.Rejoin(name)
					if !hasRoute {
						o.heldBack(name, "no route to Ceph")
						machine.SetStorageRoute(machine.Registration.Address, "")
					}
					o.recovers()
					o.sameVM(o.vm("db"), db)
				})
			})
		}
	}
}

func TestUnrelatedHostIsNotHeldUpByFence(t *testing.T) {
	for _, name := range []string{"h1", "h5"} {
		for variant, address := range map[string]netip.Addr{"with a route": netip.MustParseAddr("198.51.100.2"), "without a route": {}} {
			t.Run(name+" "+variant, func(t *testing.T) {
				withFailover(t, func(t *testing.T, o *outage) {
					o.removeHost("h1")
					o.failedOver("db", "h1")
					machine := o.NewHost("new", atlastest.Capacity(4096))
					machine.SetStorageRoute(address, "")
					o.rename(o.Host("h1"), "h4")
					o.rename(machine, name)
					o.SetCephFaults(atlastest.CephFaults{Down: true})
					o.Rejoin(name)
					wait.Within(t, 15*time.Second, "the host is Ready", func() (*atlas.Host, bool) {
						host := atlastest.Get(o.Region, atlas.Hosts, name)
						return host, atlas.HostReady(host)
					})
					if len(o.Blocked()) != 1 || len(atlastest.List(o.Region, atlas.Fences)) != 1 {
						t.Error("another machine has lifted the fence")
					}
				})
			})
		}
	}
}

func TestHostJoinsFromAddressOfFencedHost(t *testing.T) {
	withFailover(t, func(_ *testing.T, o *outage) {
		o.kill("h1")
		o.failedOver("db", "h1")
		o.NewHost("h4", atlastest.Capacity(4096)).SetStorageRoute(o.Host("h1").Registration.Address, "")
		o.Rejoin("h4")
		o.heldBack("h4", "fenced as host h1")
		o.removeHost("h1")
		o.eventually("the fence is lifted", o.fencesLeft)
	})
}

// replaceBeforeFence freezes and removes h1 while Ceph is down, and has a replacement join under its name. The
// replacement is down at first. It may join because it has the registered address of h1, but it reaches Ceph from another.
func (o *outage) replaceBeforeFence() (old, replacement *atlastest.Host) {
	old = o.Host("h1")
	o.freeze("h1")
	o.SetCephFaults(atlastest.CephFaults{Down: true})
	o.removeHost("h1")
	replacement = o.NewHost("new", atlastest.Capacity(4096))
	replacement.Registration.Address = old.Registration.Address
	replacement.SetStorageRoute(netip.MustParseAddr("198.51.100.2"), "")
	replacement.SetDown(true)
	o.rename(old, "h4")
	o.rename(replacement, "h1")
	o.Rejoin("h1")
	return old, replacement
}

func TestNamesakeDoesNotInheritLaterFence(t *testing.T) {
	for name, failOver := range map[string]func(*outage, *atlastest.Host){
		"still joining": func(o *outage, _ *atlastest.Host) {
			o.SetCephFaults(atlastest.CephFaults{})
			o.failedOver("db", "h1")
		},
		"lost after it has joined": func(o *outage, replacement *atlastest.Host) {
			replacement.SetDown(false)
			o.says("db", "no longer has the VM")
			replacement.SetDown(true)
			o.SetCephFaults(atlastest.CephFaults{})
			o.stays("db", "h1", "did not have the VM")
			o.removeHost("h1")
			o.failedOver("db", "h1")
			o.Rejoin("h1")
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFailover(t, func(t *testing.T, o *outage) {
				old, replacement := o.replaceBeforeFence()
				failOver(o, replacement)
				replacement.SetDown(false)
				<-time.After(time.Minute)
				old.SetPower(atlastest.On)
				<-time.After(time.Minute)
				host := atlastest.Get(o.Region, atlas.Hosts, "h1")
				if !atlas.HostReady(host) || len(o.Blocked()) != 1 {
					t.Errorf("Ceph blocks %v, and the new host has the conditions %+v", o.Blocked(), host.Status.Conditions)
				}
			})
		})
	}
}
