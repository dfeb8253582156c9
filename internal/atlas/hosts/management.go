package hosts

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// These limit what one host can make all others filter.
const maxListenerAddresses, maxListenerPorts = 256, 8

// EndpointSource calls publish with management endpoints that Atlas does not know by itself, at first and
// after each change, until ctx is done.
type EndpointSource func(ctx context.Context, publish func([]metalv1.ManagementEndpoints)) error

// listenersOf returns the valid part of what a host has reported, sorted.
func listenersOf(l metalv1.Listeners) atlasv1.Listeners {
	addresses, ports := routable(l.Addresses), distinct(l.Ports)
	return atlasv1.Listeners{Addresses: addresses[:min(len(addresses), maxListenerAddresses)], Ports: ports[:min(len(ports), maxListenerPorts)]}
}

// routable returns the distinct addresses that a guest could send packets to, sorted.
func routable(all []netip.Addr) (addresses []netip.Addr) {
	for _, a := range all {
		if a.IsGlobalUnicast() {
			addresses = append(addresses, a.Unmap().WithZone(""))
		}
	}
	slices.SortFunc(addresses, netip.Addr.Compare)
	return slices.Compact(addresses)
}

func distinct(ports []uint16) []uint16 { return slices.Compact(slices.Sorted(slices.Values(ports))) }

// endpointsOfHost returns where metald listens. Until the host has reported, that is what it joined with.
func endpointsOfHost(host *atlas.Host) metalv1.ManagementEndpoints {
	r, l := host.Status.Registration, host.Status.Listeners
	meshPort := uint16(r.MeshPort)
	tcp := slices.DeleteFunc(slices.Clone(l.Ports), func(port uint16) bool { return port == meshPort })
	return metalv1.ManagementEndpoints{
		Addresses: append(slices.Clone(l.Addresses), r.Address),
		TCP:       append(tcp, uint16(r.APIPort), uint16(r.CoordinationPort)),
		UDP:       []uint16{meshPort},
	}
}

// setOtherEndpoints records those of [Config.Endpoints].
func (t *table) setOtherEndpoints(all []metalv1.ManagementEndpoints) {
	merged := mergeEndpoints(all)
	t.mu.Lock()
	same := reflect.DeepEqual(t.otherEndpoints, merged)
	t.otherEndpoints = merged
	t.mu.Unlock()
	if !same {
		t.markAll()
	}
}

// managementEndpoints returns all that a host with the given peers must close to its guests.
func (t *table) managementEndpoints(peers []metalv1.Peer) []metalv1.ManagementEndpoints {
	t.mu.Lock()
	defer t.mu.Unlock()
	var all []metalv1.ManagementEndpoints
	for _, e := range t.otherEndpoints {
		e.Addresses = slices.Concat(e.Addresses, t.meshAddressesOf(e.Addresses))
		all = append(all, e)
	}
	known := map[netip.Addr]bool{}
	for _, m := range t.members {
		if m.host != nil {
			known[m.host.Status.Registration.Address] = true
			all = append(all, endpointsOfHost(m.host))
		}
	}
	// A restored database may lack a host that is still a peer. Assume that it uses metald's default ports.
	for _, p := range peers {
		if mesh, err := netip.ParseAddrPort(p.Endpoint); err == nil && !known[mesh.Addr()] {
			all = append(all, metalv1.ManagementEndpoints{Addresses: []netip.Addr{mesh.Addr()}, TCP: []uint16{9000, 9001, 9002}, UDP: []uint16{mesh.Port()}})
		}
	}
	return mergeEndpoints(all)
}

// meshAddressesOf returns the mesh addresses of the VMs whose public address is in sorted. The caller holds the mutex.
func (t *table) meshAddressesOf(sorted []netip.Addr) (mesh []netip.Addr) {
	for _, vm := range t.vms {
		if _, found := slices.BinarySearchFunc(sorted, vm.public, netip.Addr.Compare); found {
			mesh = append(mesh, vm.address)
		}
	}
	return mesh
}

// mergeEndpoints combines the elements that have the same ports. The result is in a stable order, which spares
// hosts a write.
func mergeEndpoints(all []metalv1.ManagementEndpoints) (merged []metalv1.ManagementEndpoints) {
	byPorts := map[string]metalv1.ManagementEndpoints{}
	for _, e := range all {
		tcp, udp := distinct(e.TCP), distinct(e.UDP)
		key := fmt.Sprint(tcp, udp)
		byPorts[key] = metalv1.ManagementEndpoints{Addresses: append(byPorts[key].Addresses, e.Addresses...), TCP: tcp, UDP: udp}
	}
	for _, key := range slices.Sorted(maps.Keys(byPorts)) {
		e := byPorts[key]
		e.Addresses = routable(e.Addresses)
		if len(e.Addresses) > 0 {
			merged = append(merged, e)
		}
	}
	return merged
}
