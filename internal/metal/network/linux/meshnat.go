package linux

import (
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// DHCP can assign only one address, so a guest that ignores the seed lacks its mesh address. The namespace
// then translates that address to the private one. ARP tells the two kinds of guests apart, whatever their
// firewalls and whichever host gave them a lease.

const (
	// meshNATChain exists only while the address is translated, and so preserves that fact across restarts.
	meshNATChain = "mesh_nat"

	guestReplyWait = 250 * time.Millisecond
	// The pauses between rounds of requests, for a guest with and without its mesh address.
	configuredPause, unconfiguredPause = 5 * time.Second, time.Second

	// A miss is a round in which the guest answers only for its private address.
	missesToTranslate = 4
	// Linux with arp_ignore=2 answers for a /32 only if the sender is 0.0.0.0. Such probes must be rare,
	// because a guest that is just adding the address takes one for a conflict (RFC 5227).
	missesToProbe, missesBetweenProbes = 2, 60
)

// buildMeshNAT passes connections to the mesh address on to the private one, including the guest's own.
func (g guestRules) buildMeshNAT(r *ruleset, postrouting *nftables.Chain) {
	c := r.hook(meshNATChain, nftables.ChainTypeNAT, nftables.ChainHookPrerouting, nftables.ChainPriorityNATDest, nftables.ChainPolicyAccept)
	r.rule(c, toHost(g.Spec.MeshIPv4), dnat(guest4))
	r.rule(postrouting, oif(tapName), fromHost(guest4), snat(g.Spec.MeshIPv4))
}

// The most UDP flows whose replies buildUDPReplies corrects, and for how long after the last request.
const maxUDPFlows, udpFlowTTL = 16384, 2 * time.Minute

// buildUDPReplies makes the replies to datagrams for the mesh address come from that address. A server that
// listens on all addresses replies from the private one, which NAT would take for a new flow and give another port.
func (g guestRules) buildUDPReplies(r *ruleset) {
	const sourcePort, destinationPort, ipChecksum, ipSource = 0, 2, 10, 12 // offsets in the headers
	flows := r.set(&nftables.Set{
		Name: "mesh_udp", KeyType: nftables.MustConcatSetType(nftables.TypeIPAddr, nftables.TypeInetService, nftables.TypeInetService),
		Dynamic: true, HasTimeout: true, Timeout: udpFlowTTL, Size: maxUDPFlows,
	}, nil)
	loadKey := func(fromPeer bool, peerPort, guestPort uint32) []expr.Any {
		return append(l4(unix.IPPROTO_UDP), loadAddress(true, fromPeer),
			&expr.Payload{DestRegister: unix.NFT_REG32_01, Base: expr.PayloadBaseTransportHeader, Offset: peerPort, Len: 2},
			&expr.Payload{DestRegister: unix.NFT_REG32_02, Base: expr.PayloadBaseTransportHeader, Offset: guestPort, Len: 2})
	}
	requests := r.hook("udp_requests", nftables.ChainTypeFilter, nftables.ChainHookPostrouting, nftables.ChainPriorityFilter, nftables.ChainPolicyAccept)
	r.rule(requests, oif(tapName), toHost(g.Spec.MeshIPv4), loadKey(true, sourcePort, destinationPort),
		[]expr.Any{&expr.Dynset{SrcRegKey: 1, SetName: flows.Name, SetID: flows.ID, Operation: unix.NFT_DYNSET_OP_UPDATE}})
	replies := r.hook("udp_replies", nftables.ChainTypeFilter, nftables.ChainHookPrerouting, nftables.ChainPriorityRaw, nftables.ChainPolicyAccept)
	r.rule(replies, iif(tapName), fromHost(guest4), loadKey(false, destinationPort, sourcePort), []expr.Any{
		&expr.Lookup{SourceRegister: 1, SetName: flows.Name, SetID: flows.ID},
		&expr.Immediate{Register: 1, Data: g.Spec.MeshIPv4.AsSlice()},
		&expr.Payload{
			OperationType: expr.PayloadWrite, SourceRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: ipSource, Len: 4,
			CsumType: expr.CsumTypeInet, CsumOffset: ipChecksum, CsumFlags: unix.NFT_PAYLOAD_L4CSUM_PSEUDOHDR,
		},
	})
}

// hasMeshNAT reports whether the table in a VM's namespace is known to translate the mesh address.
func (n *namespace) hasMeshNAT() bool {
	conn, err := nftables.New(nftables.WithNetNSFd(n.fd))
	if err != nil {
		return false
	}
	_, err = conn.ListChain(&nftables.Table{Name: guestTableName, Family: nftables.TableFamilyINet}, meshNATChain)
	return err == nil
}

// followMeshAddress translates the mesh address while the guest lacks it, until the services are closed.
// A guest that is silent, such as during a reboot, changes nothing.
func (s *services) followMeshAddress(socket *arpSocket, table *guestTable, log *slog.Logger) error {
	misses := 0
	for s.ctx.Err() == nil {
		mesh := s.current.Load().spec.MeshIPv4
		if !mesh.IsValid() {
			pause(s.ctx, configuredPause)
			continue
		}
		hasMesh, hasPrivate := socket.askGuest(mesh, misses%missesBetweenProbes == missesToProbe)
		rest := unconfiguredPause
		var err error
		switch {
		case hasMesh:
			misses = 0
			rest = configuredPause
			err = table.setMeshNAT(mesh, false)
		case hasPrivate:
			misses++
			if misses < missesToTranslate {
				continue
			}
			err = table.setMeshNAT(mesh, true)
		}
		if err != nil {
			log.Warn("failed to change the translation of a mesh address", "vm", s.id, "error", err)
		}
		pause(s.ctx, rest)
	}
	return net.ErrClosed
}

// askGuest reports for which addresses the guest has answered since the last call. Errors, such as that
// of a link that is down, count as silence.
func (s *arpSocket) askGuest(mesh netip.Addr, probe bool) (hasMesh, hasPrivate bool) {
	sender := gateway4
	if probe {
		sender = netip.IPv4Unspecified()
	}
	// In this order, a slow guest never seems to have only its private address.
	if s.send(sender, mesh, epochTag{}) != nil || s.send(gateway4, guest4, epochTag{}) != nil {
		return false, false
	}
	_ = s.listen(guestReplyWait, func(p arpPacket) bool {
		hasMesh = hasMesh || p.sender == mesh
		hasPrivate = hasPrivate || (p.isReply && p.sender == guest4)
		return true
	})
	return hasMesh, hasPrivate
}

// setMeshNAT turns the translation on or off. Open TCP connections keep their destination.
func (t *guestTable) setMeshNAT(mesh netip.Addr, on bool) error {
	if t.meshNAT.Swap(on) == on {
		return nil
	}
	if err := t.ensure(nil); err != nil {
		t.meshNAT.Store(!on) // so that the next call tries again
		return err
	}
	// A client that keeps retrying from one port would otherwise never reach the new destination.
	err := t.ns.deleteMatchingFlows(func(f *netlink.ConntrackFlow) bool {
		translated := addrOf(f.Reverse.SrcIP) == guest4
		misdirected := addrOf(f.Forward.DstIP) == mesh && translated != on
		if f.Forward.Protocol == unix.IPPROTO_TCP {
			// A handshake with the private address may be about to complete, unlike one with a missing address.
			// If the guest ignores it, the client's port stays translated until the entry expires in two minutes.
			return misdirected && on && isUnansweredSYN(f)
		}
		return misdirected
	})
	if err != nil {
		return fmt.Errorf("delete conntrack entries: %w", err)
	}
	return nil
}
