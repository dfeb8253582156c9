// Package linux attaches VMs to the network of a Linux host. Each VM has a network namespace with a
// tap device, a veth pair to the host and a firewall. One nftables table on the host serves all
// VMs.
package linux

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// Config configures a Network.
type Config struct {
	// Prefix optionally distinguishes several daemons on one host. It has up to 8 characters from
	// a-z and 0-9 and ends with a letter.
	Prefix string
	// Host is the path of the host's network namespace. It defaults to that of this process.
	Host string
	// Uplink is the external interface. It defaults to the interface of the default route.
	Uplink string
	// BridgeUplinks names, by bridge, the ports that lead to the LAN, or [NoUplink]. For other bridges they are detected.
	BridgeUplinks map[string][]string
	// BaseDir, if set, is where the interface of the default route, the bridges to a LAN, the address
	// conflicts and the isolated slots are remembered across restarts.
	BaseDir string
	// Resolvers is the path of resolv.conf. It defaults to /etc/resolv.conf.
	Resolvers string
	// ZoneOf, if set, returns the names that the VM with a mesh address can resolve.
	ZoneOf func(netip.Addr) network.Zone
	// Server is the URL of the server that the host has joined, or nil.
	Server *url.URL
	// ManagementPorts are the TCP and UDP ports of the host that no firewall rule opens to a VM.
	ManagementPorts []uint16
	// Metadata is the optional metadata service.
	Metadata Metadata
	Log      *slog.Logger
	// HostCacheTTL is how long the host's links and routes are cached (default 2s). Without the
	// cache, reconciling all VMs would take quadratic time.
	HostCacheTTL time.Duration
}

// Metadata is the HTTP metadata service for guests.
type Metadata interface {
	// Serve handles the VM's requests until l is closed.
	Serve(id string, l net.Listener) error
}

// Network implements vm.Network. It is safe for concurrent use.
type Network struct {
	Config
	names
	host *namespace

	mu          sync.Mutex
	attachments map[int]*attachment

	shared shared

	// changed wakes Run. hostChanged is set if the host's namespace may have drifted.
	changed     chan struct{}
	hostChanged atomic.Bool
	hostHealth  health
	firewall    firewallHealth
	quota       quota
	removed     purgeQueue
	isolation   isolation
	// conflicts has the other user of each public address that is in conflict. The map is never modified.
	conflicts atomic.Pointer[map[netip.Addr]string]
}

// attachment is the in-memory state of one VM. It is rebuilt after a restart.
type attachment struct {
	mu       sync.Mutex
	ns       *namespace
	table    *guestTable
	services *services
	// stopWatch stops watching ns.
	stopWatch func()
	// want is the state that Run maintains, or nil.
	want *network.Attachment

	// The remaining fields are not guarded by mu. changed is set if the VM may have drifted.
	changed atomic.Bool
	health  health
	// unpluggedAt is when a tap device was first seen without a process, or nil.
	unpluggedAt atomic.Pointer[time.Time]
	ports       atomic.Pointer[portStatus]
	// disconnected is set once SetIsolated has succeeded in isolating the slot.
	disconnected atomic.Bool
}

// New returns a Network, which the caller must close.
func New(c Config) (*Network, error) {
	if !prefixPattern.MatchString(c.Prefix) {
		return nil, fmt.Errorf("name prefix %q must have at most 8 characters from a-z and 0-9 and end with a letter", c.Prefix)
	}
	c.Host = cmp.Or(c.Host, selfNamespace)
	c.Resolvers = cmp.Or(c.Resolvers, "/etc/resolv.conf")
	c.HostCacheTTL = cmp.Or(c.HostCacheTTL, 2*time.Second)
	host, err := openNamespace(c.Host)
	if err != nil {
		return nil, fmt.Errorf("find the host's network namespace: %w", err)
	}
	n := &Network{Config: c, names: names{c.Prefix}, host: host, attachments: map[int]*attachment{}, changed: make(chan struct{}, 1)}
	n.shared.announced = map[entry]string{}
	n.shared.access = map[int][]metalv1.FirewallRule{}
	n.shared.managers = map[int]bool{}
	n.shared.network = n
	n.shared.uplink.Store(&uplinkState{})
	n.loadState(uplinkFile, &n.shared.storedRoute)
	n.shared.lastRoute = n.shared.storedRoute
	n.loadState(bridgesFile, &n.shared.storedBestPorts)
	n.loadConflicts()
	n.loadIsolation()
	// The first report to the server may precede Run.
	if v, err := host.view(); err == nil {
		n.shared.initBridgeState(v)
		n.shared.bridges.Store(new(v.bridges()))
		n.shared.addresses.Store(new(v.ownAddresses()))
		v.Close()
	}
	return n, nil
}

