package linux

import (
	"maps"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/binaryutil"
	"github.com/google/nftables/expr"
	"go4.org/netipx"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// ICMPv6 messages that a guest exchanges with its gateway.
const (
	icmp6EchoRequest     = 128
	icmp6RouterSolicit   = 133
	icmp6NeighborSolicit = 135
	icmp6NeighborAdvert  = 136
	icmp6ListenerV2      = 143
)

// maxGuestAddresses limits a guest's self-assigned IPv6 addresses. Each uses an entry in the
// kernel's neighbor table, which all namespaces share.
const (
	maxGuestAddresses = 16
	guestAddressTTL   = 10 * time.Minute
)

// cloudMetadataPrefixes are the metadata endpoints of cloud providers. Through NAT, a guest could
// otherwise obtain the host's credentials.
var cloudMetadataPrefixes = []netip.Prefix{
	netip.MustParsePrefix("169.254.0.0/16"),
	netip.MustParsePrefix("fd00:ec2::/32"),
	netip.MustParsePrefix("100.100.100.200/32"),
	netip.MustParsePrefix("168.63.129.16/32"),
}

// publicAddressMap names the nftables map from veth names to public addresses.
const publicAddressMap = "public_by_interface"

// hostRules holds the inputs of the host's table.
type hostRules struct {
	Prefix  string
	Uplinks []string
	// Public maps veth names to public addresses.
	Public map[string]netip.Addr
	// Limited lists the slots that have used up their share of the conntrack table.
	Limited []int
	// Bridges are those that have ports of VMs. Ports maps the interface indexes of those ports to their slots.
	Bridges []string
	Ports   map[int]int
	// Access has the connections that each slot may open to the host, except to ManagementPorts.
	Access          map[int][]metalv1.FirewallRule
	ManagementPorts []uint16
	// Management has the endpoints elsewhere that are closed to guests. The slots in Managers may connect to
	// those, and to ManagementPorts.
	Management []metalv1.ManagementEndpoints
	Managers   []int
}

// build writes the host's table. VM packets arrive with a link or mesh source address; the output
// interface determines whether they are mesh or uplink traffic.
func (h hostRules) build(r *ruleset) {
	n := names{h.Prefix}
	// vms matches packets from any VM if in is true, and packets to any VM otherwise. The mask covers
	// the interface groups of all three egress modes.
	vms := func(in bool) []expr.Any {
		key := expr.MetaKeyOIFGROUP
		if in {
			key = expr.MetaKeyIIFGROUP
		}
		return masked(key, groupMask, n.group(metalv1.EgressUplink))
	}
	mode := func(e metalv1.Egress) []expr.Any { return meta(expr.MetaKeyIIFGROUP, native(n.group(e))...) }

	var addresses, byInterface []nftables.SetElement
	for name, a := range h.Public {
		addresses = append(addresses, nftables.SetElement{Key: a.AsSlice()})
		byInterface = append(byInterface, nftables.SetElement{Key: ifname(name), Val: a.AsSlice()})
	}
	public := r.set(&nftables.Set{Name: "public", KeyType: nftables.TypeIPAddr, KeyByteOrder: binaryutil.BigEndian}, addresses)
	// Without the byte order, nft lists the names as empty and cannot load a ruleset that it saved.
	source := r.set(&nftables.Set{
		Name: publicAddressMap, IsMap: true,
		KeyType: nftables.TypeIFName, KeyByteOrder: binaryutil.NativeEndian, DataType: nftables.TypeIPAddr,
	}, byInterface)

	granted := r.chain("to_host")
	for _, slot := range slices.Sorted(maps.Keys(h.Access)) {
		for _, rule := range h.Access[slot] {
			for _, match := range matchesOf(rule, false) {
				r.rule(granted, iif(n.veth(slot)), match, setMark(0), accept())
			}
		}
	}
	admitToHost := func(c *nftables.Chain, match []expr.Any) {
		for _, port := range h.ManagementPorts {
			for _, slot := range h.Managers {
				r.rule(c, l4(unix.IPPROTO_TCP), ports(port, port), match, iif(n.veth(slot)), mode(metalv1.EgressUplink), setMark(0), accept())
			}
			r.rule(c, l4(unix.IPPROTO_TCP), ports(port, port), match, drop())
			r.rule(c, l4(unix.IPPROTO_UDP), ports(port, port), match, drop())
		}
		r.rule(c, match, jump(granted))
	}

	// This chain runs after conntrack, but before NAT and before other tables set marks.
	beforeMangle := new(*nftables.ChainPriorityMangle - 1)
	prerouting := r.hook("prerouting", nftables.ChainTypeFilter, nftables.ChainHookPrerouting, beforeMangle, nftables.ChainPolicyAccept)
	// Drop packets addressed to link addresses. Replies are translated to them only later.
	r.rule(prerouting, to(n.links4()), drop())
	r.rule(prerouting, to(n.links6()), drop())
	// Release the interlock by clearing the mark. New connections to the host are dropped in this same
	// chain; otherwise a released packet could reach the host if the table were deleted before the
	// packet got to the input chain.
	unchecked := meta(expr.MetaKeyMARK, native(n.uncheckedMark())...)
	r.rule(prerouting, unchecked, established(), setMark(0))
	admitToHost(prerouting, slices.Concat(unchecked, toType(unix.RTN_LOCAL)))
	for _, kind := range []uint32{unix.RTN_LOCAL, unix.RTN_BROADCAST, unix.RTN_ANYCAST} {
		r.rule(prerouting, unchecked, toType(kind), drop())
	}
	r.rule(prerouting, unchecked, setMark(0))

	// Local guests may open only the granted connections to the host, and remote ones none.
	input := r.hook("input", nftables.ChainTypeFilter, nftables.ChainHookInput, nftables.ChainPriorityFilter, nftables.ChainPolicyAccept)
	r.rule(input, vms(true), established(), accept())
	admitToHost(input, vms(true))
	r.rule(input, vms(true), drop())
	r.rule(input, iif(n.mesh()), established(), accept())
	r.rule(input, iif(n.mesh()), drop())

	h.buildBridgedQuota(r)
	closed := h.buildClosedEndpoints(r)

	// A packet must pass two copies of the forwarding rules, so that deleting a chain or a rule from one
	// copy lets no additional traffic through.
	for _, suffix := range []string{"", "_backup"} {
		fromVM, toVM := r.chain("from_vm"+suffix), r.chain("to_vm"+suffix)
		forward := r.hook("forward"+suffix, nftables.ChainTypeFilter, nftables.ChainHookForward, nftables.ChainPriorityFilter, nftables.ChainPolicyAccept)
		h.buildQuota(r, forward)
		r.rule(forward, vms(false), setMark(n.checkedMark()))
		r.rule(forward, oif(n.mesh()), setMark(n.checkedMark()))
		r.rule(forward, vms(true), jump(fromVM))
		r.rule(forward, vms(true), drop())
		r.rule(forward, vms(false), jump(toVM))
		r.rule(forward, vms(false), drop())
		r.rule(forward, iif(n.mesh()), drop())
		r.rule(forward, oif(n.mesh()), drop())

		r.rule(fromVM, established(), accept())
		r.rule(fromVM, invalid(), drop())
		r.rule(fromVM, jump(h.buildManagement(r, "management"+suffix, closed)))
		r.rule(fromVM, vms(false), inSet(public, false), mode(metalv1.EgressUplink), accept())
		r.rule(fromVM, vms(false), inSet(public, false), reject())
		for _, out := range [][]expr.Any{vms(false), oif(n.mesh())} {
			r.rule(fromVM, out, mode(metalv1.EgressNone), reject())
			// A VM without a mesh address could not receive replies.
			r.rule(fromVM, out, from(n.links4()), reject())
			r.rule(fromVM, out, from(n.links6()), reject())
			r.rule(fromVM, out, accept())
		}
		for _, uplink := range h.Uplinks {
			r.rule(fromVM, oif(uplink), mode(metalv1.EgressUplink), accept())
		}
		r.rule(fromVM, reject())

		r.rule(toVM, established(), accept())
		r.rule(toVM, invalid(), drop())
		r.rule(toVM, iif(n.mesh()), accept())
		for _, uplink := range h.Uplinks {
			r.rule(toVM, iif(uplink), inSet(public, false), accept())
		}
	}

	postrouting := r.hook("postrouting", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, nftables.ChainPriorityNATSource, nftables.ChainPolicyAccept)
	outside := [][]expr.Any{append(vms(false), inSet(public, false)...)}
	for _, uplink := range h.Uplinks {
		outside = append(outside, oif(uplink))
	}
	asPublic := slices.Concat(family(unix.NFPROTO_IPV4), []expr.Any{
		&expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1},
		&expr.Lookup{SourceRegister: 1, DestRegister: 1, IsDestRegSet: true, SetName: source.Name, SetID: source.ID},
		&expr.NAT{Type: expr.NATTypeSourceNAT, Family: unix.NFPROTO_IPV4, RegAddrMin: 1},
	})
	for _, out := range outside {
		r.rule(postrouting, vms(true), out, asPublic)
		r.rule(postrouting, vms(true), out, masquerade())
	}
	// The host sees a VM's public address wherever the VM runs, so that connections survive a migration.
	local := r.hook("input_nat", nftables.ChainTypeNAT, nftables.ChainHookInput, nftables.ChainPriorityNATSource, nftables.ChainPolicyAccept)
	r.rule(local, vms(true), asPublic)
}

