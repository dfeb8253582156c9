package linux

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// A migrated VM's connections are recreated only in the VM's namespace, never in the host's. The source
// host therefore cannot use them to permit more traffic than a VM's spec could.
//
// The recreated entries translate directly to the VM's public or mesh address. The host needs no
// NAT state for them, and starts to track each one at its next packet in either direction.

// Definitions from linux/netfilter that package nl lacks.
const (
	ctaNATSrc          = 6
	ctaNATV4MinIP      = 1
	ctaNATProto        = 3
	ctaNATV6MinIP      = 4
	ctaProtoNATPortMin = 1

	ipsSeenReply     = 1 << 1
	ipsAssured       = 1 << 2
	ipsConfirmed     = 1 << 3
	tcpFlagBeLiberal = 8
)

// Connections returns the TCP and UDP connections of a VM that can continue on another host. If
// there are more than network.MaxConnections, it omits those that would expire first.
func (n *Network) Connections(slot int, spec metalv1.NetworkSpec) ([]network.Connection, error) {
	ns, err := openNamespace(n.path(slot))
	if err != nil {
		return nil, fmt.Errorf("open network namespace of slot %d: %w", slot, err)
	}
	defer ns.close()
	var flows []*netlink.ConntrackFlow
	err = ns.do(func() (err error) {
		flows, err = netlink.ConntrackTableList(netlink.ConntrackTable, unix.AF_UNSPEC)
		return err
	})
	if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
		return nil, fmt.Errorf("list connections: %w", err)
	}
	mesh, err := n.shared.currentMeshPrefixes()
	if err != nil {
		return nil, err
	}
	var all []network.Connection
	for _, f := range flows {
		if c, ok := connectionOf(f, spec, mesh); ok {
			all = append(all, c)
		}
	}
	slices.SortFunc(all, func(a, b network.Connection) int { return cmp.Compare(b.TimeoutSeconds, a.TimeoutSeconds) })
	if len(all) > network.MaxConnections {
		n.Log.Warn("migrating VM has too many connections; some may break", "slot", slot, "omitted", len(all)-network.MaxConnections)
	}
	return all[:min(len(all), network.MaxConnections)], nil
}

func (s *shared) currentMeshPrefixes() ([]netip.Prefix, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.refresh(); err != nil {
		return nil, err
	}
	return s.meshPrefixes(), nil
}

// connectionOf converts a flow of a VM's namespace. It reports false if the flow is not open, is for a
// guest service, or depends on the host's own address.
func connectionOf(f *netlink.ConntrackFlow, spec metalv1.NetworkSpec, mesh []netip.Prefix) (c network.Connection, ok bool) {
	out, in := f.Forward, f.Reverse
	if !isGuest(spec, addrOf(out.SrcIP)) {
		out, in = in, out
	}
	c = network.Connection{
		Protocol: out.Protocol, TimeoutSeconds: f.TimeOut, Guest: netip.AddrPortFrom(addrOf(out.SrcIP), out.SrcPort),
		External: netip.AddrPortFrom(addrOf(in.DstIP), in.DstPort), Remote: netip.AddrPortFrom(addrOf(in.SrcIP), in.SrcPort),
	}
	tcp, _ := f.ProtoInfo.(*netlink.ProtoInfoTCP)
	// An unanswered SYN must be tracked anew: an established entry would drop its retransmissions.
	openTCP := tcp != nil && !slices.Contains([]uint8{nl.TCP_CONNTRACK_SYN_SENT, nl.TCP_CONNTRACK_TIME_WAIT, nl.TCP_CONNTRACK_CLOSE}, tcp.State)
	open := openTCP || c.Protocol == unix.IPPROTO_UDP
	if !contains(mesh, c.Remote.Addr()) {
		c.External = netip.AddrPortFrom(spec.PublicIPv4, c.External.Port())
	}
	return c, open && movable(c, spec)
}

// movable reports whether c leaves the namespace through one of the VM's own addresses, to a
// destination that a firewall rule could allow.
func movable(c network.Connection, spec metalv1.NetworkSpec) bool {
	guest := c.Guest.Addr()
	external := c.External.Addr()
	remote := c.Remote.Addr()
	ownAddresses := isGuest(spec, guest) && hasAddress(spec, external)
	sameFamily := guest.Is4() == external.Is4() && remote.Is4() == external.Is4()
	routable := remote.IsGlobalUnicast() && remote.Zone() == ""
	forbidden := remote == gateway4 || remote == gateway6 || contains(cloudMetadataPrefixes, remote)
	return ownAddresses && sameFamily && routable && !forbidden
}

