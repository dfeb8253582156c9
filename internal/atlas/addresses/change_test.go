package addresses_test

import (
	"net/netip"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestMustDropFirst(t *testing.T) {
	f := newFixture(t)
	free, ofUnknownVM := netip.MustParseAddr("192.0.2.1"), netip.MustParseAddr("192.0.2.2")
	f.Update(func(tx store.Tx) error {
		host := &atlas.Host{Name: "h1"}
		host.Status.UnknownVMs = []atlasv1.UnknownVM{{Addresses: []netip.Addr{ofUnknownVM}}}
		return atlas.Hosts.Create(tx, host)
	})
	for name, c := range map[string]struct {
		address, taken netip.Addr
		unused, want   bool
	}{
		"no address":                         {},
		"restored address is free":           {address: free},
		"unknown VM has restored address":    {address: ofUnknownVM, want: true},
		"host refused restored address":      {address: free, taken: free, want: true},
		"host refused another address":       {address: free, taken: ofUnknownVM},
		"stale conflict of a probed address": {address: free, taken: free, unused: true},
	} {
		vm := &atlas.VM{Status: atlasv1.VirtualMachineStatus{PublicIPv4: c.address, AddressUnused: c.unused}}
		f.Update(func(tx store.Tx) error {
			got, err := addresses.MustDropFirst(tx, vm, addresses.HostState{Taken: c.taken})
			if got != c.want {
				t.Errorf("%s: got %t, want %t", name, got, c.want)
			}
			return err
		})
	}
}