// buildQuota drops the new connections of limited slots. The kernel discards the entry of a connection whose
// first packet is dropped.
func (h hostRules) buildQuota(r *ruleset, forward *nftables.Chain) {
	n := names{h.Prefix}
	isNew := ctState(expr.CtStateBitNEW)
	for _, slot := range h.Limited {
		r.rule(forward, isNew, iif(n.veth(slot)), drop())
		r.rule(forward, isNew, oif(n.veth(slot)), drop())
	}
}

// buildBridgedQuota charges each connection across a bridge to the first VM that sends a packet of it, and drops
// that packet if the VM is limited. The table sees such connections only if the module br_netfilter is loaded.
// It cannot tell to which port a packet goes, so an incoming connection is caught at the guest's reply.
func (h hostRules) buildBridgedQuota(r *ruleset) {
	if len(h.Bridges) == 0 {
		return
	}
	fromPort := r.chain("from_port")
	forward := r.hook("bridged", nftables.ChainTypeFilter, nftables.ChainHookForward, nftables.ChainPriorityFilter, nftables.ChainPolicyAccept)
	for _, bridge := range h.Bridges {
		r.rule(forward, unassured(), iif(bridge), oif(bridge), jump(fromPort))
	}
	for _, index := range slices.Sorted(maps.Keys(h.Ports)) {
		slot := h.Ports[index]
		sent := meta(expr.MetaKeyPRIORITY, native(portPriority(index))...)
		r.rule(fromPort, sent, ctMark(0), setCTMark(names{h.Prefix}.flowMark(slot)))
		if slices.Contains(h.Limited, slot) {
			r.rule(fromPort, sent, drop())
		}
	}
}

