package hosts

import (
	"maps"
	"net/netip"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
)

// inheritance is the part of a host's own configuration that the database does not explain. It is sent
// back until it is explained or revoked, and only to that host. A false report therefore cannot change
// the peers or routes of another.
type inheritance struct {
	peers map[string]inheritedPeer // by name
	// routes has the name of the peer for each address.
	routes map[netip.Addr]string
	names  []inheritedName
	// lacks has the members that the host does not have as peers, and the host itself if it has no peers at all.
	// Each stays out only while an unverified record says that it was removed.
	lacks map[string]bool
}

type inheritedPeer struct {
	publicKey, endpoint string
	// registeredAt is zero for a peer that the roster does not list.
	registeredAt time.Time
	// claimedAt is like registeredAt, but also believes an unverified roster. If neither lists the peer, it is
	// when the host was read.
	claimedAt time.Time
}

// inherit records the configuration that a member has. Unknown VMs or load balancers give it every route in its
// next sync, before its status shows that it needs them.
func (t *table) inherit(from *testimony, hasUnknownVMs bool) {
	in := inheritance{peers: map[string]inheritedPeer{}, routes: map[netip.Addr]string{}, lacks: map[string]bool{}}
	for _, p := range from.peers {
		peer := inheritedPeer{publicKey: p.PublicKey, endpoint: p.Endpoint, claimedAt: time.Now()}
		if entry := from.roster.Hosts[p.Node]; entry != nil {
			peer.registeredAt = entry.RegisteredAt
			peer.claimedAt = entry.RegisteredAt
		}
		if entry := from.unverified.Hosts[p.Node]; entry != nil {
			peer.claimedAt = entry.RegisteredAt
		}
		in.peers[p.Node] = peer
		for _, prefix := range p.AllowedPrefixes {
			if prefix.IsSingleIP() {
				in.routes[prefix.Addr()] = p.Node
			}
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if m := t.members[from.host]; m != nil {
		in.names = t.unknownNames(from.zones)
		for name := range t.members {
			if _, has := in.peers[name]; !has && (name != from.host || len(in.peers) == 0) {
				in.lacks[name] = true
			}
		}
		m.inherited = in
		unknown := func(lb metalv1.LoadBalancer) bool {
			stored := t.balancers[lb.ID]
			return stored == nil || lb.Revision > stored.Status.Revision
		}
		m.needsAll = hasUnknownVMs || slices.ContainsFunc(from.balancers, unknown)
	}
}

// observe records which VMs a member has.
func (t *table) observe(name string, vms []metalv1.VMReport) {
	running := make(map[string]bool, len(vms))
	for _, vm := range vms {
		running[vm.ID] = vm.Observed.State == metalv1.StateRunning
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	m := t.members[name]
	if m == nil || (m.running != nil && maps.Equal(m.running, running)) {
		return
	}
	m.running = running
	for _, other := range t.members {
		if len(other.inherited.routes) > 0 || len(other.inherited.names) > 0 {
			other.mark(outdated)
		}
	}
}

// heardFromAll reports whether every host that responds has reported.
func (t *table) heardFromAll() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, m := range t.members {
		if m.host != nil && m.running == nil && atlas.HostResponds(m.host) {
			return false
		}
	}
	return true
}

// markAll makes every member sync.
func (t *table) markAll() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, m := range t.members {
		m.mark(outdated)
	}
}

// active returns the named host, or nil if it is not in the mesh. The caller holds the mutex.
func (t *table) active(name string, h *history) *atlas.Host {
	if m := t.members[name]; m != nil && !h.wasRemoved(name) {
		return m.host
	}
	return nil
}

// staysOut reports whether a member gets no configuration. An unverified removal is enough only if the
// member has none already.
func (t *table) staysOut(name string, h *history) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.members[name].staysOut(name, h)
}

func (m *member) staysOut(name string, h *history) bool {
	return h.wasRemoved(name) || (m.inherited.lacks[name] && h.mayBeRemoved(name))
}

