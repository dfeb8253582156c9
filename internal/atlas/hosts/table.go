package hosts

import (
	"cmp"
	"net/netip"
	"slices"
	"sync"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// table is an in-memory copy of what determines the mesh. It tracks which hosts need a sync.
//
// A host has every other host as a peer, but only the routes of the networks that it has
// reservations for. A global VM can talk to other networks, so every host has its route, and its
// own hosts have every route. So does an unknown VM, whose network is unknown.
type table struct {
	mu      sync.Mutex
	vms     map[string]*endpoint // by atlas.MetalID
	members map[string]*member   // by name
}

// endpoint is the part of a VM that the mesh depends on.
type endpoint struct {
	route
	network string
	// reserved lists the hosts on which the VM has a reservation.
	reserved []string
}

type route struct {
	address netip.Addr
	host    string
	global  bool
}

func endpointOf(vm *atlas.VM, mesh netip.Prefix) *endpoint {
	e := &endpoint{network: vm.Spec.Network.Name}
	for _, r := range vm.Status.Reservations {
		e.reserved = append(e.reserved, r.Host)
	}
	if vm.Status.Host != "" && vm.Status.MeshIPv4.IsValid() {
		e.route = route{vm.Status.MeshIPv4, vm.Status.Host, namesMesh(vm.Spec.Network.Firewall, mesh)}
	}
	return e
}

// namesMesh reports whether an egress rule names a prefix inside the mesh, which is how a VM reaches
// another network.
func namesMesh(f *atlasv1.Firewall, mesh netip.Prefix) bool {
	return f != nil && slices.ContainsFunc(f.Egress, func(r atlasv1.FirewallRule) bool {
		return slices.ContainsFunc(r.Prefixes, func(p netip.Prefix) bool { return p.Bits() >= mesh.Bits() && mesh.Contains(p.Addr()) })
	})
}

// urgency is how soon a host needs a sync.
type urgency int

const (
	upToDate urgency = iota
	// outdated hosts share a rate limit.
	outdated
	// urgent hosts are synced at once, because connections are stalled until then.
	urgent
)

// member is a host. The table's mutex guards its fields.
type member struct {
	// host is nil once the host is removed. It is replaced, never modified.
	host    *atlas.Host
	urgency urgency
	// wake receives a value when urgency rises.
	wake chan struct{}
	// networks and global describe the routes that the host was last given.
	networks map[string]bool
	global   bool
}

func (m *member) mark(u urgency) {
	if u > m.urgency {
		m.urgency = u
		select {
		case m.wake <- struct{}{}:
		default:
		}
	}
}

func (m *member) needs(e *endpoint) bool {
	return e.address.IsValid() && (e.global || m.global || m.networks[e.network])
}

// setVM records a change to a VM. e is nil if it was removed. The caller holds the mutex.
func (t *table) setVM(id string, e *endpoint) {
	none := &endpoint{}
	old := cmp.Or(t.vms[id], none)
	if e == nil {
		e = none
		delete(t.vms, id)
	} else {
		t.vms[id] = e
	}
	if old.route != e.route || !slices.Equal(old.reserved, e.reserved) {
		for _, name := range slices.Concat(old.reserved, e.reserved) {
			if m := t.members[name]; m != nil {
				m.mark(outdated)
			}
		}
	}
	if old.route == e.route {
		return
	}
	u := outdated
	if old.host != "" && e.host != "" && old.host != e.host {
		u = urgent
	}
	for name, m := range t.members {
		if m.needs(old) || m.needs(e) || slices.Contains(e.reserved, name) {
			m.mark(u)
		}
	}
}

// setHost records a change to a host, which is nil if it was removed. It reports whether it added a
// member. The caller holds the mutex.
func (t *table) setHost(name string, host *atlas.Host) (added bool) {
	m := t.members[name]
	if added = m == nil; added {
		if host == nil {
			return false
		}
		m = &member{wake: make(chan struct{}, 1)}
		t.members[name] = m
	}
	old := m.host
	m.host = host
	if !sameJoin(old, host) {
		m.mark(urgent)
	} else if slices.EqualFunc(old.Status.UnknownVMs, host.Status.UnknownVMs, sameAddresses) {
		return added
	}
	for _, m := range t.members {
		m.mark(outdated)
	}
	return added
}

// sameJoin reports whether a and b are versions of one host that has not joined again in between.
func sameJoin(a, b *atlas.Host) bool {
	return a != nil && b != nil && a.UID == b.UID && a.Status.Registration == b.Status.Registration
}

func sameAddresses(a, b atlasv1.UnknownVM) bool { return slices.Equal(a.Addresses, b.Addresses) }

// peek returns a member's host and urgency, after raising the latter to at least u.
func (t *table) peek(name string, u urgency) (*atlas.Host, urgency) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.members[name]
	m.urgency = max(m.urgency, u)
	return m.host, m.urgency
}