// guestRules holds the inputs of the table in a VM's namespace.
type guestRules struct {
	Prefix       string
	MAC          string
	Link4, Link6 netip.Addr
	Spec         metalv1.NetworkSpec
	// Mesh lists the mesh prefixes. It is set only for VMs with rate limits.
	Mesh []netip.Prefix
	// MeshNAT is set if the guest has not configured Spec.MeshIPv4.
	MeshNAT bool
	// Forwarding is set if the namespace is that of a load balancer.
	Forwarding *network.Forwarding
}

func hasRateLimit(s metalv1.NetworkSpec) bool { return s.PrivateMbps > 0 || s.PublicMbps > 0 }

func (g guestRules) build(r *ruleset) {
	if g.Forwarding != nil {
		g.buildForwarding(r)
		return
	}
	g.buildAntiSpoofing(r)
	g.buildServices(r)
	g.buildFirewall(r)
	g.buildNAT(r)
	if hasRateLimit(g.Spec) {
		g.buildClasses(r)
	}
}

// buildAntiSpoofing drops packets whose source MAC or IP address is not the guest's.
func (g guestRules) buildAntiSpoofing(r *ruleset) {
	own := r.set(&nftables.Set{Name: "self_assigned", KeyType: nftables.TypeIP6Addr, KeyByteOrder: binaryutil.BigEndian, Dynamic: true, HasTimeout: true,
		Timeout: guestAddressTTL, Size: maxGuestAddresses}, nil)
	c := r.hook("prerouting", nftables.ChainTypeFilter, nftables.ChainHookPrerouting, nftables.ChainPriorityRaw, nftables.ChainPolicyAccept)
	r.rule(c, setMark(0)) // clear the interlock's unchecked mark; buildFirewall sets the checked one
	r.rule(c, []expr.Any{&expr.Meta{Key: expr.MetaKeyIIFNAME, Register: 1}, compare(expr.CmpOpNeq, ifname(tapName)...)}, accept())
	mac, _ := net.ParseMAC(g.MAC)
	loadSourceMAC := &expr.Payload{DestRegister: 1, Base: expr.PayloadBaseLLHeader, Offset: 6, Len: 6}
	r.rule(c, []expr.Any{loadSourceMAC, compare(expr.CmpOpNeq, mac...)}, drop())
	for _, kind := range []byte{icmp6RouterSolicit, icmp6NeighborSolicit, icmp6NeighborAdvert} {
		r.rule(c, icmp6(kind), overRate(20, 40), drop())
	}
	addresses := []netip.Addr{guest4, guest6, g.Spec.MeshIPv4, g.Spec.MeshIPv6}
	for _, a := range addresses {
		if a.IsValid() {
			r.rule(c, fromHost(a), accept())
		}
	}
	// A DHCP client sends from 0.0.0.0 until it has an address.
	r.rule(c, fromHost(netip.IPv4Unspecified()), l4(unix.IPPROTO_UDP), ports(67, 67), accept())
	for _, p := range []netip.Prefix{network.PrivateIPv6, linkLocal6} {
		remember := &expr.Dynset{SrcRegKey: 1, SetName: own.Name, SetID: own.ID, Operation: unix.NFT_DYNSET_OP_UPDATE}
		r.rule(c, from(p), []expr.Any{loadAddress(false, true), remember}, accept())
	}
	for _, kind := range []byte{icmp6RouterSolicit, icmp6NeighborSolicit, icmp6ListenerV2} {
		r.rule(c, fromHost(netip.IPv6Unspecified()), icmp6(kind), accept())
	}
	r.rule(c, drop())
}

