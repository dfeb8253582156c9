package linux

import (
	"context"
	"encoding/binary"
	"fmt"
	"net/netip"

	"github.com/google/nftables"
	"golang.org/x/sys/unix"
)

// MeshLink returns the name of the WireGuard interface.
func MeshLink(prefix string) string { return names{prefix}.mesh() }

// Guard installs the host rules that restrict mesh traffic to VMs, or removes them if there are no
// VMs and no mesh. Call it after creating or deleting the mesh interface. It returns the MTU for
// that interface.
func (n *Network) Guard(context.Context) (mtu int, err error) {
	s := &n.shared
	s.mu.Lock()
	defer s.mu.Unlock()
	s.invalidate()
	if err := s.refresh(); err != nil {
		return 0, err
	}
	if s.unused() {
		err = s.deleteTableIfUnused()
	} else {
		err = s.repair()
	}
	return meshMTU(s.info.mtu), err
}

// meshMTU returns the uplink's MTU minus the WireGuard overhead, but at least the IPv6 minimum.
func meshMTU(uplink int) int { return max(uplink-meshOverhead, 1280) }

// CheckMeshPort returns an error if the host's firewall is certain to drop all UDP packets from the
// peers to port, or all of those to the peers. Call it after Guard.
func (n *Network) CheckMeshPort(ctx context.Context, port uint16, peers []netip.AddrPort) error {
	incoming, outgoing := n.shared.tunnelPackets(port, peers)
	f := readFirewall(ctx, n.host, n.names)
	if c := f.blocker(incoming); c != nil {
		return fmt.Errorf("chain %s in the host's firewall drops incoming packets for UDP port %d", c, port)
	}
	if c := f.blocker(outgoing); c != nil {
		return fmt.Errorf("chain %s in the host's firewall drops outgoing packets for UDP port %d", c, peers[0].Port())
	}
	return nil
}

// tunnelPackets describes the WireGuard packets from and to each peer. Their conntrack state is left
// unknown: both ends send keepalives, so a firewall that admits only replies lets them through.
func (s *shared) tunnelPackets(port uint16, peers []netip.AddrPort) (incoming, outgoing []packets) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, peer := range peers {
		routes, err := s.view.RouteGet(peer.Addr().AsSlice())
		if err != nil || len(routes) == 0 {
			continue
		}
		name := ifname(s.view.name(routes[0].LinkIndex))
		index := native(uint32(routes[0].LinkIndex))
		family := nftables.TableFamilyIPv6
		if peer.Addr().Unmap().Is4() {
			family = nftables.TableFamilyIPv4
		}
		incoming = append(incoming, packets{
			hook: unix.NF_INET_LOCAL_IN, family: family, in: name, inIndex: index,
			protocol: []byte{unix.IPPROTO_UDP}, port: binary.BigEndian.AppendUint16(nil, port),
		})
		outgoing = append(outgoing, packets{
			hook: unix.NF_INET_LOCAL_OUT, family: family, out: name, outIndex: index,
			protocol: []byte{unix.IPPROTO_UDP}, port: binary.BigEndian.AppendUint16(nil, peer.Port()),
		})
	}
	return incoming, outgoing
}
