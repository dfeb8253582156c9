package vms

import (
	"net/http"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/kernel/resource"
)

func address(pool, reserved string) func(*spec) {
	return func(s *spec) { s.Network.AddressPool, s.Network.ReservedAddress = pool, reserved }
}

func (f *fixture) hasAddress(name, want string) *atlas.VM {
	f.t.Helper()
	vm := f.ready(name)
	equal(f.t, "address of "+name, string(vm.Status.PublicIPv4.AppendTo(nil)), want)
	equal(f.t, "address on the host", f.Host(vm.Status.Host).Spec(vm.Status.ID).Network.PublicIPv4, vm.Status.PublicIPv4)
	return vm
}

func (f *fixture) refused(err error, want string) {
	f.t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		f.t.Errorf("error = %v, want one with %q", err, want)
	}
}

func TestAddressChangesWithoutARestart(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.create("web")
		started := f.ready("web").Status.StartedAt
		f.addPool("203.0.113.1-203.0.113.3")
		f.must(f.reserve("www", "203.0.113.3"))
		f.occupy(1)
		f.update("web", memory(2048)) // from now on, the host's observed generation lags
		for _, step := range [][3]string{
			{"", "", ""}, {"lan", "", "203.0.113.2"}, {"", "", "203.0.113.2"}, {"", "www", "203.0.113.3"}, {"", "", "203.0.113.3"}, {"none", "", ""},
		} {
			f.update("web", address(step[0], step[1]))
			equal(t, "start", f.hasAddress("web", step[2]).Status.StartedAt, started)
		}
		equal(t, "allocated", atlastest.Get(f.Region, atlas.AddressPools, "lan").Status.Allocated, 1)

		f.update("web", func(s *spec) { s.Power, s.Network.AddressPool = atlasv1.PowerStopped, "lan" })
		f.hasAddress("web", "203.0.113.2")
		f.create("db", address("", "www"))
		f.ready("db")
		f.refused(f.tryUpdate("db", address("lan", "")), "no free address")
		f.refused(f.tryUpdate("db", address("none", "www")), "cannot be combined")
		f.refused(f.tryUpdate("web", address("", "www")), "freehold detach address db")
		atlastest.Edit(f.Region, atlas.VMs, "db", func(vm *atlas.VM) { vm.Labels = map[string]string{cloudv1.LabelTenant: "prod"} })
		f.refused(f.tryUpdate("db", address("none", "")), `tenant "prod"`)
	})
}

func TestAddressMovesOnlyOnceItsHostHasDroppedIt(t *testing.T) {
	inRegion(t, []string{"h1", "h2"}, func(t *testing.T, f *fixture) {
		f.addPool("203.0.113.1-203.0.113.2")
		f.must(f.reserve("www", "203.0.113.1"))
		f.create("old", on("h1"), address("", "www"))
		f.create("new", on("h2"))
		id := f.ready("old").Status.ID
		f.ready("new")

		f.setReady("h1", false)
		f.update("old", address("none", ""))
		_, err := addresses.Reserved().Delete(t.Context(), f.Store, resource.Request{Name: "www"})
		f.refused(err, "has not dropped it")
		f.update("new", address("", "www"))
		f.reason("new", reasonAddressMoving, "still attached to VM old")

		// The host accepts the change, but fails to apply it.
		f.Host("h1").FailVM(id, &metalv1.Fault{Code: metalv1.CodeInternal, Message: "broken"})
		f.setReady("h1", true)
		f.reason("old", reasonHostError, "broken")
		f.stop()
		f.start()
		f.atRest()
		waiter := f.vm("new").Status
		equal(t, "address while it waits", waiter.PublicIPv4.String(), "203.0.113.2")
		equal(t, "address on the host", f.Host("h2").Spec(waiter.ID).Network.PublicIPv4, waiter.PublicIPv4)

		f.Host("h1").FailVM(id, nil)
		f.hasAddress("new", "203.0.113.1")
		f.hasAddress("old", "")
	})
}

func TestVMsExchangeAddresses(t *testing.T) {
	inRegion(t, oneHost, func(t *testing.T, f *fixture) {
		f.addPool("203.0.113.1-203.0.113.3")
		for name, ip := range map[string]string{"a": "203.0.113.1", "b": "203.0.113.2"} {
			f.must(f.reserve(name, ip))
			f.create(name, address("", name))
			f.ready(name)
		}
		f.stop()
		f.update("a", address("none", ""))
		f.update("b", address("", "a"))
		f.update("a", address("", "b"))
		f.start()
		f.hasAddress("a", "203.0.113.2")
		f.hasAddress("b", "203.0.113.1")

		t.Log("the pool runs out after a change was admitted")
		f.stop()
		f.update("a", address("lan", ""))
		f.must(f.reserve("last", "203.0.113.3"))
		f.start()
		f.reason("a", reasonNoAddress, "no free address")
		equal(t, "address while it waits", f.vm("a").Status.PublicIPv4.String(), "203.0.113.2")
	})
}

// beforeNetworkChange calls do each time before h1 receives a VM's network.
func (f *fixture) beforeNetworkChange(do func()) {
	f.Host("h1").Intercept(func(req *http.Request) atlastest.Fault {
		if strings.HasSuffix(req.URL.Path, "/network") {
			do()
		}
		return atlastest.NoFault
	})
}

// The server may fail after any request, so none may leave the VM without an address.
func TestVMHasAnAddressThroughoutAChange(t *testing.T) {
	for _, tc := range []struct {
		name, pool, reserved string
		// occupied is what other machines take after the probe.
		occupied     []int
		want, reason string
	}{
		{name: "to a pool", pool: "lan", want: "203.0.113.3"},
		{name: "to a reserved address", reserved: "new", want: "203.0.113.2"},
		{name: "the pool's address is taken late", pool: "lan", occupied: []int{3}, want: "203.0.113.4"},
		{name: "the whole pool is taken late", pool: "lan", occupied: []int{3, 4}, want: "203.0.113.1", reason: reasonNoAddress},
		{name: "the reserved address is taken late", reserved: "new", occupied: []int{2}, want: "203.0.113.1", reason: reasonNewAddressInUse},
		{name: "both addresses are taken late", reserved: "new", occupied: []int{1, 2}, want: "203.0.113.1", reason: reasonNewAddressInUse},
	} {
		t.Run(tc.name, func(t *testing.T) {
			inRegion(t, oneHost, func(t *testing.T, f *fixture) {
				f.addPool("203.0.113.1-203.0.113.4")
				f.must(f.reserve("old", "203.0.113.1"))
				f.must(f.reserve("new", "203.0.113.2"))
				f.create("web", address("", "old"))
				id := f.ready("web").Status.ID
				f.beforeNetworkChange(func() {
					f.occupy(tc.occupied...)
					if !f.Host("h1").Spec(id).Network.PublicIPv4.IsValid() {
						t.Error("the host was left without an address for the VM")
					}
				})

				f.update("web", address(tc.pool, tc.reserved))
				if tc.reason == "" {
					f.hasAddress("web", tc.want)
					return
				}
				f.reason("web", tc.reason, "")
				f.atRest()
				equal(t, "address on the host", f.Host("h1").Spec(id).Network.PublicIPv4.String(), tc.want)
				equal(t, "allocated", atlastest.Get(f.Region, atlas.AddressPools, "lan").Status.Allocated, 2)
			})
		})
	}
}