// buildServices restricts the namespace's local traffic to the guest services.
func (g guestRules) buildServices(r *ruleset) {
	in := r.hook("input", nftables.ChainTypeFilter, nftables.ChainHookInput, nftables.ChainPriorityFilter, nftables.ChainPolicyDrop)
	guest := iif(tapName)
	r.rule(in, guest, established(), accept())
	r.rule(in, guest, l4(unix.IPPROTO_UDP), ports(67, 67), overRate(50, 100), drop())
	r.rule(in, guest, l4(unix.IPPROTO_UDP), ports(67, 67), accept())
	if hasNameServer(g.Spec) {
		r.rule(in, guest, l4(unix.IPPROTO_UDP), ports(53, 53), overRate(2000, 4000), drop())
		r.rule(in, guest, l4(unix.IPPROTO_UDP), ports(53, 53), accept())
		r.rule(in, guest, l4(unix.IPPROTO_TCP), ports(53, 53), accept())
	}
	r.rule(in, guest, toHost(network.MetadataIPv4), l4(unix.IPPROTO_TCP), ports(80, 80), accept())
	r.rule(in, guest, l4(unix.IPPROTO_ICMP), accept())
	for _, kind := range []byte{icmp6EchoRequest, icmp6RouterSolicit, icmp6NeighborSolicit, icmp6NeighborAdvert} {
		r.rule(in, guest, icmp6(kind), accept())
	}
	out := r.hook("output", nftables.ChainTypeFilter, nftables.ChainHookOutput, nftables.ChainPriorityFilter, nftables.ChainPolicyDrop)
	// The input chain admits only the services' ports, so these mean that metald is down. A refusal would
	// fail a lookup or a request at once, whereas a client that gets no reply retries until metald is back.
	for _, refusal := range portRefusals() {
		r.rule(out, refusal, drop())
	}
	r.rule(out, oif(tapName), accept())
	r.rule(out, established(), accept())
}

func (g guestRules) buildFirewall(r *ruleset) {
	forward := r.hook("forward", nftables.ChainTypeFilter, nftables.ChainHookForward, nftables.ChainPriorityFilter, nftables.ChainPolicyDrop)
	ingress, egress := r.chain("ingress"), r.chain("egress")
	// Release the interlock, but only for packets that have passed the anti-spoofing chain.
	r.rule(forward, meta(expr.MetaKeyMARK, native(0)...), setMark(names{g.Prefix}.checkedMark()))
	// A container in the guest may assume a larger MTU, and its peer may never see our ICMP errors.
	r.rule(forward, clampMSS())
	r.rule(forward, established(), accept())
	r.rule(forward, invalid(), drop())
	r.rule(forward, iif(innerName), oif(tapName), jump(ingress))
	r.rule(forward, iif(tapName), oif(innerName), jump(egress))
	if g.MeshNAT {
		r.rule(forward, iif(tapName), toHost(guest4), accept())
	}
	for _, p := range cloudMetadataPrefixes {
		r.rule(egress, to(p), reject())
	}
	if !g.Spec.Firewall.Enabled {
		r.rule(ingress, accept())
		r.rule(egress, accept())
		return
	}
	for _, rule := range g.Spec.Firewall.Ingress {
		allow(r, ingress, rule, true)
	}
	for _, rule := range g.Spec.Firewall.Egress {
		allow(r, egress, rule, false)
	}
}