// Close stops the guest services. Namespaces, devices and rules remain.
func (n *Network) Close() error {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, a := range n.attachments {
		a.mu.Lock()
		a.forgetWanted()
		a.reset()
		a.mu.Unlock()
	}
	clear(n.attachments)
	n.shared.interlock.close()
	n.shared.portFilters.close()
	n.shared.epochs.filters.close()
	n.host.close()
	return nil
}

func (a *attachment) reset() {
	if a.services != nil {
		a.services.close()
	}
	if a.ns != nil {
		a.stopWatch()
		a.table.close()
		a.ns.close()
	}
	a.ns = nil
	a.table = nil
	a.services = nil
}

func (n *Network) attachment(slot int) *attachment {
	n.mu.Lock()
	defer n.mu.Unlock()
	a, ok := n.attachments[slot]
	if !ok {
		a = &attachment{}
		n.attachments[slot] = a
	}
	return a
}

// Ensure creates or repairs the VM's network and starts its guest services. It returns
// network.ErrAddressInUse if another VM has one of the addresses.
func (n *Network) Ensure(ctx context.Context, want network.Attachment) (network.Link, error) {
	if want.Slot < 1 || want.Slot > maxSlot {
		return network.Link{}, fmt.Errorf("slot %d is out of range 1-%d", want.Slot, maxSlot)
	}
	if want.Forwarding == nil {
		mac, err := net.ParseMAC(want.MAC)
		if err != nil || len(mac) != 6 {
			return network.Link{}, fmt.Errorf("invalid MAC address %q", want.MAC)
		}
		want.MAC = mac.String()
	}
	a := n.attachment(want.Slot)
	a.mu.Lock()
	defer a.mu.Unlock()
	if err := n.checkUnclaimed(ctx, want); err != nil {
		return network.Link{}, err
	}
	if n.removed.overlaps(want) {
		n.purgeFlows() // later, the old entries could not be told from those of this VM
	}
	link, err := n.ensure(a, want)
	a.keepWanted(want, err)
	if err != nil {
		return network.Link{}, fmt.Errorf("configure network of slot %d: %w", want.Slot, err)
	}
	return link, nil
}

func (n *Network) ensure(a *attachment, want network.Attachment) (network.Link, error) {
	if err := n.openNamespace(a, want.Slot); err != nil {
		return network.Link{}, err
	}
	routed := want
	if want.Standby {
		routed.Spec.PublicIPv4 = netip.Addr{}
		routed.Spec.MeshIPv4 = netip.Addr{}
		routed.Spec.MeshIPv6 = netip.Addr{}
	}
	host, err := n.shared.ensure(want.Slot, routed.Spec, n.epochClaims(want))
	if err != nil {
		return network.Link{}, err
	}
	if want.Forwarding != nil {
		return network.Link{}, n.ensureBalancer(a, want, host.mtu)
	}
	ports, err := n.shared.ensurePorts(want)
	if err != nil {
		return network.Link{}, err
	}
	a.ports.Store(ports)
	inside, err := a.ns.view()
	if err != nil {
		return network.Link{}, err
	}
	defer inside.Close()
	if _, attached := inside.links[innerName]; want.Standby && !attached {
		if err := n.deleteStaleFlows(want.Spec, host.addresses); err != nil {
			n.Log.Warn("failed to delete stale conntrack entries", "vm", want.ID, "error", err)
		}
	}
	// Install the rules before the routes so that traffic is never unfiltered.
	rules := guestRules{Prefix: n.Prefix, MAC: want.MAC, Link4: n.link4(want.Slot), Link6: n.link6(want.Slot), Spec: want.Spec}
	for _, p := range host.mesh {
		isOwn := p.IsSingleIP() && (p.Addr() == want.Spec.MeshIPv4 || p.Addr() == want.Spec.MeshIPv6)
		if !isOwn {
			rules.Mesh = append(rules.Mesh, p)
		}
	}
	if err := a.table.ensure(&rules); err != nil {
		return network.Link{}, err
	}
	mtu := host.mtu
	if want.Spec.MeshIPv4.IsValid() || want.Spec.MeshIPv6.IsValid() {
		mtu = min(mtu, host.meshMTU)
	}
	if err := n.ensureInside(a.ns, inside, want, host.mtu, mtu); err != nil {
		return network.Link{}, err
	}
	if err := n.shared.attach(routed); err != nil {
		return network.Link{}, err
	}
	_ = n.shared.sendNotices() // before the guest starts; the next round retries and reports a failure
	link := network.Link{Namespace: n.path(want.Slot), Tap: tapName, MTU: mtu, Guest: guestConfig(want, mtu)}
	for _, nic := range want.Bridged {
		link.BridgedTaps[nic.Index] = n.port(want.Slot, nic.Index)
		link.HostNamespace = n.host.procPath()
	}
	return link, n.ensureServices(a, inside.index(tapName), want, link.Guest, host.ipv6)
}

