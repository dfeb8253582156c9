package vms

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
)

// occupy gives the addresses 203.0.113.N to other machines, and frees the rest.
func (f *fixture) occupy(last ...int) {
	var taken []netip.Addr
	for _, n := range last {
		taken = append(taken, netip.MustParseAddr(fmt.Sprint("203.0.113.", n)))
	}
	f.Host("h1").SetOccupied(taken...)
}

func (f *fixture) wantConflicts(want string) {
	f.t.Helper()
	var got []string
	for _, c := range atlastest.Get(f.Region, atlas.AddressPools, "lan").Status.Conflicts {
		got = append(got, c.Address.String())
	}
	equal(f.t, "conflicts", strings.Join(got, " "), want)
}

func (f *fixture) reserve(name, address string) error {
	a := &atlasv1.ReservedAddress{Metadata: meta.Metadata{Name: name}, Spec: atlasv1.ReservedAddressSpec{Address: netip.MustParseAddr(address)}}
	_, err := addresses.Reserved().Create(f.t.Context(), f.Store, resource.Request{}, a)
	return err
}

func TestOccupiedAddressesAreSkipped(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.addPool("203.0.113.1-203.0.113.3")
		f.occupy(1, 2)
		f.create("web")
		vm := f.ready("web")
		equal(t, "address", vm.Status.PublicIPv4.String(), "203.0.113.3")
		equal(t, "address on the host", f.Host("h1").Spec(vm.Status.ID).Network.PublicIPv4, vm.Status.PublicIPv4)
		equal(t, "allocated", atlastest.Get(f.Region, atlas.AddressPools, "lan").Status.Allocated, 1)
		f.wantConflicts("203.0.113.1 203.0.113.2")
		if err := f.reserve("www", "203.0.113.1"); err == nil || !strings.Contains(err.Error(), "spec.rechecks") {
			t.Errorf("reserve an occupied address: %v", err)
		}

		f.create("db")
		f.reason("db", reasonNoAddress, "set spec.rechecks")
		f.occupy(1)
		pools := addresses.Pools(addresses.DefaultMesh)
		lan := resource.Request{Name: "lan"}
		f.must(atlastest.TryUpdate(f.Region, pools, lan, func(pool *atlasv1.AddressPool) { pool.Spec.Rechecks++ }))
		equal(t, "address", f.ready("db").Status.PublicIPv4.String(), "203.0.113.2")
		f.wantConflicts("203.0.113.1")
		f.consistent()
	})
}

func TestVMThatKeepsAnOccupiedAddressSaysWhy(t *testing.T) {
	for why, create := range map[string]func(*fixture){
		"no free address": func(f *fixture) {
			f.must(f.reserve("other", "203.0.113.2"))
			f.occupy(1)
			f.create("web")
		},
		`reserved address "www"`: func(f *fixture) {
			f.must(f.reserve("www", "203.0.113.1"))
			f.occupy(1)
			f.create("web", func(s *spec) { s.Network.ReservedAddress = "www" })
		},
		"has run with this address": func(f *fixture) {
			f.create("web")
			f.ready("web")
			f.update("web", func(s *spec) { s.Power = atlasv1.PowerStopped })
			f.ready("web")
			f.occupy(1)
			f.update("web", func(s *spec) { s.Power = atlasv1.PowerRunning })
		},
	} {
		t.Run(why, func(t *testing.T) {
			inRegion(t, oneHost, func(t *testing.T, f *fixture) {
				f.addPool("203.0.113.1-203.0.113.2")
				create(f)
				equal(t, "stalled", isStalled(f.reason("web", reasonAddressInUse, why)), true)
				f.wantConflicts("203.0.113.1")
				f.atRest()
				f.occupy()
				equal(t, "address", f.ready("web").Status.PublicIPv4.String(), "203.0.113.1")
				f.wantConflicts("")
			})
		})
	}
}

func TestRunningVMOutlastsAConflict(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.addPool("203.0.113.1-203.0.113.2")
		f.create("web")
		before := f.ready("web").Status
		f.occupy(1)
		vm := f.reason("web", reasonAddressInUse, "the VM keeps the address")
		equal(t, "state", vm.Status.State, atlasv1.StateRunning)
		equal(t, "stalled", isStalled(vm), false)
		f.occupy()
		after := f.ready("web").Status
		equal(t, "address", after.PublicIPv4, before.PublicIPv4)
		equal(t, "start", after.StartedAt, before.StartedAt)
		f.wantConflicts("")
	})
}

func TestVMKeepsItsAddressWhileTheNewOneIsOccupied(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.addPool("203.0.113.1-203.0.113.4")
		f.must(f.reserve("old", "203.0.113.1"))
		f.must(f.reserve("new", "203.0.113.2"))
		f.create("web", address("", "old"))
		f.create("db", address("none", ""))
		id := f.ready("web").Status.ID
		f.ready("db")
		keeps := func(reason, why string) {
			t.Helper()
			vm := f.reason("web", reason, why)
			f.atRest()
			equal(t, "stalled", isStalled(vm), true)
			equal(t, "address", vm.Status.PublicIPv4.String(), "203.0.113.1")
			equal(t, "generation on the host", f.Host("h1").VM(id).Desired.Generation, 1)
			f.reason("db", reasonAddressMoving, "still attached to VM web")
		}

		f.occupy(2, 3, 4)
		f.update("web", address("lan", ""))
		f.update("db", address("", "old"))
		keeps(reasonNoAddress, "other machines have 2 of the addresses")
		f.wantConflicts("203.0.113.3 203.0.113.4")
		f.update("web", address("", "new"))
		keeps(reasonNewAddressInUse, "203.0.113.2 is in use by another machine; the VM keeps 203.0.113.1")

		f.occupy()
		f.hasAddress("web", "203.0.113.2")
		f.hasAddress("db", "203.0.113.1")
	})
}

func TestAddressChangeSkipsOccupiedAddresses(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.addPool("203.0.113.1-203.0.113.3")
		f.must(f.reserve("old", "203.0.113.1"))
		f.create("web", address("", "old"))
		f.ready("web")
		f.occupy(2)
		f.update("web", address("lan", ""))
		f.hasAddress("web", "203.0.113.3")
		f.wantConflicts("203.0.113.2")
		equal(t, "allocated", atlastest.Get(f.Region, atlas.AddressPools, "lan").Status.Allocated, 2)
	})
}