func contains(prefixes []netip.Prefix, a netip.Addr) bool {
	return slices.ContainsFunc(prefixes, func(p netip.Prefix) bool { return p.Contains(a) })
}

// isGuest reports whether the guest may use a as a source address.
func isGuest(spec metalv1.NetworkSpec, a netip.Addr) bool {
	isPrivate := a == guest4 || network.PrivateIPv6.Contains(a)
	isMesh := a != spec.PublicIPv4 && hasAddress(spec, a)
	return isPrivate || isMesh
}

func addrOf(ip net.IP) netip.Addr {
	a, _ := netip.AddrFromSlice(ip)
	return a.Unmap()
}

// hasAddress reports whether a is the spec's public address or one of its mesh addresses.
func hasAddress(spec metalv1.NetworkSpec, a netip.Addr) bool {
	return a.IsValid() && (a == spec.PublicIPv4 || a == spec.MeshIPv4 || a == spec.MeshIPv6)
}

// RestoreConnections tracks connections from another host in the namespace of a VM that is on
// standby. It continues after an error, and returns the first.
func (n *Network) RestoreConnections(slot int, spec metalv1.NetworkSpec, all []network.Connection) error {
	ns, err := openNamespace(n.path(slot))
	if err != nil {
		return fmt.Errorf("open network namespace of slot %d: %w", slot, err)
	}
	defer ns.close()
	socket, err := nl.GetNetlinkSocketAt(netns.NsHandle(ns.fd), netns.None(), unix.NETLINK_NETFILTER)
	if err != nil {
		return fmt.Errorf("open netlink: %w", err)
	}
	defer socket.Close()
	sockets := map[int]*nl.SocketHandle{unix.NETLINK_NETFILTER: {Socket: socket}}
	var first error
	for _, c := range all[:min(len(all), network.MaxConnections)] {
		err := errors.New("addresses are not allowed")
		if movable(c, spec) {
			request := createRequest(c)
			request.Sockets = sockets
			_, err = request.Execute(unix.NETLINK_NETFILTER, 0)
		}
		if err != nil && first == nil {
			first = fmt.Errorf("restore the connection of %s with %s: %w", c.External, c.Remote, err)
		}
	}
	return first
}

// createRequest returns the request that creates an established conntrack entry. It exists because
// netlink.ConntrackCreate can set neither the status nor NAT.
func createRequest(c network.Connection) *nl.NetlinkRequest {
	family := uint8(unix.AF_INET)
	srcIP := nl.CTA_IP_V4_SRC
	dstIP := nl.CTA_IP_V4_DST
	natIP := ctaNATV4MinIP
	if c.External.Addr().Is6() {
		family = unix.AF_INET6
		srcIP = nl.CTA_IP_V6_SRC
		dstIP = nl.CTA_IP_V6_DST
		natIP = ctaNATV6MinIP
	}
	nested := func(kind int, children ...*nl.RtAttr) *nl.RtAttr {
		parent := nl.NewRtAttr(kind|unix.NLA_F_NESTED, nil)
		for _, child := range children {
			parent.AddChild(child)
		}
		return parent
	}
	ip := func(kind int, a netip.AddrPort) *nl.RtAttr { return nl.NewRtAttr(kind, a.Addr().AsSlice()) }
	port := func(kind int, a netip.AddrPort) *nl.RtAttr { return nl.NewRtAttr(kind, nl.BEUint16Attr(a.Port())) }
	tuple := func(kind int, src, dst netip.AddrPort) *nl.RtAttr {
		return nested(kind, nested(nl.CTA_TUPLE_IP, ip(srcIP, src), ip(dstIP, dst)), nested(nl.CTA_TUPLE_PROTO,
			nl.NewRtAttr(nl.CTA_PROTO_NUM, []byte{c.Protocol}), port(nl.CTA_PROTO_SRC_PORT, src), port(nl.CTA_PROTO_DST_PORT, dst)))
	}
	r := nl.NewNetlinkRequest(netlink.ConntrackTable<<8|nl.IPCTNL_MSG_CT_NEW, unix.NLM_F_ACK|unix.NLM_F_CREATE)
	r.AddData(&nl.Nfgenmsg{NfgenFamily: family, Version: nl.NFNETLINK_V0})
	r.AddData(tuple(nl.CTA_TUPLE_ORIG, c.Guest, c.Remote))
	r.AddData(tuple(nl.CTA_TUPLE_REPLY, c.Remote, c.Guest))
	r.AddData(nested(ctaNATSrc, ip(natIP, c.External), nested(ctaNATProto, port(ctaProtoNATPortMin, c.External))))
	r.AddData(nl.NewRtAttr(nl.CTA_STATUS, nl.BEUint32Attr(ipsSeenReply|ipsAssured|ipsConfirmed)))
	r.AddData(nl.NewRtAttr(nl.CTA_TIMEOUT, nl.BEUint32Attr(c.TimeoutSeconds)))
	if c.Protocol == unix.IPPROTO_TCP {
		liberal := []byte{tcpFlagBeLiberal, tcpFlagBeLiberal} // flags and mask; the windows are unknown
		r.AddData(nested(nl.CTA_PROTOINFO, nested(nl.CTA_PROTOINFO_TCP,
			nl.NewRtAttr(nl.CTA_PROTOINFO_TCP_STATE, []byte{nl.TCP_CONNTRACK_ESTABLISHED}),
			nl.NewRtAttr(nl.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, liberal), nl.NewRtAttr(nl.CTA_PROTOINFO_TCP_FLAGS_REPLY, liberal))))
	}
	return r
}