// openNamespace opens or creates the slot's namespace. It resets a if the namespace was replaced.
func (n *Network) openNamespace(a *attachment, slot int) error {
	ns, err := openNamespace(n.path(slot))
	if errors.Is(err, os.ErrNotExist) {
		ns, err = a.restoreNamespace(n.path(slot))
	}
	if err != nil {
		return err
	}
	if a.ns != nil && a.ns.inode == ns.inode {
		ns.close()
		return nil
	}
	stopWatch, err := n.watchInside(a, ns)
	if err != nil {
		ns.close()
		return err
	}
	a.reset()
	a.ns = ns
	a.stopWatch = stopWatch
	a.changed.Store(true) // an adopted tap device may be unplugged
	a.table = watchGuestTable(ns, n.Log.With("slot", slot), func() { n.suspect(&a.changed) })
	return nil
}

// restoreNamespace mounts a namespace at path. It prefers the one that was there, in which the VM's
// process still runs.
func (a *attachment) restoreNamespace(path string) (*namespace, error) {
	if a.ns == nil {
		return createNamespace(path)
	}
	return mountNamespace(path, func() error { return unix.Setns(a.ns.fd, unix.CLONE_NEWNET) })
}

func digest(v any) [sha256.Size]byte {
	// Callers pass only plain data, which always marshals.
	b, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	return sha256.Sum256(b)
}

// ensureInside configures the links, addresses and routes in the VM's namespace.
func (n *Network) ensureInside(ns *namespace, v *view, want network.Attachment, upMTU, mtu int) error {
	err := ns.do(func() error {
		return ensureSysctls(
			sysctl{"ipv4/ip_forward", "1"}, sysctl{"ipv6/conf/all/forwarding", "1"},
			sysctl{"ipv4/conf/default/rp_filter", "1"}, sysctl{"ipv4/conf/all/rp_filter", "1"}, sysctl{"ipv4/conf/default/send_redirects", "0"},
			sysctl{"ipv6/conf/default/addr_gen_mode", "1"}, sysctl{"ipv6/conf/default/accept_ra", "0"},
			sysctl{"ipv6/conf/default/disable_ipv6", "0"}, sysctl{"ipv6/conf/all/disable_ipv6", "0"},
		)
	})
	if err != nil {
		return err
	}
	if err := n.ensureVeth(ns, v, want, upMTU); err != nil {
		return err
	}
	if err := v.ensureTap(tapName, want.UID); err != nil {
		return err
	}
	if err := ensureGatewayMAC(ns, v); err != nil {
		return err
	}
	for _, name := range []string{innerName, tapName} {
		if link, ok := v.links[name]; ok {
			if err := n.shared.interlock.ensureFilters(v, link); err != nil {
				return err
			}
		}
	}
	err = ns.do(func() error {
		return ensureSysctls(sysctl{"ipv4/conf/" + innerName + "/forwarding", "1"}, sysctl{"ipv4/conf/" + tapName + "/forwarding", "1"})
	})
	if err != nil {
		return err
	}
	up, tap := v.index(innerName), v.index(tapName)
	if err := errors.Join(v.ensureUp("lo", 0), v.ensureUp(innerName, upMTU), v.ensureUp(tapName, mtu)); err != nil {
		return err
	}
	peer := n.mac(want.Slot, false).String()
	entries := []entry{
		{kind: address, link: up, addr: n.link4(want.Slot), bits: 32},
		{kind: address, link: up, addr: n.link6(want.Slot), bits: 128},
		{kind: neighbor, link: up, addr: n.link4(0), mac: peer},
		{kind: neighbor, link: up, addr: n.link6(0), mac: peer},
		{kind: route, link: up, addr: netip.IPv4Unspecified(), via: n.link4(0)},
		{kind: route, link: up, addr: netip.IPv6Unspecified(), via: n.link6(0)},
		{kind: address, link: tap, addr: gateway4, bits: network.PrivateIPv4.Bits()},
		{kind: address, link: tap, addr: gateway6, bits: network.PrivateIPv6.Bits()},
		{kind: address, link: tap, addr: gatewayLL, bits: 64},
		{kind: address, link: tap, addr: network.MetadataIPv4, bits: 32},
		{kind: neighbor, link: tap, addr: guest4, mac: want.MAC},
		{kind: neighbor, link: tap, addr: guest6, mac: want.MAC},
	}
	for _, a := range []netip.Addr{want.Spec.MeshIPv4, want.Spec.MeshIPv6} {
		if a.IsValid() {
			entries = append(entries,
				entry{kind: route, link: tap, addr: a, bits: a.BitLen()},
				entry{kind: neighbor, link: tap, addr: a, mac: want.MAC})
		}
	}
	if err := v.ensure(entries, func(e entry) bool { return e.link == up || e.link == tap }); err != nil {
		return err
	}
	return errors.Join(
		v.ensureLimits(v.links[innerName], want.Spec.PrivateMbps, want.Spec.PublicMbps),
		v.ensureLimits(v.links[tapName], want.Spec.PrivateMbps, want.Spec.PublicMbps))
}

