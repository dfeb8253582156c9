package hosts

import (
	"cmp"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"unique"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// table is an in-memory copy of what determines the mesh. It tracks which hosts need a sync.
//
// A host has every other host as a peer, but only the routes of the networks that it has
// reservations for. A VM is global if it can talk to other networks: every host gets its route, and
// its own hosts get every route. An unknown VM counts as global, because its network is not known.
type table struct {
	mu      sync.Mutex
	vms     map[string]*endpoint // by atlas.MetalID
	members map[string]*member   // by name
	// balancers is keyed by UID. Their instances are in vms.
	balancers map[string]*atlas.LoadBalancer
	// byHost has the VMs with a reservation on each host, sorted by address.
	byHost map[string][]*endpoint
	// routed counts the VMs that have a route for each address.
	routed map[netip.Addr]int
	// otherEndpoints has those of [Config.Endpoints], merged.
	otherEndpoints []metalv1.ManagementEndpoints
}

func newTable() *table {
	return &table{
		vms: map[string]*endpoint{}, members: map[string]*member{}, byHost: map[string][]*endpoint{}, routed: map[netip.Addr]int{},
		balancers: map[string]*atlas.LoadBalancer{},
	}
}

// A handle is an interned name that is cheap to compare. Each sync compares names for every VM of the
// region.
type handle = unique.Handle[string]

// endpoint is the part of a VM that the mesh depends on.
type endpoint struct {
	route
	name    string
	network handle
	public  netip.Addr
	// reserved lists the hosts on which the VM has a reservation.
	reserved []string
}

type route struct {
	address netip.Addr
	host    handle
	global  bool
}

func endpointOf(vm *atlas.VM, mesh netip.Prefix) *endpoint {
	e := &endpoint{name: vm.Name, network: unique.Make(vm.Spec.Network.Name), public: vm.Status.PublicIPv4}
	for _, r := range vm.Status.Reservations {
		e.reserved = append(e.reserved, r.Host)
	}
	// The address of a Lost VM may have been given to one that the database lacks.
	if slices.Contains(e.reserved, vm.Status.Host) && vm.Status.MeshIPv4.Is4() && vm.Status.State != atlasv1.StateLost {
		e.route = route{vm.Status.MeshIPv4, unique.Make(vm.Status.Host), namesMesh(vm.Spec.Network.Firewall, mesh)}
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
	networks map[handle]bool
	global   bool
	// needsAll makes the next sync global.
	needsAll  bool
	inherited inheritance
	// running has the ID of each VM in the host's last report. It is nil before the first one.
	running map[string]bool
	links   linkReport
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
	e = cmp.Or(e, none)
	if old.route == e.route && old.public == e.public && slices.Equal(old.reserved, e.reserved) {
		return
	}
	t.remove(id, old)
	if e != none {
		t.add(id, e)
	}
	for _, name := range slices.Concat(old.reserved, e.reserved) {
		m := t.members[name]
		isDestination := old.address.IsValid() && !slices.Contains(old.reserved, name)
		switch {
		case m == nil:
		case isDestination && !m.networks[e.network]:
			m.mark(urgent) // it needs the network's routes and names before the VM arrives
		default:
			m.mark(outdated)
		}
	}
	if old.route == e.route {
		return
	}
	u := outdated
	if old.address.IsValid() && e.address.IsValid() && old.host != e.host {
		u = urgent // the VM has moved to another host
	}
	for name, m := range t.members {
		if m.needs(old) || m.needs(e) || slices.Contains(e.reserved, name) {
			m.mark(u)
		}
	}
}

func (t *table) add(id string, e *endpoint) {
	t.vms[id] = e
	t.routed[e.address]++
	for _, host := range e.reserved {
		i, _ := slices.BinarySearchFunc(t.byHost[host], e, func(a, b *endpoint) int { return a.address.Compare(b.address) })
		t.byHost[host] = slices.Insert(t.byHost[host], i, e)
	}
}

func (t *table) remove(id string, e *endpoint) {
	delete(t.vms, id)
	t.routed[e.address]--
	if t.routed[e.address] <= 0 {
		delete(t.routed, e.address)
	}
	for _, host := range e.reserved {
		t.byHost[host] = slices.DeleteFunc(t.byHost[host], func(other *endpoint) bool { return other == e })
	}
}

// setHost records a change to a host, which is nil if it was removed. It reports whether it added a
// member. The caller holds the mutex.
func (t *table) setHost(name string, host *atlas.Host) (added bool) {
	m := t.members[name]
	if m == nil {
		if host == nil {
			return false
		}
		m = &member{wake: make(chan struct{}, 1)}
		t.members[name] = m
		added = true
	}
	old := m.host
	m.host = host
	switch {
	case !sameJoin(old, host):
		m.running = nil
		m.links = linkReport{}
		m.mark(urgent)
	case entryOf(old).Compare(entryOf(host)) != 0:
		m.mark(urgent) // the roster has changed
	case !slices.EqualFunc(old.Status.UnknownVMs, host.Status.UnknownVMs, sameAddresses):
	case !reflect.DeepEqual(old.Status.UnknownLoadBalancers, host.Status.UnknownLoadBalancers):
	case firstPlacement(old, host):
	case !slices.Equal(old.Status.Listeners.Addresses, host.Status.Listeners.Addresses):
	case !slices.Equal(old.Status.Listeners.Ports, host.Status.Listeners.Ports):
	case !maps.Equal(old.Labels, host.Labels):
		m.mark(outdated)
		return added
	default:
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

// firstPlacement reports whether host has received its first VM since it became Ready. A backup from
// before then may say that the host is down, so only the rosters of the others would make a restored
// server wait for it. Later placements can wait for the next sync.
func firstPlacement(old, host *atlas.Host) bool {
	readySince := atlas.ReadyCondition(host.Status.Readiness).LastTransitionTime
	return old.Status.LastPlacedAt.Before(readySince) && host.Status.LastPlacedAt.After(old.Status.LastPlacedAt)
}

func sameAddresses(a, b atlasv1.UnknownVM) bool { return slices.Equal(a.Addresses, b.Addresses) }

// unknownAddresses returns the addresses of the unknown VMs and load balancers on host.
func unknownAddresses(host *atlas.Host) (addresses []netip.Addr) {
	for _, vm := range host.Status.UnknownVMs {
		addresses = append(addresses, vm.Addresses...)
	}
	for _, lb := range host.Status.UnknownLoadBalancers {
		addresses = append(addresses, lb.Addresses...)
	}
	return addresses
}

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

// unreserved returns the IDs of the reported VMs that have no reservation on the host.
func (t *table) unreserved(host string, vms []metalv1.VMReport) (ids []string) {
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

// settle marks a member as up to date. Call it before reading anything that its sync depends on.
func (t *table) settle(name string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.members[name]
	if m.host != nil { // a removal remains urgent
		m.urgency = upToDate
	}
}

// peers returns the peers of a member, sorted.
func (t *table) peers(name string, mesh netip.Prefix, h *history) []metalv1.Peer {
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.members[name]
	m.networks, m.global = map[handle]bool{}, false
	if m.host != nil {
		m.global = m.needsAll || len(m.host.Status.UnknownVMs) > 0 || len(m.host.Status.UnknownLoadBalancers) > 0
	}
	m.needsAll = false
	if m.staysOut(name, h) {
		return nil
	}
	for _, e := range t.byHost[name] {
		m.networks[e.network] = true
		m.global = m.global || e.global
	}
	t.prunePeers(&m.inherited, h)
	t.pruneRoutes(&m.inherited, h)
	byName := make(map[string]*metalv1.Peer, len(t.members))
	// metald rejects the whole list if an address has two owners.
	taken := map[netip.Addr]bool{}
	for address := range m.inherited.routes {
		taken[address] = true
	}
	for _, other := range slices.Sorted(maps.Keys(t.members)) {
		if host := t.active(other, h); host != nil && !m.inherited.lacks[other] {
			r := &host.Status.Registration
			endpoint := netip.AddrPortFrom(r.Address, uint16(r.MeshPort)).String()
			byName[other] = &metalv1.Peer{Node: other, PublicKey: r.MeshPublicKey, Endpoint: endpoint, AllowedPrefixes: t.routesTo(host, m, mesh, taken)}
		}
	}
	m.inherited.addTo(byName)
	delete(byName, name)
	peers := make([]metalv1.Peer, 0, len(byName))
	for _, other := range slices.Sorted(maps.Keys(byName)) {
		peers = append(peers, *byName[other])
	}
	return peers
}

// routesTo returns the routes that m needs to the VMs of host, other than those in taken. It adds the
// unknown addresses to taken; those of known VMs are unique, and take precedence.
func (t *table) routesTo(host *atlas.Host, m *member, mesh netip.Prefix, taken map[netip.Addr]bool) []netip.Prefix {
	prefixes := make([]netip.Prefix, 0, len(t.byHost[host.Name]))
	owner := unique.Make(host.Name)
	for _, e := range t.byHost[host.Name] {
		if e.host == owner && m.needs(e) && !taken[e.address] {
			prefixes = append(prefixes, netip.PrefixFrom(e.address, 32))
		}
	}
	for _, a := range unknownAddresses(host) {
		if mesh.Contains(a) && t.routed[a] == 0 && !taken[a] {
			taken[a] = true
			prefixes = append(prefixes, netip.PrefixFrom(a, 32))
		}
	}
	return prefixes
}
