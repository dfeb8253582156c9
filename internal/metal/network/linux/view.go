package linux

import (
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"os"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"
)

// view is a snapshot of a namespace's network state, with a netlink handle to modify it.
type view struct {
	*netlink.Handle
	ns    *namespace
	links map[string]netlink.Link
	state map[entry]bool
	// default4 and default6 are the interface indexes of the preferred default routes.
	default4, default6 int
	// vlans is nil until vlansOf reads it.
	vlans map[int32][]*nl.BridgeVlanInfo
	// bestPorts has the highest rank of a port that each bridge has ever had, and bridgeUplinks is from [Config].
	// Both are kept when the snapshot is refreshed.
	bestPorts     map[string]portRank
	bridgeUplinks map[string][]string
}

// entry is an address (addr/bits), a route (to addr/bits, with an optional gateway via), a neighbor
// (addr and mac) or a proxy ARP entry (addr) on a link. A foreign route is one that we did not
// create.
type entry struct {
	kind    kind
	link    int
	addr    netip.Addr
	bits    int
	via     netip.Addr
	mac     string
	foreign bool
}

type kind uint8

const (
	address kind = iota
	route
	neighbor
	proxied
)

func (n *namespace) view() (*view, error) {
	h, err := netlink.NewHandleAt(netns.NsHandle(n.fd), unix.NETLINK_ROUTE)
	if err != nil {
		return nil, fmt.Errorf("open netlink: %w", err)
	}
	v := &view{Handle: h, ns: n}
	if err := v.read(); err != nil {
		h.Close()
		return nil, err
	}
	return v, nil
}

// read refreshes the snapshot.
func (v *view) read() error {
	if err := retryDump(v.readOnce); err != nil {
		return fmt.Errorf("read network state: %w", err)
	}
	return nil
}

// retryDump repeats a dump that a concurrent change interrupted.
func retryDump(dump func() error) (err error) {
	for range 10 {
		err = dump()
		if !errors.Is(err, netlink.ErrDumpInterrupted) {
			break
		}
	}
	return err
}

func (v *view) readOnce() error {
	v.links = map[string]netlink.Link{}
	v.state = map[entry]bool{}
	v.default4, v.default6 = 0, 0
	v.vlans = nil
	links, err := v.LinkList()
	if err != nil {
		return fmt.Errorf("list links: %w", err)
	}
	for _, l := range links {
		v.links[l.Attrs().Name] = l
	}
	addrs, err := v.AddrList(nil, netlink.FAMILY_ALL)
	if err != nil {
		return fmt.Errorf("list addresses: %w", err)
	}
	for _, a := range addrs {
		if p, ok := prefixOf(a.IPNet); ok {
			v.state[entry{kind: address, link: a.LinkIndex, addr: p.Addr(), bits: p.Bits()}] = true
		}
	}
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		best := math.MaxInt
		err := v.RouteListFilteredIter(family, &netlink.Route{}, 0, func(r netlink.Route) bool {
			to, ok := prefixOf(r.Dst)
			isDefault := r.Dst == nil || (ok && to.Bits() == 0)
			if isDefault {
				to, ok = defaultPrefix(family), true
				if r.LinkIndex == 0 && len(r.MultiPath) > 0 {
					r.LinkIndex = r.MultiPath[0].LinkIndex
				}
				if r.LinkIndex != 0 && r.Type == unix.RTN_UNICAST && r.Priority < best {
					best = r.Priority
					if family == netlink.FAMILY_V4 {
						v.default4 = r.LinkIndex
					} else {
						v.default6 = r.LinkIndex
					}
				}
			}
			if ok && r.Protocol != unix.RTPROT_KERNEL {
				via, _ := netip.AddrFromSlice(r.Gw)
				v.state[entry{kind: route, link: r.LinkIndex, addr: to.Addr(), bits: to.Bits(), via: via.Unmap(), foreign: r.Protocol != routeProtocol}] = true
			}
			return true
		})
		if err != nil {
			return fmt.Errorf("list routes: %w", err)
		}
	}
	neighs, err := v.NeighList(0, 0)
	if err != nil {
		return fmt.Errorf("list neighbors: %w", err)
	}
	for _, n := range neighs {
		if a, ok := netip.AddrFromSlice(n.IP); ok && n.State&netlink.NUD_PERMANENT != 0 && !a.IsMulticast() {
			v.state[entry{kind: neighbor, link: n.LinkIndex, addr: a.Unmap(), mac: n.HardwareAddr.String()}] = true
		}
	}
	return v.readProxies(v.state)
}