// ensureVeth creates the veth pair between the namespace and the host.
func (n *Network) ensureVeth(ns *namespace, v *view, want network.Attachment, mtu int) error {
	n.shared.mu.Lock()
	defer n.shared.mu.Unlock()
	host := n.shared.view
	name := n.veth(want.Slot)
	inner, innerExists := v.links[innerName]
	outer, outerExists := host.links[name]
	paired := innerExists && outerExists && arePeers(inner, outer)
	if paired && slices.Equal(inner.Attrs().HardwareAddr, n.mac(want.Slot, true)) && slices.Equal(outer.Attrs().HardwareAddr, n.mac(want.Slot, false)) {
		return nil
	}
	if err := v.deleteLink(innerName); err != nil {
		return err
	}
	if leftover, err := host.LinkByName(name); err == nil {
		if err := host.LinkDel(leftover); err != nil && !isNotExist(err) {
			return fmt.Errorf("remove %s: %w", name, err)
		}
	}
	attrs := netlink.NewLinkAttrs()
	attrs.Name = name
	attrs.MTU = mtu
	attrs.HardwareAddr = n.mac(want.Slot, false)
	attrs.Group = n.group(metalv1.EgressNone)
	pair := netlink.NewVeth(attrs)
	pair.PeerName = innerName
	pair.PeerHardwareAddr = n.mac(want.Slot, true)
	pair.PeerNamespace = netlink.NsFd(ns.fd)
	pair.PeerMTU = uint32(mtu)
	err := host.LinkAdd(pair)
	n.shared.invalidate()
	if err != nil {
		return fmt.Errorf("create %s: %w", name, err)
	}
	return v.read()
}

// arePeers reports whether a and b are the two ends of one veth pair.
func arePeers(a, b netlink.Link) bool {
	return a.Attrs().ParentIndex == b.Attrs().Index && b.Attrs().ParentIndex == a.Attrs().Index
}

// ensureTap creates a tap device, owned by the VM's user. It is always a multiqueue device, so that
// it suits any number of vCPUs. One with a single queue is replaced once no process uses it.
func (v *view) ensureTap(name string, uid int) error {
	tap, ok := v.links[name].(*netlink.Tuntap)
	isPersistentTap := ok && tap.Mode == netlink.TUNTAP_MODE_TAP && !tap.NonPersist
	if isPersistentTap && int(tap.Owner) == uid && (isMultiqueue(tap) || mayBeOpen(tap)) {
		return nil
	}
	if err := v.deleteLink(name); err != nil {
		return err
	}
	if err := v.ns.do(func() error { return createTap(name, uid) }); err != nil {
		return fmt.Errorf("create %s: %w", name, err)
	}
	return v.read()
}

func isMultiqueue(tap *netlink.Tuntap) bool { return tap.Flags&netlink.TUNTAP_MULTI_QUEUE != 0 }

// mayBeOpen reports whether a process may be using tap. A link that is down does not show its carrier.
func mayBeOpen(tap *netlink.Tuntap) bool { return hasCarrier(tap) || tap.RawFlags&unix.IFF_UP == 0 }

// createTap creates a persistent tap device, owned by uid, in the current thread's namespace.
func createTap(name string, uid int) error {
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return &os.PathError{Op: "open", Path: "/dev/net/tun", Err: err}
	}
	defer func() { _ = unix.Close(fd) }()
	req, err := unix.NewIfreq(name)
	if err != nil {
		return fmt.Errorf("invalid device name: %w", err)
	}
	req.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI | unix.IFF_VNET_HDR | unix.IFF_MULTI_QUEUE)
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, req); err != nil {
		return fmt.Errorf("allocate tap device: %w", err)
	}
	if err := unix.IoctlSetInt(fd, unix.TUNSETOWNER, uid); err != nil {
		return fmt.Errorf("set owner to UID %d: %w", uid, err)
	}
	if err := unix.IoctlSetInt(fd, unix.TUNSETPERSIST, 1); err != nil {
		return fmt.Errorf("make device persistent: %w", err)
	}
	return nil
}