// prunePeers drops the inherited peers that the database has caught up with or has removed. The caller
// holds the mutex.
func (t *table) prunePeers(in *inheritance, h *history) {
	maps.DeleteFunc(in.lacks, func(name string, _ bool) bool { return !h.mayBeRemoved(name) })
	if len(in.peers) == 0 {
		return
	}
	byKey := map[string]string{}
	for name := range t.members {
		if host := t.active(name, h); host != nil && !in.lacks[name] {
			byKey[host.Status.Registration.MeshPublicKey] = name
		}
	}
	for name, peer := range in.peers {
		host := t.active(name, h)
		// Any host can raise a question, so only this host's own claim may keep the peer until it is decided.
		joinedAt := peer.registeredAt
		if h.isUndecided(name) {
			joinedAt = peer.claimedAt
		}
		caughtUp := host != nil && !joinedAt.After(host.Status.RegisteredAt)
		if owner := byKey[peer.publicKey]; owner != "" && owner != name { // it has joined under another name
			caughtUp = true
			for address, via := range in.routes {
				if via == name {
					in.routes[address] = owner
				}
			}
		}
		if caughtUp || h.wasRemoved(name) || h.removed.covers(name, joinedAt) {
			delete(in.peers, name)
		}
	}
}

// pruneRoutes drops the inherited routes that the database has too, or that a report has disproved. The
// caller holds the mutex.
func (t *table) pruneRoutes(in *inheritance, h *history) {
	if len(in.routes) == 0 {
		return
	}
	for id, e := range t.vms {
		via, ok := in.routes[e.address]
		if !ok {
			continue
		}
		owner := t.members[e.host.Value()]
		if e.isBalancer() && t.active(e.host.Value(), h) == nil {
			continue // it was recovered, but its host has yet to be
		}
		if via == e.host.Value() || (owner != nil && owner.running[id]) {
			delete(in.routes, e.address)
		}
	}
	for address, via := range in.routes {
		if _, kept := in.peers[via]; kept {
			continue
		}
		if t.active(via, h) == nil || !t.mayHaveUnknown(via, address) {
			delete(in.routes, address)
		}
	}
}

// mayHaveUnknown reports whether a member may have an unknown VM with the given address.
func (t *table) mayHaveUnknown(name string, address netip.Addr) bool {
	m := t.members[name]
	for id := range m.running {
		if e := t.vms[id]; e != nil && slices.Contains(e.reserved, name) {
			continue
		}
		i := slices.IndexFunc(m.host.Status.UnknownVMs, func(vm atlasv1.UnknownVM) bool { return vm.ID == id })
		if i < 0 || slices.Contains(m.host.Status.UnknownVMs[i].Addresses, address) {
			return true
		}
	}
	return m.running == nil
}

// addTo merges the inheritance into peers, which has none of its addresses.
func (in *inheritance) addTo(peers map[string]*metalv1.Peer) {
	for name, peer := range in.peers {
		if peers[name] == nil {
			peers[name] = &metalv1.Peer{Node: name}
		}
		peers[name].PublicKey = peer.publicKey
		peers[name].Endpoint = peer.endpoint
	}
	for _, address := range slices.SortedFunc(maps.Keys(in.routes), netip.Addr.Compare) {
		if peer := peers[in.routes[address]]; peer != nil {
			peer.AllowedPrefixes = append(peer.AllowedPrefixes, netip.PrefixFrom(address, address.BitLen()))
		}
	}
}

// rosterFor returns the roster for a member. It includes the open evidence, which would otherwise be
// lost if the same backup were restored again.
func (t *table) rosterFor(recipient string, h *history) *roster {
	r := &roster{Hosts: map[string]*atlas.HostEntry{}, Removed: h.removed.recent()}
	t.mu.Lock()
	for name, m := range t.members {
		if m.host != nil {
			r.Hosts[name] = entryOf(m.host)
		}
	}
	t.mu.Unlock()
	for name, e := range h.evidence {
		if e.Entry != nil {
			r.Hosts[name] = new(*e.Entry)
		}
		if !e.RemovedAt.IsZero() {
			r.Removed[name] = e.RemovedAt
		}
	}
	for name, entry := range r.Hosts {
		if name != recipient {
			entry.Registration = atlasv1.Registration{}
			entry.Labels = nil
		}
	}
	return r
}
