package linux

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/nftables"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

const (
	defaultMTU = 1500
	// meshOverhead is WireGuard's per-packet overhead in bytes.
	meshOverhead = 80
)

// shared is the state in the host's namespace, shared by all VMs.
type shared struct {
	network *Network

	mu          sync.Mutex
	view        *view
	refreshedAt time.Time
	// repaired reports whether repair has run since the last refresh.
	repaired bool
	table    *appliedTable
	// inUse reports whether the table should exist.
	inUse bool
	// interlock is loaded by the first repair, and portFilters for the first bridged NIC.
	interlock, portFilters tcFilters
	// public maps veth names to public addresses. It is loaded from nftables on first use.
	public map[string]netip.Addr
	epochs epochs
	// access has the result of hostAccess for each slot that has any. After a restart, a VM opens no new
	// connection to the host until its network has been configured again.
	access map[int][]metalv1.FirewallRule
	// management has the endpoints that are closed to all slots but those in managers. Like access, managers is
	// empty after a restart.
	management []metalv1.ManagementEndpoints
	managers   map[int]bool
	// server matches the connections to [Config.Server].
	server metalv1.FirewallRule
	info   hostInfo
	// announced has the MAC address with which each proxy ARP entry was announced, unless its link has
	// been down since.
	announced map[entry]string
	// lastRoute differs from storedRoute only if it could not be stored.
	lastRoute, storedRoute defaultRoute
	// storedBestPorts is the content of bridgesFile.
	storedBestPorts map[string]portRank

	// uplink is never nil. It is not guarded by mu.
	uplink atomic.Pointer[uplinkState]
	// bridges is what the last refresh found. It is not guarded by mu.
	bridges atomic.Pointer[[]metalv1.Bridge]
	// addresses is a copy of info.addresses that is not guarded by mu.
	addresses atomic.Pointer[[]netip.Addr]
	// yieldedSlots has the slots with a yielded claim. It is not guarded by mu, and the map is never modified.
	yieldedSlots atomic.Pointer[map[int]bool]
}

// hostInfo holds the host properties that affect a VM's network.
type hostInfo struct {
	uplinks      []string
	mtu, meshMTU int
	// addresses is the result of ownAddresses.
	addresses []netip.Addr
	// ipv6 reports whether the uplink has an IPv6 default route.
	ipv6 bool
	// mesh is the result of meshPrefixes. It is set only for VMs with rate limits.
	mesh []netip.Prefix
}

func (s *shared) invalidate() { s.refreshedAt = time.Time{} }

// ensure configures the shared state and assigns or releases the slot's public address.
func (s *shared) ensure(slot int, spec metalv1.NetworkSpec, claims []epochClaim) (hostInfo, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.refreshAndRepair(); err != nil {
		return hostInfo{}, err
	}
	public := spec.PublicIPv4
	if s.network.Isolated(slot) {
		public = netip.Addr{}
	}
	if err := s.setPublic(slot, public); err != nil {
		return hostInfo{}, err
	}
	if err := s.setClaims(slot, claims); err != nil {
		return hostInfo{}, err
	}
	if err := s.setAccess(slot, hostAccess(spec, s.info.addresses, s.server)); err != nil {
		return hostInfo{}, err
	}
	if err := s.setManagementAccess(slot, spec.ManagementAccess); err != nil {
		return hostInfo{}, err
	}
	info := s.info
	if hasRateLimit(spec) {
		info.mesh = s.meshPrefixes()
	}
	return info, nil
}

// refreshAndRepair calls refresh. It then calls repair, unless it has already repaired the state that
// is now cached.
func (s *shared) refreshAndRepair() error {
	if err := s.refresh(); err != nil || s.repaired {
		return err
	}
	err := s.repair()
	s.repaired = err == nil
	return err
}

// repair installs the host's table, the claims and the interlock, and then enables forwarding.
func (s *shared) repair() (err error) {
	s.inUse = true
	if err := s.ensureTable(); err != nil {
		return err
	}
	if err := s.ensureClaims(); err != nil {
		return err
	}
	if s.interlock == nil {
		if s.interlock, err = loadInterlock(s.network.names); err != nil {
			return err
		}
	}
	if err := s.view.ensureBlackhole(s.network.uncheckedMark()); err != nil {
		return err
	}
	if mesh, ok := s.view.links[s.network.mesh()]; ok {
		// The mesh may have been deleted since the last refresh.
		if err := s.interlock.ensureFilters(s.view, mesh); err != nil && !errors.Is(err, unix.ENODEV) {
			return err
		}
	}
	return s.network.host.do(func() error {
		if err := forwardIPv6(); err != nil {
			return fmt.Errorf("enable IPv6 forwarding: %w", err)
		}
		for _, name := range append(slices.Clone(s.info.uplinks), s.network.mesh()) {
			if s.view.index(name) == 0 {
				continue
			}
			if err := ensureSysctls(sysctl{"ipv4/conf/" + name + "/forwarding", "1"}); err != nil {
				return err
			}
		}
		return nil
	})
}