// readProxies adds the kernel's proxy ARP entries to state.
func (v *view) readProxies(state map[entry]bool) error {
	proxies, err := v.NeighProxyList(0, 0)
	if err != nil {
		return fmt.Errorf("list proxy ARP entries: %w", err)
	}
	for _, n := range proxies {
		if a, ok := netip.AddrFromSlice(n.IP); ok {
			state[entry{kind: proxied, link: n.LinkIndex, addr: a.Unmap()}] = true
		}
	}
	return nil
}

// ensure deletes the unwanted entries that match owned, then adds the missing ones.
func (v *view) ensure(want []entry, owned func(entry) bool) error {
	for e := range v.state {
		if owned(e) && !e.foreign && !slices.Contains(want, e) {
			if err := v.change(e, false); err != nil && !isNotExist(err) {
				return fmt.Errorf("remove %s: %w", e, err)
			}
			delete(v.state, e)
		}
	}
	for _, e := range want {
		if v.state[e] {
			continue
		}
		if err := v.change(e, true); err != nil {
			return fmt.Errorf("add %s: %w", e, err)
		}
		v.state[e] = true
	}
	return nil
}

// deleteLink deletes the named link if it is in the snapshot.
func (v *view) deleteLink(name string) error {
	if l, ok := v.links[name]; ok {
		if err := v.LinkDel(l); err != nil && !isNotExist(err) {
			return fmt.Errorf("remove %s: %w", name, err)
		}
	}
	delete(v.links, name)
	return nil
}

func isNotExist(err error) bool {
	missing := []error{unix.ENOENT, unix.ESRCH, unix.ENODEV, unix.EADDRNOTAVAIL, os.ErrNotExist}
	return slices.ContainsFunc(missing, func(target error) bool { return errors.Is(err, target) })
}

func (v *view) change(e entry, add bool) error {
	ip := net.IP(e.addr.AsSlice())
	to := &net.IPNet{IP: ip, Mask: net.CIDRMask(e.bits, e.addr.BitLen())}
	switch e.kind {
	case address:
		link := &netlink.GenericLink{Index: e.link}
		a := &netlink.Addr{IPNet: to}
		if !add {
			return v.AddrDel(link, a)
		}
		if e.addr.Is6() {
			a.Flags = unix.IFA_F_NODAD
		}
		return v.AddrAdd(link, a)
	case route:
		r := &netlink.Route{LinkIndex: e.link, Dst: to, Protocol: routeProtocol, Priority: routePriority}
		if e.via.IsValid() {
			r.Gw = e.via.AsSlice()
			r.Flags = int(netlink.FLAG_ONLINK)
		} else if e.addr.Is4() {
			r.Scope = netlink.SCOPE_LINK
		}
		if add {
			return v.RouteAdd(r)
		}
		return v.RouteDel(r)
	}
	n := &netlink.Neigh{LinkIndex: e.link, IP: ip, Family: netlink.FAMILY_V4}
	if e.addr.Is6() {
		n.Family = netlink.FAMILY_V6
	}
	if e.kind == proxied {
		n.Flags = netlink.NTF_PROXY
	} else {
		n.State = netlink.NUD_PERMANENT
		n.HardwareAddr, _ = net.ParseMAC(e.mac)
	}
	if add {
		return v.NeighSet(n)
	}
	return v.NeighDel(n)
}

func (e entry) String() string {
	switch e.kind {
	case address:
		return fmt.Sprintf("address %s/%d", e.addr, e.bits)
	case route:
		return fmt.Sprintf("route to %s/%d", e.addr, e.bits)
	case neighbor:
		return fmt.Sprintf("neighbor %s", e.addr)
	}
	return fmt.Sprintf("proxied neighbor %s", e.addr)
}

// index returns the index of the named link, or 0 if it does not exist.
func (v *view) index(name string) int {
	if l, ok := v.links[name]; ok {
		return l.Attrs().Index
	}
	return 0
}

func (v *view) name(index int) string {
	for name, l := range v.links {
		if l.Attrs().Index == index {
			return name
		}
	}
	return ""
}

func prefixOf(n *net.IPNet) (netip.Prefix, bool) {
	if n == nil {
		return netip.Prefix{}, false
	}
	a, ok := netip.AddrFromSlice(n.IP)
	bits, maskBits := n.Mask.Size()
	if maskBits == 32 {
		a = a.Unmap()
	}
	return netip.PrefixFrom(a, bits), ok && a.BitLen() == maskBits
}

func defaultPrefix(family int) netip.Prefix {
	if family == netlink.FAMILY_V4 {
		return netip.PrefixFrom(netip.IPv4Unspecified(), 0)
	}
	return netip.PrefixFrom(netip.IPv6Unspecified(), 0)
}
