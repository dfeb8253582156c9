package setup

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/atlas/addresses"
)

// noRange is the address range that stands for no address pool.
const noRange = "none"

// network is the machine's IPv4 configuration.
type network struct {
	// addresses starts with those on the interface of the preferred default route.
	addresses []address
	// routes has the destinations of all routes but the default ones.
	routes []netip.Prefix
}

// address is one of the machine's addresses, with the length of its subnet.
type address struct {
	netip.Prefix
	// uplink is set if the interface has the preferred default route, which leads to gateway.
	uplink  bool
	gateway netip.Addr
	// leased is set if the address expires, as those from DHCP do.
	leased bool
}

func readNetwork() (network, error) {
	var n network
	routes, err := netlink.RouteList(nil, netlink.FAMILY_V4)
	if err != nil {
		return n, fmt.Errorf("list the routes: %w", err)
	}
	var defaultRoute netlink.Route
	n.routes, defaultRoute = splitRoutes(routes)
	assigned, err := netlink.AddrList(nil, netlink.FAMILY_V4)
	if err != nil {
		return n, fmt.Errorf("list the addresses: %w", err)
	}
	var others []address
	vmLinks := netip.MustParsePrefix("240.0.0.0/4")
	for _, entry := range assigned {
		prefix, _ := netipx.FromStdIPNet(entry.IPNet)
		if !prefix.Addr().IsGlobalUnicast() || vmLinks.Contains(prefix.Addr()) {
			continue
		}
		a := address{Prefix: prefix, uplink: entry.LinkIndex == defaultRoute.LinkIndex, leased: entry.Flags&unix.IFA_F_PERMANENT == 0}
		if a.uplink {
			a.gateway, _ = netipx.FromStdIP(defaultRoute.Gw)
			n.addresses = append(n.addresses, a)
		} else {
			others = append(others, a)
		}
	}
	n.addresses = append(n.addresses, others...)
	return n, nil
}

// splitRoutes returns the destinations of the specific routes, and the preferred default route. It ignores
// the two halves of the address space with which VPN clients override the default route.
func splitRoutes(routes []netlink.Route) (specific []netip.Prefix, defaultRoute netlink.Route) {
	slices.SortStableFunc(routes, func(a, b netlink.Route) int { return cmp.Compare(a.Priority, b.Priority) })
	for _, route := range routes {
		var destination netip.Prefix
		if route.Dst != nil {
			destination, _ = netipx.FromStdIPNet(route.Dst)
		}
		if destination.Bits() > 1 {
			specific = append(specific, destination)
		} else if destination.Bits() < 1 && defaultRoute.LinkIndex == 0 {
			defaultRoute = route
		}
	}
	return specific, defaultRoute
}

// find returns an error unless the machine has the address.
func (n network) find(ip netip.Addr) (address, error) {
	var all []string
	for _, a := range n.addresses {
		if a.Addr() == ip {
			return a, nil
		}
		all = append(all, a.Addr().String())
	}
	return address{}, fmt.Errorf("%s is not one of this machine's IPv4 addresses on a network: %s", ip, strings.Join(all, ", "))
}

// lan returns the address on the network where VMs' public addresses are announced: own if it is on
// the uplink or there is no uplink, and otherwise the uplink's first.
func (n network) lan(own address) address {
	if !own.uplink && n.addresses[0].uplink {
		return n.addresses[0]
	}
	return own
}

// suggestRange returns 50 addresses near the machine's own, or noRange if the LAN is small or not private.
func (n network) suggestRange(lan address) string {
	if !lan.Addr().IsPrivate() {
		return noRange
	}
	b := lan.Addr().As4()
	for _, first := range []int{200, 20, 150} {
		candidate := fmt.Sprintf("%d.%d.%d.%d-%[1]d.%[2]d.%[3]d.%[5]d", b[0], b[1], b[2], first, first+49)
		if n.checkRange(candidate, lan) == nil {
			return candidate
		}
	}
	return noRange
}

// checkRange returns an error unless text is noRange, or addresses that VMs can have on the LAN.
func (n network) checkRange(text string, lan address) error {
	if text == noRange {
		return nil
	}
	r, err := addresses.ParseRange(text)
	if err != nil {
		return fmt.Errorf("%q %w, or %s", text, err, noRange)
	}
	subnet := netipx.RangeOfPrefix(lan.Masked())
	if !subnet.From().Less(r.From()) || !r.To().Less(subnet.To()) {
		return fmt.Errorf("%s is not within the usable addresses of the LAN, %s; for addresses that are routed to this machine, "+
			"choose %s and then run 'freehold create address-pool'", text, lan.Masked(), noRange)
	}
	if r.Contains(lan.gateway) {
		return fmt.Errorf("%s includes the gateway, %s", text, lan.gateway)
	}
	for _, a := range n.addresses {
		if r.Contains(a.Addr()) {
			return fmt.Errorf("%s includes this machine's address, %s", text, a.Addr())
		}
	}
	return nil
}

// freeMesh returns a prefix for the VM mesh that hides none of the machine's routes, preferably the default one.
func (n network) freeMesh() (netip.Prefix, error) {
	for _, text := range []string{addresses.DefaultMesh.String(), "10.160.0.0/11", "172.24.0.0/13", "100.96.0.0/11"} {
		mesh := netip.MustParsePrefix(text)
		if !slices.ContainsFunc(n.routes, mesh.Overlaps) {
			return mesh, nil
		}
	}
	return netip.Prefix{}, fmt.Errorf("this machine has routes to all the usual ranges for the VM mesh; set mesh-prefix in %s to an unused one", serverSettingsFile)
}
