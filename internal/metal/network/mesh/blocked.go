package mesh

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
)

// The checks in this file look only at this host's configuration. A peer's silence proves nothing
// about this host, because the peer may be down or may not know this host yet.

// maxNamedPeers limits the peers in an error message.
const maxNamedPeers = 3

// discardErrors maps each type of route that discards packets to the error of a lookup that ends there.
var discardErrors = map[int]error{unix.RTN_BLACKHOLE: unix.EINVAL, unix.RTN_UNREACHABLE: unix.EHOSTUNREACH, unix.RTN_PROHIBIT: unix.EACCES}

// checkFirewall returns an error if the host's firewall cuts it off from all peers.
func (m *Mesh) checkFirewall(ctx context.Context, peers []metalv1.Peer) error {
	if m.CheckPort == nil || m.Port == 0 {
		return nil
	}
	var names []string
	var endpoints []netip.AddrPort
	for _, p := range peers {
		if endpoint, err := netip.ParseAddrPort(p.Endpoint); err == nil {
			names = append(names, p.Node)
			endpoints = append(endpoints, endpoint)
		}
	}
	if len(names) > maxNamedPeers {
		names = append(names[:maxNamedPeers], "and others")
	}
	if err := m.CheckPort(ctx, uint16(m.Port), endpoints); err != nil {
		return fmt.Errorf("%w, which the mesh needs to reach %s; allow that port", err, strings.Join(names, ", "))
	}
	return nil
}

// checkRoutes returns an error if another program's route discards traffic for a peer.
func checkRoutes(peers []metalv1.Peer) error {
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_ALL, &netlink.Route{}, 0)
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
		return fmt.Errorf("list routes: %w", err)
	}
	for _, r := range routes {
		discarded, ok := discardErrors[r.Type]
		if !ok {
			continue
		}
		to, _ := netip.ParsePrefix(r.Dst.String())
		covers := func(p netip.Prefix) bool { return p.Bits() <= to.Bits() && p.Contains(to.Addr()) }
		for _, p := range peers {
			if !slices.ContainsFunc(p.AllowedPrefixes, covers) {
				continue
			}
			// Our route may still take precedence.
			if _, err := netlink.RouteGet(r.Dst.IP); errors.Is(err, discarded) {
				return fmt.Errorf("another route to %s discards the traffic for %s; delete it", to, p.Node)
			}
		}
	}
	return nil
}
