package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// networkConfig is the supported subset of network-config version 2.
type networkConfig struct {
	Version   int                 `yaml:"version"`
	Ethernets map[string]ethernet `yaml:"ethernets"`
}

type ethernet struct {
	Match struct {
		MAC string `yaml:"macaddress"`
	} `yaml:"match"`
	DHCP4       bool     `yaml:"dhcp4"`
	MTU         int      `yaml:"mtu"`
	Addresses   []string `yaml:"addresses"`
	Gateway4    string   `yaml:"gateway4"`
	Gateway6    string   `yaml:"gateway6"`
	Routes      []route  `yaml:"routes"`
	Nameservers struct {
		Addresses []string `yaml:"addresses"`
	} `yaml:"nameservers"`
}

type route struct {
	To   string `yaml:"to"`
	Via  string `yaml:"via"`
	From string `yaml:"from"`
}

// find returns the configuration of an interface, or nil.
func (c *networkConfig) find(name, mac string) *ethernet {
	if c == nil {
		return nil
	}
	for key, e := range c.Ethernets {
		matchesName := e.Match.MAC == "" && key == name
		matchesMAC := e.Match.MAC != "" && strings.EqualFold(e.Match.MAC, mac)
		if matchesName || matchesMAC {
			return &e
		}
	}
	return nil
}

// plan is a parsed interface configuration.
type plan struct {
	mtu         int
	addresses   []netip.Prefix
	routes      []plannedRoute
	nameservers []netip.Addr
}

type plannedRoute struct {
	to       netip.Prefix
	via, src netip.Addr
	// onLink is true if the gateway is outside all of the interface's subnets.
	onLink bool
}

// defaultRoute returns the destination of a default route through gateway.
func defaultRoute(gateway netip.Addr) netip.Prefix {
	if gateway.Is4() {
		return netip.MustParsePrefix("0.0.0.0/0")
	}
	return netip.MustParsePrefix("::/0")
}

func (e *ethernet) plan() (plan, error) {
	p := plan{mtu: e.MTU}
	for _, text := range e.Addresses {
		address, err := netip.ParsePrefix(text)
		if err != nil {
			return p, fmt.Errorf("address: %w", err)
		}
		p.addresses = append(p.addresses, address)
	}
	for _, gateway := range []string{e.Gateway4, e.Gateway6} {
		if gateway != "" {
			if err := p.addRoute(route{To: "default", Via: gateway}); err != nil {
				return p, err
			}
		}
	}
	for _, r := range e.Routes {
		if err := p.addRoute(r); err != nil {
			return p, err
		}
	}
	for _, text := range e.Nameservers.Addresses {
		address, err := netip.ParseAddr(text)
		if err != nil {
			return p, fmt.Errorf("name server: %w", err)
		}
		p.nameservers = append(p.nameservers, address)
	}
	return p, nil
}

func (p *plan) addRoute(r route) error {
	via, err := netip.ParseAddr(r.Via)
	if err != nil {
		return fmt.Errorf("route to %s: %w", r.To, err)
	}
	planned := plannedRoute{to: defaultRoute(via), via: via, onLink: true}
	if r.To != "default" {
		if planned.to, err = netip.ParsePrefix(r.To); err != nil {
			return fmt.Errorf("route destination: %w", err)
		}
	}
	if r.From != "" {
		if planned.src, err = netip.ParseAddr(r.From); err != nil {
			return fmt.Errorf("route source: %w", err)
		}
	}
	for _, address := range p.addresses {
		if address.Contains(via) {
			planned.onLink = false
		}
	}
	p.routes = append(p.routes, planned)
	return nil
}

// links brings up the loopback interface and returns the physical ones.
func links() []netlink.Link {
	list, _ := netlink.LinkList()
	var found []netlink.Link
	for _, link := range list {
		if link.Attrs().Flags&net.FlagLoopback != 0 {
			_ = netlink.LinkSetUp(link)
		} else if link.Type() == "device" {
			found = append(found, link)
		}
	}
	return found
}

// configureLink applies an interface's static configuration, or else uses DHCP and router
// advertisements.
func (g *guest) configureLink(ctx context.Context, link netlink.Link, c *networkConfig) error {
	name := link.Attrs().Name
	if c != nil && c.Version != 2 {
		return fmt.Errorf("unsupported network-config version %d: want 2", c.Version)
	}
	e := c.find(name, link.Attrs().HardwareAddr.String())
	if e == nil || e.DHCP4 {
		if err := netlink.LinkSetUp(link); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		go g.dhcp(ctx, name)
		return nil
	}
	p, err := e.plan()
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	if err := p.apply(link); err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return nil
}

func (p plan) apply(link netlink.Link) error {
	var errs []error
	collect := func(what any, err error) {
		if err != nil {
			errs = append(errs, fmt.Errorf("%v: %w", what, err))
		}
	}
	collect("accept_ra", os.WriteFile(filepath.Join("/proc/sys/net/ipv6/conf", link.Attrs().Name, "accept_ra"), []byte("0"), 0))
	if p.mtu != 0 {
		collect("mtu", netlink.LinkSetMTU(link, p.mtu))
	}
	collect("up", netlink.LinkSetUp(link))
	for _, address := range p.addresses {
		a := &netlink.Addr{IPNet: ipNet(address)}
		if address.Addr().Is6() {
			a.Flags = unix.IFA_F_NODAD // The address is unique, and DAD takes a second.
		}
		collect(address, netlink.AddrReplace(link, a))
	}
	for _, r := range p.routes {
		planned := &netlink.Route{LinkIndex: link.Attrs().Index, Dst: ipNet(r.to), Gw: r.via.AsSlice()}
		if r.src.IsValid() {
			planned.Src = r.src.AsSlice()
		}
		if r.onLink {
			planned.SetFlag(netlink.FLAG_ONLINK)
		}
		collect(r.to, netlink.RouteReplace(planned))
	}
	var resolver strings.Builder
	for _, address := range p.nameservers {
		fmt.Fprintf(&resolver, "nameserver %s\n", address)
	}
	collect("resolv.conf", atomicfile.Write("/etc/resolv.conf", []byte(resolver.String()), 0o644))
	return errors.Join(errs...)
}

func ipNet(p netip.Prefix) *net.IPNet {
	return &net.IPNet{IP: p.Addr().AsSlice(), Mask: net.CIDRMask(p.Bits(), p.Addr().BitLen())}
}
