package hosts

import (
	"maps"
	"slices"
	"strconv"
	"unique"

	metalv1 "freehold.dev/freehold/api/metal"
)

// inheritedName is a name that a host has and the database lacks.
type inheritedName struct {
	metalv1.VMName
	network handle
}

func (e *endpoint) vmName() metalv1.VMName { return metalv1.VMName{Name: e.name, Address: e.address} }

// zones returns a zone for each network whose routes [table.peers] last gave to a member.
func (t *table) zones(name string) (zones []metalv1.NameZone) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.members[name]
	byNetwork := map[handle][]metalv1.VMName{}
	for _, host := range slices.Sorted(maps.Keys(t.byHost)) {
		owner := unique.Make(host)
		for _, e := range t.byHost[host] {
			if e.host == owner && !e.isBalancer() && (m.global || m.networks[e.network]) {
				byNetwork[e.network] = append(byNetwork[e.network], e.vmName())
			}
		}
	}
	m.inherited.names = slices.DeleteFunc(m.inherited.names, func(n inheritedName) bool {
		_, isRemote := m.inherited.routes[n.Address]
		mayExist := isRemote || (m.host != nil && t.mayHaveUnknown(name, n.Address))
		return !mayExist || t.routed[n.Address] > 0
	})
	for _, n := range m.inherited.names {
		taken := slices.ContainsFunc(byNetwork[n.network], func(other metalv1.VMName) bool { return other.Name == n.Name })
		if !taken {
			byNetwork[n.network] = append(byNetwork[n.network], n.VMName)
		}
	}
	for _, names := range byNetwork {
		zones = append(zones, metalv1.NameZone{Names: names})
	}
	// A stable order spares the host a write.
	slices.SortFunc(zones, func(a, b metalv1.NameZone) int { return a.Names[0].Address.Compare(b.Names[0].Address) })
	return zones
}

// unknownNames returns the names in a host's zones that the database lacks. Each belongs to the network of
// the known VMs in its zone. The caller holds the mutex.
func (t *table) unknownNames(zones []metalv1.NameZone) (unknown []inheritedName) {
	known := make(map[metalv1.VMName]*endpoint, len(t.vms))
	for _, e := range t.vms {
		known[e.vmName()] = e
	}
	for i, zone := range zones {
		network := unique.Make("/" + strconv.Itoa(i)) // no network has such a name
		for _, n := range zone.Names {
			if e := known[n]; e != nil {
				network = e.network
			}
		}
		for _, n := range zone.Names {
			if known[n] == nil {
				unknown = append(unknown, inheritedName{n, network})
			}
		}
	}
	return unknown
}