// setPublic changes the slot's public address. It removes the old proxy ARP entry before updating
// the table, so that a crash cannot leave an untracked entry.
func (s *shared) setPublic(slot int, public netip.Addr) error {
	name := s.network.veth(slot)
	prev := s.public[name]
	if prev == public {
		return nil
	}
	for other, a := range s.public {
		if a != public {
			continue
		}
		if s.view.index(other) != 0 {
			return fmt.Errorf("public address %s: %w", public, network.ErrAddressInUse)
		}
		delete(s.public, other) // stale, for example because the host booted with a saved ruleset
	}
	if prev.IsValid() {
		if err := s.view.ensure(nil, func(e entry) bool { return e.kind == proxied && e.addr == prev }); err != nil {
			return err
		}
		maps.DeleteFunc(s.announced, func(e entry, _ string) bool { return e.addr == prev })
	}
	s.recordPublic(name, public)
	if err := s.ensureTable(); err != nil {
		s.recordPublic(name, prev) // roll back so that the next call retries
		return err
	}
	return nil
}

func (s *shared) recordPublic(name string, public netip.Addr) {
	if !public.IsValid() {
		delete(s.public, name)
		return
	}
	s.public[name] = public
}

func (s *shared) ensureTable() error {
	n := s.network
	rules := hostRules{
		Prefix: n.Prefix, Uplinks: s.info.uplinks, Public: s.public, Limited: n.quota.limitedSlots(),
		Access: s.access, ManagementPorts: n.ManagementPorts, Management: s.management, Managers: slices.Sorted(maps.Keys(s.managers)),
	}
	rules.Bridges, rules.Ports = s.connectedPorts()
	sum := digest(rules)
	table, err := n.host.ensureTable(n.table(), s.table, sum, func(r *ruleset) {
		if s.table != nil && s.table.digest == sum {
			n.Log.Warn("another process changed the host's nftables table; restoring it", "table", n.table())
		}
		rules.build(r)
	})
	s.table = table
	return err
}

// refresh rereads the host's state if the cache has expired.
func (s *shared) refresh() error {
	if s.view != nil && !s.refreshedAt.IsZero() && time.Since(s.refreshedAt) < s.network.HostCacheTTL {
		return nil
	}
	n := s.network
	if s.view == nil {
		public, err := n.host.publicAddresses(n.table())
		if err != nil {
			return err
		}
		v, err := n.host.view()
		if err != nil {
			return err
		}
		if err := s.adoptEpochs(v); err != nil {
			v.Close()
			return err
		}
		s.view = v
		s.public = public
		s.initBridgeState(s.view)
	} else if err := s.view.read(); err != nil {
		return err
	}
	s.rememberDefaultRoute()
	s.rememberBestPorts()
	s.info = s.inspect()
	// Note a lost carrier now, because it may return before the VMs are repaired.
	maps.DeleteFunc(s.announced, func(e entry, _ string) bool {
		link, ok := s.view.links[s.view.name(e.link)]
		return !ok || !s.view.isConnected(link)
	})
	s.uplink.Store(s.inspectUplinks())
	s.bridges.Store(new(s.view.bridges()))
	s.addresses.Store(new(s.info.addresses))
	s.refreshedAt = time.Now()
	s.repaired = false
	return nil
}

func (s *shared) findDownUplink() *string {
	for _, name := range s.info.uplinks {
		if link, ok := s.view.links[name]; !ok || !s.view.isConnected(link) {
			return &name
		}
	}
	return nil
}

func (s *shared) inspect() hostInfo {
	n := s.network
	v := s.view
	info := hostInfo{mtu: defaultMTU, addresses: v.ownAddresses()}
	up4, up6 := v.default4, v.default6
	if n.Uplink != "" {
		up4 = v.index(n.Uplink)
		if up6 != up4 {
			up6 = 0
		}
		info.uplinks = []string{n.Uplink}
	} else {
		// A link is still the uplink after it has lost its default route, as it does when it goes down.
		for _, name := range []string{v.name(up4), v.name(up6), s.lastRoute.Interface} {
			if v.index(name) != 0 && !slices.Contains(info.uplinks, name) {
				info.uplinks = append(info.uplinks, name)
			}
		}
	}
	slices.Sort(info.uplinks)
	info.ipv6 = up6 != 0
	for i, name := range info.uplinks {
		if l, ok := v.links[name]; ok && (i == 0 || l.Attrs().MTU < info.mtu) {
			info.mtu = l.Attrs().MTU
		}
	}
	info.meshMTU = meshMTU(info.mtu)
	if l, ok := v.links[n.mesh()]; ok {
		info.meshMTU = l.Attrs().MTU
	}
	return info
}

