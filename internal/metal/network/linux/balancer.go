package linux

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/mdlayher/socket"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/network"
)

// To the host, a load balancer looks like a VM: it has a slot, a namespace and a mesh address, and a public
// address while it is active. Its namespace has no guest, and sends translated packets back through the veth.

// ipsDstNAT is the status bit of a connection whose destination is translated.
const ipsDstNAT = 1 << 5

// ensureBalancer is the part of ensure for an attachment with Forwarding.
func (n *Network) ensureBalancer(a *attachment, want network.Attachment, mtu int) error {
	inside, err := a.ns.view()
	if err != nil {
		return err
	}
	defer inside.Close()
	if err := a.table.ensure(&guestRules{Prefix: n.Prefix, Spec: want.Spec, Forwarding: want.Forwarding}); err != nil {
		return err
	}
	if err := n.ensureBalancerLink(a.ns, inside, want, mtu); err != nil {
		return err
	}
	changed := a.want == nil || digest(a.want.Forwarding) != digest(want.Forwarding)
	if changed {
		if err := a.ns.deleteMisdirectedFlows(want.Forwarding); err != nil {
			return fmt.Errorf("delete the connections to former backends: %w", err)
		}
	}
	return n.shared.attach(want)
}

func (n *Network) ensureBalancerLink(ns *namespace, v *view, want network.Attachment, mtu int) error {
	if err := n.ensureVeth(ns, v, want, mtu); err != nil {
		return err
	}
	link, ok := v.links[innerName]
	if !ok {
		return fmt.Errorf("link %s not found", innerName)
	}
	if err := n.shared.interlock.ensureFilters(v, link); err != nil {
		return err
	}
	err := ns.do(func() error {
		return ensureSysctls(
			sysctl{"ipv4/conf/all/send_redirects", "0"}, sysctl{"ipv4/conf/" + innerName + "/send_redirects", "0"},
			sysctl{"ipv4/conf/" + innerName + "/forwarding", "1"}, sysctl{"ipv6/conf/" + innerName + "/disable_ipv6", "1"},
		)
	})
	if err != nil {
		return err
	}
	if err := errors.Join(v.ensureUp("lo", 0), v.ensureUp(innerName, mtu)); err != nil {
		return err
	}
	up := link.Attrs().Index
	return v.ensure([]entry{
		{kind: address, link: up, addr: want.Spec.MeshIPv4, bits: 32},
		// With this address, the kernel answers pings and refuses the connections that are not forwarded.
		{kind: address, link: up, addr: want.Forwarding.Address, bits: 32},
		{kind: neighbor, link: up, addr: n.link4(0), mac: n.mac(want.Slot, false).String()},
		{kind: route, link: up, addr: netip.IPv4Unspecified(), via: n.link4(0)},
	}, func(e entry) bool { return e.link == up })
}

// buildForwarding writes the table of a load balancer.
func (g guestRules) buildForwarding(r *ruleset) {
	f := g.Forwarding
	sources := r.hook("sources", nftables.ChainTypeFilter, nftables.ChainHookPrerouting, nftables.ChainPriorityRaw, nftables.ChainPolicyAccept)
	r.rule(sources, setMark(0))
	if len(f.AllowedSources) > 0 {
		r.rule(sources, l4(unix.IPPROTO_ICMP), accept()) // any router may report a smaller MTU
		for _, p := range f.AllowedSources {
			r.rule(sources, from(p), accept())
		}
		r.rule(sources, toHost(f.Address), drop())
	}

	balance := r.hook("balance", nftables.ChainTypeNAT, nftables.ChainHookPrerouting, nftables.ChainPriorityNATDest, nftables.ChainPolicyAccept)
	for i, port := range f.Ports {
		backends := r.chain(fmt.Sprint("port_", i))
		r.rule(balance, toHost(f.Address), l4(protocolOf(port)), ports(port.Port, port.Port), jump(backends))
		for j, backend := range port.Backends {
			r.rule(backends, l4(protocolOf(port)), everyNth(len(port.Backends)-j), dnatToPort(backend, port.TargetPort))
		}
	}

	// A packet outside the TCP window is not translated, and the kernel would answer it with a reset.
	input := r.hook("input", nftables.ChainTypeFilter, nftables.ChainHookInput, nftables.ChainPriorityFilter, nftables.ChainPolicyAccept)
	r.rule(input, invalid(), drop())

	forward := r.hook("forward", nftables.ChainTypeFilter, nftables.ChainHookForward, nftables.ChainPriorityFilter, nftables.ChainPolicyDrop)
	r.rule(forward, meta(expr.MetaKeyMARK, native(0)...), ctStatus(ipsDstNAT, ipsDstNAT), setMark(names{g.Prefix}.checkedMark()), accept())

	// A backend would otherwise reply to the client directly, from another address.
	post := r.hook("postrouting", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, nftables.ChainPriorityNATSource, nftables.ChainPolicyAccept)
	r.rule(post, ctStatus(ipsDstNAT, ipsDstNAT), snat(g.Spec.MeshIPv4))
}

func protocolOf(port network.ForwardedPort) byte {
	if port.Protocol == "udp" {
		return unix.IPPROTO_UDP
	}
	return unix.IPPROTO_TCP
}

// everyNth matches the first of every n packets that reach it.
func everyNth(n int) []expr.Any {
	return []expr.Any{&expr.Numgen{Register: 1, Type: unix.NFT_NG_INCREMENTAL, Modulus: uint32(n)}, compare(expr.CmpOpEq, native(0)...)}
}