// deleteStaleFlows deletes the conntrack entries that remain from when a VM last ran on this host.
// Their sequence numbers and translations would break the connections that it brings back.
func (n *Network) deleteStaleFlows(spec metalv1.NetworkSpec, own []netip.Addr) error {
	return n.host.deleteMatchingFlows(func(f *netlink.ConntrackFlow) bool {
		// The host sees its own connections wherever the VM runs, and the VM could not open them again.
		openedByHost := slices.Contains(own, addrOf(f.Forward.SrcIP))
		return !openedByHost && staleFlows(spec).MatchConntrackFlow(f)
	})
}

// deleteFormerFlows deletes the conntrack entries of the addresses that are still routed to a VM's link,
// but no longer its own. The VM could otherwise keep sending from them. The caller holds s.mu, and
// removes the routes afterward, so that an interrupted change is repeated.
func (s *shared) deleteFormerFlows(link int, want network.Attachment) error {
	if want.Standby {
		return nil
	}
	for e := range s.view.state {
		routedToVM := e.kind == route && e.link == link && e.via.IsValid() && !e.foreign
		if !routedToVM || hasAddress(want.Spec, e.addr) {
			continue
		}
		err := s.network.host.deleteMatchingFlows(func(f *netlink.ConntrackFlow) bool {
			return addrOf(f.Forward.DstIP) == e.addr || addrOf(f.Reverse.DstIP) == e.addr
		})
		if err != nil {
			return fmt.Errorf("delete the connections of %s: %w", e.addr, err)
		}
	}
	return nil
}

// flowFilter selects conntrack entries.
type flowFilter func(*netlink.ConntrackFlow) bool

// MatchConntrackFlow implements netlink.CustomConntrackFilter.
func (match flowFilter) MatchConntrackFlow(f *netlink.ConntrackFlow) bool { return match(f) }

// deleteMatchingFlows deletes the entries that match, whether or not they are assured.
func (n *namespace) deleteMatchingFlows(match flowFilter) error {
	return n.do(func() error {
		_, err4 := netlink.ConntrackDeleteFilters(netlink.ConntrackTable, unix.AF_INET, match)
		_, err6 := netlink.ConntrackDeleteFilters(netlink.ConntrackTable, unix.AF_INET6, match)
		return errors.Join(err4, err6)
	})
}

// isUnansweredSYN reports whether an entry is that of a TCP handshake that awaits the server's reply. The reply can
// arrive between the listing of the entry and its deletion, which then resets the connection.
func isUnansweredSYN(f *netlink.ConntrackFlow) bool {
	tcp, _ := f.ProtoInfo.(*netlink.ProtoInfoTCP)
	return tcp != nil && tcp.State == nl.TCP_CONNTRACK_SYN_SENT
}

// staleFlows matches the flows of a VM's addresses, except those that the host translates for
// another VM.
type staleFlows metalv1.NetworkSpec

// MatchConntrackFlow implements netlink.CustomConntrackFilter.
func (s staleFlows) MatchConntrackFlow(f *netlink.ConntrackFlow) bool {
	spec := metalv1.NetworkSpec(s)
	fromVM := hasAddress(spec, addrOf(f.Reverse.DstIP))
	toVM := hasAddress(spec, addrOf(f.Forward.DstIP))
	sourceTranslated := !f.Forward.SrcIP.Equal(f.Reverse.DstIP)
	return fromVM || (toVM && !sourceTranslated)
}