// forget deletes a member and reports true, unless its host has joined again.
func (t *table) forget(name string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.members[name].host != nil {
		return false
	}
	delete(t.members, name)
	return true
}

// strangers returns the IDs of the reported VMs that have no reservation on the host.
func (t *table) strangers(host string, vms []metalv1.VMReport) (ids []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, vm := range vms {
		if e := t.vms[vm.ID]; e == nil || !slices.Contains(e.reserved, host) {
			ids = append(ids, vm.ID)
		}
	}
	slices.Sort(ids)
	return ids
}

// peers returns the peers of a member, sorted, and marks it as up to date.
func (t *table) peers(name string, mesh netip.Prefix) []metalv1.Peer {
	hosts, known := t.take(name)
	slices.SortFunc(hosts, func(a, b *atlas.Host) int { return cmp.Compare(a.Name, b.Name) })
	prefixes, seen := make(map[string][]netip.Prefix, len(hosts)), make(map[[4]byte]bool, len(known))
	// metald rejects the whole list if an address has two owners. A known VM takes precedence.
	add := func(host string, a netip.Addr) {
		if a.Is4() && !seen[a.As4()] {
			seen[a.As4()], prefixes[host] = true, append(prefixes[host], netip.PrefixFrom(a, a.BitLen()))
		}
	}
	for _, e := range known {
		add(e.host, e.address)
	}
	peers := make([]metalv1.Peer, 0, len(hosts))
	for _, h := range hosts {
		for _, vm := range h.Status.UnknownVMs {
			for _, a := range vm.Addresses {
				if mesh.Contains(a) {
					add(h.Name, a)
				}
			}
		}
		if r := h.Status.Registration; h.Name != name {
			slices.SortFunc(prefixes[h.Name], netip.Prefix.Compare)
			peers = append(peers, metalv1.Peer{
				Node: h.Name, PublicKey: r.MeshPublicKey, Endpoint: netip.AddrPortFrom(r.Address, uint16(r.MeshPort)).String(),
				AllowedPrefixes: prefixes[h.Name],
			})
		}
	}
	return peers
}

// take returns all hosts and the VMs whose routes a member needs.
func (t *table) take(name string) (hosts []*atlas.Host, needed []*endpoint) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.members[name]
	m.networks, m.global = map[string]bool{}, false
	if m.host != nil { // a removal remains urgent
		m.urgency, m.global = upToDate, len(m.host.Status.UnknownVMs) > 0
	}
	for _, e := range t.vms {
		if slices.Contains(e.reserved, name) {
			m.networks[e.network], m.global = true, m.global || e.global
		}
	}
	for _, e := range t.vms {
		if m.needs(e) {
			needed = append(needed, e)
		}
	}
	for _, other := range t.members {
		if other.host != nil {
			hosts = append(hosts, other.host)
		}
	}
	return hosts, needed
}