// meshPrefixes returns the prefixes of peers and the mesh addresses of local VMs: all our routes
// except those to link and public addresses.
func (s *shared) meshPrefixes() (mesh []netip.Prefix) {
	public := map[netip.Addr]bool{}
	for _, a := range s.public {
		public[a] = true
	}
	n := s.network
	for e := range s.view.state {
		if e.kind != route || e.foreign || e.bits <= 0 {
			continue
		}
		isLinkAddress := n.links4().Contains(e.addr) || n.links6().Contains(e.addr)
		if !isLinkAddress && !public[e.addr] {
			mesh = append(mesh, netip.PrefixFrom(e.addr, e.bits))
		}
	}
	slices.SortFunc(mesh, netip.Prefix.Compare)
	return mesh
}

// attach routes the VM's addresses to its namespace.
func (s *shared) attach(want network.Attachment) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	// Repair again: removing the last other VM deletes the table if this VM has no veth yet.
	if err := s.refreshAndRepair(); err != nil {
		return err
	}
	n := s.network
	v := s.view
	name := n.veth(want.Slot)
	link, ok := v.links[name]
	if !ok {
		return fmt.Errorf("link %s not found", name)
	}
	err := n.host.do(func() error {
		return ensureSysctls(
			sysctl{"ipv4/conf/" + name + "/forwarding", "1"},
			sysctl{"ipv6/conf/" + name + "/disable_ipv6", "0"},
			sysctl{"ipv6/conf/" + name + "/addr_gen_mode", "1"},
			sysctl{"ipv6/conf/" + name + "/accept_ra", "0"},
		)
	})
	if err != nil {
		return err
	}
	if err := s.interlock.ensureFilters(v, link); err != nil {
		return err
	}
	if err := s.ensureRoutedFilters(link); err != nil {
		return err
	}
	index := link.Attrs().Index
	if group := n.group(want.Spec.Egress); link.Attrs().Group != group {
		if err := v.LinkSetGroup(link, int(group)); err != nil {
			return fmt.Errorf("set group of %s: %w", name, err)
		}
		link.Attrs().Group = group
	}
	if n.Isolated(want.Slot) {
		return s.disconnect(want.Slot)
	}
	if link.Attrs().MTU != s.info.mtu || link.Attrs().Flags&net.FlagUp == 0 {
		if err := v.ensureUp(name, s.info.mtu); err != nil {
			return err
		}
		s.invalidate()
	}
	link4, link6 := n.link4(want.Slot), n.link6(want.Slot)
	inner := n.mac(want.Slot, true).String()
	entries := []entry{
		{kind: neighbor, link: index, addr: link4, mac: inner},
		{kind: neighbor, link: index, addr: link6, mac: inner},
		{kind: route, link: index, addr: link4, bits: 32},
		{kind: route, link: index, addr: link6, bits: 128},
	}
	// contested has the addresses to which another program has added a route.
	var contested []netip.Addr
	for _, a := range []netip.Addr{want.Spec.MeshIPv4, want.Spec.MeshIPv6, want.Spec.PublicIPv4} {
		if !a.IsValid() {
			continue
		}
		via := link6
		if a.Is4() {
			via = link4
		}
		for e := range v.state {
			if e.kind != route || e.addr != a || e.link == index {
				continue
			}
			if _, vm := n.vethSlot(v.name(e.link)); vm {
				return fmt.Errorf("address %s: %w", a, network.ErrAddressInUse)
			}
			if e.foreign && e.bits == a.BitLen() {
				contested = append(contested, a)
			}
		}
		entries = append(entries, entry{kind: route, link: index, addr: a, bits: a.BitLen(), via: via})
	}
	if err := s.deleteFormerFlows(index, want); err != nil {
		return err
	}
	if err := v.ensure(entries, func(e entry) bool { return e.link == index }); err != nil {
		s.invalidate()
		return err
	}
	for _, a := range contested {
		if routes, err := v.RouteGet(a.AsSlice()); err != nil || len(routes) == 0 || routes[0].LinkIndex != index {
			return fmt.Errorf("another route to %s takes precedence; delete it", a)
		}
	}
	if want.Spec.PublicIPv4.IsValid() {
		return s.ensureProxyARP(want.Spec.PublicIPv4)
	}
	return nil
}