func allow(r *ruleset, c *nftables.Chain, rule metalv1.FirewallRule, source bool) {
	for _, match := range matchesOf(rule, source) {
		r.rule(c, match, accept())
	}
}

// matchesOf returns a match for each prefix of rule.
func matchesOf(rule metalv1.FirewallRule, source bool) (matches [][]expr.Any) {
	for _, p := range rule.Prefixes {
		match := matchPrefix(p, source)
		switch rule.Protocol {
		case "tcp":
			match = append(match, l4(unix.IPPROTO_TCP)...)
		case "udp":
			match = append(match, l4(unix.IPPROTO_UDP)...)
		case "icmp":
			if p.Addr().Is4() {
				match = append(match, l4(unix.IPPROTO_ICMP)...)
			} else {
				match = append(match, l4(unix.IPPROTO_ICMPV6)...)
			}
		}
		if rule.Ports != "" {
			// The spec was validated, but fail closed regardless.
			p, err := network.ParsePorts(rule.Ports)
			if err != nil {
				continue
			}
			match = append(match, ports(p.First, p.Last)...)
		}
		matches = append(matches, match)
	}
	return matches
}

// buildNAT translates the private addresses to the VM's mesh addresses or, without those, to its
// link addresses. The host translates them again for the uplink.
func (g guestRules) buildNAT(r *ruleset) {
	post := r.hook("postrouting", nftables.ChainTypeNAT, nftables.ChainHookPostrouting, nftables.ChainPriorityNATSource, nftables.ChainPolicyAccept)
	as4, as6 := g.Link4, g.Link6
	if g.Spec.MeshIPv4.IsValid() {
		as4 = g.Spec.MeshIPv4
	}
	if g.Spec.MeshIPv6.IsValid() {
		as6 = g.Spec.MeshIPv6
	}
	r.rule(post, oif(innerName), fromHost(guest4), snat(as4))
	r.rule(post, oif(innerName), from(network.PrivateIPv6), snat(as6))
	if g.MeshNAT {
		g.buildMeshNAT(r, post)
	} else if g.Spec.MeshIPv4.IsValid() {
		g.buildUDPReplies(r)
	}
	if a := g.Spec.PublicIPv4; a.IsValid() {
		pre := r.hook("public", nftables.ChainTypeNAT, nftables.ChainHookPrerouting, nftables.ChainPriorityNATDest, nftables.ChainPolicyAccept)
		r.rule(pre, iif(innerName), toHost(a), dnat(guest4))
	}
}

// buildClasses assigns mesh traffic to the private HTB class.
func (g guestRules) buildClasses(r *ruleset) {
	c := r.hook("classes", nftables.ChainTypeFilter, nftables.ChainHookPostrouting, nftables.ChainPriorityMangle, nftables.ChainPolicyAccept)
	private := []expr.Any{&expr.Immediate{Register: 1, Data: native(classPrivate)}, &expr.Meta{Key: expr.MetaKeyPRIORITY, Register: 1, SourceRegister: true}}
	for _, is4 := range []bool{true, false} {
		name, t := "mesh6", nftables.TypeIP6Addr
		if is4 {
			name, t = "mesh4", nftables.TypeIPAddr
		}
		mesh := r.set(&nftables.Set{Name: name, KeyType: t, KeyByteOrder: binaryutil.BigEndian, Interval: true}, intervals(g.Mesh, is4))
		r.rule(c, oif(innerName), inSet(mesh, false), private)
		r.rule(c, oif(tapName), inSet(mesh, true), private)
	}
}

// intervals converts the prefixes of one family to half-open interval set elements.
func intervals(prefixes []netip.Prefix, is4 bool) []nftables.SetElement {
	sorted := slices.SortedFunc(slices.Values(prefixes), netip.Prefix.Compare)
	var elements []nftables.SetElement
	var last netip.Prefix
	for _, p := range sorted {
		if p.Addr().Is4() != is4 || last.Contains(p.Addr()) {
			continue
		}
		last = p
		elements = append(elements, nftables.SetElement{Key: p.Masked().Addr().AsSlice()})
		if end := netipx.PrefixLastIP(p).Next(); end.IsValid() {
			elements = append(elements, nftables.SetElement{Key: end.AsSlice(), IntervalEnd: true})
		}
	}
	return elements
}
