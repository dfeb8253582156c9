package linux

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/mdlayher/ndp"
	"golang.org/x/net/ipv6"

	"freehold.dev/freehold/internal/metal/network"
)

const (
	advertiseInterval = 5 * time.Minute
	// routerLifetime is the RFC 4861 maximum, so that a guest keeps its default route while metald
	// is down.
	routerLifetime = 9000 * time.Second
)

var allNodes, allRouters = netip.MustParseAddr("ff02::1"), netip.MustParseAddr("ff02::2")

// router sends IPv6 router advertisements to the guest.
type router struct {
	services *services
	conn     *ndp.Conn
	tap      *net.Interface
}

// openRouter must run inside the VM's namespace.
func openRouter(s *services) (*router, error) {
	tap, err := net.InterfaceByName(tapName)
	if err != nil {
		return nil, fmt.Errorf("look up %s: %w", tapName, err)
	}
	// Use a numeric zone, because package net caches interface names across namespaces.
	tap.Name = strconv.Itoa(tap.Index)
	conn, _, err := ndp.Listen(tap, ndp.Addr(gatewayLL.String()))
	if err != nil {
		return nil, fmt.Errorf("listen for router solicitations: %w", err)
	}
	var filter ipv6.ICMPFilter
	filter.SetAll(true)
	filter.Accept(ipv6.ICMPTypeRouterSolicitation)
	if err := errors.Join(conn.SetICMPFilter(&filter), conn.JoinGroup(allRouters)); err != nil {
		_ = conn.Close()
		return nil, fmt.Errorf("listen for router solicitations: %w", err)
	}
	return &router{s, conn, tap}, nil
}

// Close stops the router.
func (r *router) Close() error { return r.conn.Close() }

// advertise triggers an immediate advertisement.
func (r *router) advertise() { _ = r.conn.SetReadDeadline(time.Now()) }

// serve sends advertisements periodically and when solicited.
func (r *router) serve() error {
	for {
		// Set the deadline before sending so that a concurrent call to advertise is not lost.
		if err := r.conn.SetReadDeadline(time.Now().Add(advertiseInterval)); err != nil {
			return fmt.Errorf("schedule router advertisement: %w", err)
		}
		// This can fail while the guest is not running.
		_ = r.conn.WriteTo(r.message(), nil, allNodes)
		for due := false; !due; {
			m, _, _, err := r.conn.ReadFrom()
			var failed *net.OpError
			switch {
			case errors.Is(err, os.ErrDeadlineExceeded):
				due = true
			case errors.As(err, &failed):
				return fmt.Errorf("receive router solicitation: %w", err)
			case err == nil:
				_, due = m.(*ndp.RouterSolicitation)
			}
		}
	}
}

func (r *router) message() *ndp.RouterAdvertisement {
	config := r.services.current.Load()
	m := &ndp.RouterAdvertisement{
		CurrentHopLimit: 64,
		Options: []ndp.Option{
			&ndp.LinkLayerAddress{Direction: ndp.Source, Addr: r.tap.HardwareAddr},
			ndp.NewMTU(uint32(config.guest.MTU)),
			&ndp.PrefixInformation{
				Prefix: network.PrivateIPv6.Addr(), PrefixLength: uint8(network.PrivateIPv6.Bits()),
				OnLink: true, AutonomousAddressConfiguration: true, ValidLifetime: ndp.Infinity, PreferredLifetime: ndp.Infinity,
			},
		},
	}
	if config.routes6 {
		m.RouterLifetime = routerLifetime
	}
	servers := slices.DeleteFunc(slices.Clone(config.guest.DNS), netip.Addr.Is4)
	if len(servers) > 0 {
		m.Options = append(m.Options, &ndp.RecursiveDNSServer{Lifetime: routerLifetime, Servers: servers})
	}
	return m
}