// ensureUp brings a link up and sets its MTU unless mtu is 0.
func (v *view) ensureUp(name string, mtu int) error {
	l, ok := v.links[name]
	if !ok {
		return fmt.Errorf("link %s not found", name)
	}
	if mtu != 0 && l.Attrs().MTU != mtu {
		if err := v.LinkSetMTU(l, mtu); err != nil {
			return fmt.Errorf("set MTU of %s: %w", name, err)
		}
	}
	if l.Attrs().Flags&net.FlagUp == 0 {
		if err := v.LinkSetUp(l); err != nil {
			return fmt.Errorf("set %s up: %w", name, err)
		}
	}
	return nil
}

func guestConfig(want network.Attachment, mtu int) network.GuestConfig {
	g := network.GuestConfig{
		MAC: want.MAC, MTU: mtu,
		Addresses: []netip.Prefix{netip.PrefixFrom(guest4, network.PrivateIPv4.Bits()), netip.PrefixFrom(guest6, network.PrivateIPv6.Bits())},
		Gateways:  []netip.Addr{gateway4, gatewayLL},
		Routes:    []network.Route{{To: single(network.MetadataIPv4), Via: gateway4}},
	}
	for _, a := range []netip.Addr{want.Spec.MeshIPv4, want.Spec.MeshIPv6} {
		if a.IsValid() {
			g.Addresses = append(g.Addresses, single(a))
		}
	}
	if resolvesVMs(want.Spec) {
		g.Search = []string{metalv1.VMDomain}
	}
	if hasNameServer(want.Spec) {
		g.DNS = []netip.Addr{gateway4, gateway6}
	}
	return g
}

// Remove deletes the slot's network. All processes in its namespace must have exited. Run deletes
// its conntrack entries afterward.
func (n *Network) Remove(_ context.Context, slot int) error {
	a := n.attachment(slot)
	a.mu.Lock()
	defer a.mu.Unlock()
	a.forgetWanted()
	owners, flowsErr := n.shared.addressOwners() // while the slot still has its routes
	ns, err := openNamespace(n.path(slot))
	if err == nil {
		// Delete the devices explicitly, because the kernel destroys namespaces asynchronously.
		err = n.deleteLinks(ns)
		ns.close()
	} else if errors.Is(err, os.ErrNotExist) {
		err = nil
	}
	err = errors.Join(err, n.shared.detach(slot))
	if err == nil {
		err = removeNamespace(n.path(slot))
	}
	if err != nil {
		return fmt.Errorf("remove network of slot %d: %w", slot, err)
	}
	a.reset()
	n.endIsolation(a, slot)
	n.storeIsolation()
	n.removed.add(slot, owners)
	if flowsErr != nil {
		n.Log.Warn("failed to delete the conntrack entries of a removed VM", "slot", slot, "error", flowsErr)
	}
	return nil
}

func (n *Network) deleteLinks(ns *namespace) error {
	v, err := ns.view()
	if err != nil {
		return err
	}
	defer v.Close()
	return errors.Join(v.deleteLink(innerName), v.deleteLink(tapName))
}

// Slots returns, in ascending order, the slots of VMs that have any network resources.
func (n *Network) Slots(context.Context) ([]int, error) {
	slots, err := n.allSlots()
	return slices.DeleteFunc(slots, isBalancerSlot), err
}

func (n *Network) allSlots() ([]int, error) {
	slots, err := n.namespaceSlots()
	if err != nil {
		return nil, fmt.Errorf("list network namespaces: %w", err)
	}
	more, err := n.shared.slots()
	slots = append(slots, more...)
	slices.Sort(slots)
	return slices.Compact(slots), err
}

// Dial opens a TCP connection to a port of the guest's private address, from inside its namespace.
func (n *Network) Dial(ctx context.Context, slot, port int) (net.Conn, error) {
	ns, err := openNamespace(n.path(slot))
	if err != nil {
		return nil, fmt.Errorf("dial guest in slot %d: %w", slot, err)
	}
	defer ns.close()
	return ns.dial(ctx, "tcp", net.JoinHostPort(guest4.String(), strconv.Itoa(port)))
}