// ensureProxyARP adds a proxy ARP entry for a on each uplink. It announces the entry if it is new, or
// if the link has come back or has changed its MAC address, unless another machine uses a or the host
// has yielded it.
func (s *shared) ensureProxyARP(a netip.Addr) error {
	_, inConflict := (*s.network.conflicts.Load())[a]
	for _, uplink := range s.info.uplinks {
		link, ok := s.view.links[uplink]
		if !ok {
			continue
		}
		e := entry{kind: proxied, link: link.Attrs().Index, addr: a}
		// A link can have a carrier a moment before it is running, and drops packets until then.
		running := link.Attrs().RawFlags&unix.IFF_RUNNING != 0 && s.view.isConnected(link)
		if !running || !s.view.state[e] {
			delete(s.announced, e)
		}
		mac := link.Attrs().HardwareAddr.String()
		err := s.network.host.do(func() error {
			if err := ensureSysctls(noProxyDelay(uplink)); err != nil {
				return err
			}
			if err := s.view.ensure([]entry{e}, func(entry) bool { return false }); err != nil {
				return err
			}
			if s.announced[e] == mac || !s.view.isConnected(link) || inConflict {
				return nil
			}
			if yielded, err := s.hasYielded(a); err != nil || yielded {
				return err
			}
			return s.network.host.announce(link, a)
		})
		if err != nil {
			return fmt.Errorf("set up proxy ARP for %s: %w", a, err)
		}
		if running {
			s.announced[e] = mac
		}
	}
	return nil
}

// detach removes the slot's host-side state, and the host's table once it is unused.
func (s *shared) detach(slot int) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.invalidate()
	if err := s.refresh(); err != nil {
		return err
	}
	defer s.invalidate()
	if err := s.setPublic(slot, netip.Addr{}); err != nil {
		return err
	}
	if err := s.setClaims(slot, nil); err != nil {
		return err
	}
	if err := errors.Join(s.setAccess(slot, nil), s.setManagementAccess(slot, false)); err != nil {
		return err
	}
	if err := s.view.deleteLink(s.network.veth(slot)); err != nil {
		return err
	}
	if err := s.deletePorts(slot, nil); err != nil {
		return err
	}
	return s.deleteTableIfUnused()
}

// unused reports whether the host has no VMs and no mesh.
func (s *shared) unused() bool {
	for name := range s.view.links {
		if _, vm := s.network.vethSlot(name); vm || name == s.network.mesh() {
			return false
		}
	}
	return len(s.public) == 0
}

func (s *shared) deleteTableIfUnused() error {
	if !s.unused() {
		return nil
	}
	s.table = nil
	s.inUse = false
	if err := s.ensureClaims(); err != nil {
		return err
	}
	if err := s.network.host.deleteTable(s.network.table()); err != nil {
		return fmt.Errorf("remove table %s: %w", s.network.table(), err)
	}
	return s.view.deleteBlackhole(s.network.uncheckedMark())
}

// slots returns the slots that have a veth, a port or a public address.
func (s *shared) slots() ([]int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.invalidate()
	if err := s.refresh(); err != nil {
		return nil, err
	}
	var slots []int
	for name := range s.view.links {
		if slot, ok := s.network.vethSlot(name); ok {
			slots = append(slots, slot)
		}
		if slot, ok := s.network.portSlot(name); ok {
			slots = append(slots, slot)
		}
	}
	for name := range s.public {
		if slot, ok := s.network.vethSlot(name); ok {
			slots = append(slots, slot)
		}
	}
	return slots, nil
}

// publicAddresses reads the public addresses from the host's table.
func (n *namespace) publicAddresses(table string) (map[string]netip.Addr, error) {
	conn, err := nftables.New(nftables.WithNetNSFd(n.fd))
	if err != nil {
		return nil, fmt.Errorf("open nftables: %w", err)
	}
	public := map[string]netip.Addr{}
	set, err := conn.GetSetByName(inetTable(table), publicAddressMap)
	if errors.Is(err, os.ErrNotExist) {
		return public, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read table %s: %w", table, err)
	}
	elements, err := conn.GetSetElements(set)
	if err != nil {
		return nil, fmt.Errorf("read table %s: %w", table, err)
	}
	for _, e := range elements {
		if a, ok := netip.AddrFromSlice(e.Val); ok {
			public[strings.TrimRight(string(e.Key), "\x00")] = a
		}
	}
	return public, nil
}