func dnatToPort(a netip.Addr, port uint16) []expr.Any {
	return []expr.Any{
		&expr.Immediate{Register: 1, Data: a.AsSlice()},
		&expr.Immediate{Register: 2, Data: binary.BigEndian.AppendUint16(nil, port)},
		&expr.NAT{Type: expr.NATTypeDestNAT, Family: unix.NFPROTO_IPV4, RegAddrMin: 1, RegProtoMin: 2, Specified: true},
	}
}

const (
	// handshakeGrace is how long a former backend has to answer a SYN. Clients repeat it after a second (RFC 6298).
	handshakeGrace        = 500 * time.Millisecond
	handshakePollInterval = 50 * time.Millisecond
)

// deleteMisdirectedFlows deletes the entries that lead to former backends. It waits up to handshakeGrace for
// those backends to answer the SYNs that they have been sent.
func (n *namespace) deleteMisdirectedFlows(f *network.Forwarding) error {
	graceEnded := time.After(handshakeGrace)
	for {
		hasHandshakes := false
		err := n.deleteMatchingFlows(func(flow *netlink.ConntrackFlow) bool {
			action := actionFor(flow, f)
			hasHandshakes = hasHandshakes || action == deleteAfterGrace
			return action == deleteNow
		})
		if err != nil || !hasHandshakes {
			return err
		}
		select {
		case <-time.After(handshakePollInterval):
		case <-graceEnded:
			return n.deleteMatchingFlows(func(flow *netlink.ConntrackFlow) bool { return actionFor(flow, f) != keepFlow })
		}
	}
}

// flowAction is what a change of backends does to a conntrack entry.
type flowAction int

const (
	keepFlow flowAction = iota
	deleteAfterGrace
	deleteNow
)

// actionFor decides whether a client's next packet should choose a backend anew. A UDP client that keeps
// sending would otherwise stay with a dead one forever. Open TCP connections may finish while their backend responds.
func actionFor(flow *netlink.ConntrackFlow, f *network.Forwarding) flowAction {
	if addrOf(flow.Forward.DstIP) != f.Address {
		return keepFlow
	}
	i := slices.IndexFunc(f.Ports, func(p network.ForwardedPort) bool {
		return protocolOf(p) == flow.Forward.Protocol && p.Port == flow.Forward.DstPort
	})
	if i < 0 {
		return deleteNow
	}
	port := f.Ports[i]
	backend := addrOf(flow.Reverse.SrcIP)
	switch {
	case slices.Contains(port.Backends, backend) && flow.Reverse.SrcPort == port.TargetPort:
		return keepFlow
	case flow.Forward.Protocol != unix.IPPROTO_TCP || slices.Contains(port.Unreachable, backend):
		return deleteNow
	case isUnansweredSYN(flow):
		return deleteAfterGrace
	default:
		return keepFlow
	}
}

// BalancerSlots returns each slot of a load balancer that has any network resources, with the addresses
// that are routed to it.
func (n *Network) BalancerSlots() (map[int][]netip.Addr, error) {
	slots, err := n.allSlots()
	if err != nil {
		return nil, err
	}
	owners, err := n.shared.addressOwners()
	if err != nil {
		return nil, err
	}
	found := map[int][]netip.Addr{}
	for _, slot := range slots {
		if isBalancerSlot(slot) {
			found[slot] = nil
		}
	}
	for a, slot := range owners {
		if isBalancerSlot(slot) {
			found[slot] = append(found[slot], a)
		}
	}
	return found, nil
}

func isBalancerSlot(slot int) bool { return slot > network.MaxVMSlot }

// Announce tells the LAN that this host answers for the public address a, if it does.
func (n *Network) Announce(a netip.Addr) error { return n.shared.announceAgain(a) }

// DialFrom opens a TCP connection from an address in the namespace of slot. Closing it sends a reset, so that
// frequent connections do not fill conntrack tables.
// Unlike Dial, it occupies no thread while it waits.
func (n *Network) DialFrom(ctx context.Context, slot int, source netip.Addr, target netip.AddrPort) (io.ReadWriteCloser, error) {
	var conn *socket.Conn
	err := n.inSlot(slot, func() error {
		fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		_ = unix.SetsockoptLinger(fd, unix.SOL_SOCKET, unix.SO_LINGER, &unix.Linger{Onoff: 1}) // an orderly close works too
		conn, err = socket.New(fd, "tcp")
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("open a socket: %w", err)
	}
	err = conn.Bind(&unix.SockaddrInet4{Addr: source.As4()})
	if err == nil {
		_, err = conn.Connect(ctx, &unix.SockaddrInet4{Addr: target.Addr().As4(), Port: int(target.Port())})
	}
	if err != nil {
		_ = conn.Close()
		return nil, fmt.Errorf("connect to %s: %w", target, err)
	}
	return conn, nil
}

// ListenUDP opens a socket in the namespace of slot.
func (n *Network) ListenUDP(slot int, local netip.AddrPort) (conn net.PacketConn, err error) {
	err = n.inSlot(slot, func() (err error) {
		conn, err = net.ListenUDP("udp4", net.UDPAddrFromAddrPort(local))
		return err
	})
	return conn, err
}

func (n *Network) inSlot(slot int, f func() error) error {
	ns, err := openNamespace(n.path(slot))
	if err != nil {
		return fmt.Errorf("open network namespace of slot %d: %w", slot, err)
	}
	defer ns.close()
	return ns.do(f)
}
