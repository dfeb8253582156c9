package linux

import (
	"cmp"
	"encoding/hex"
	"net/netip"
	"slices"
	"strings"

	"github.com/miekg/dns"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

const (
	zoneOrigin = metalv1.VMDomain + "."
	// zoneTTL is short, because a VM that is created again gets another address.
	zoneTTL = 5 // seconds
)

func meshAddress(spec metalv1.NetworkSpec) netip.Addr { return cmp.Or(spec.MeshIPv4, spec.MeshIPv6) }

// resolvesVMs reports whether a VM can reach other VMs, and so has a use for their names.
func resolvesVMs(spec metalv1.NetworkSpec) bool {
	return spec.Egress != metalv1.EgressNone && meshAddress(spec).IsValid()
}

func hasNameServer(spec metalv1.NetworkSpec) bool {
	return spec.Egress == metalv1.EgressUplink || resolvesVMs(spec)
}

func (n *Network) zoneFor(spec metalv1.NetworkSpec) network.Zone {
	if n.ZoneOf == nil {
		return network.Zone{}
	}
	return n.ZoneOf(meshAddress(spec))
}

// answerFromZone returns the reply to a query with one question, or nil if that is not about a VM. A
// negative reply has no SOA record, so guests do not cache it (RFC 2308).
func answerFromZone(req *dns.Msg, zone network.Zone) *dns.Msg {
	q := req.Question[0]
	name := strings.ToLower(q.Name)
	header := dns.RR_Header{Name: q.Name, Rrtype: q.Qtype, Class: dns.ClassINET, Ttl: zoneTTL}
	label, inDomain := strings.CutSuffix(name, "."+zoneOrigin)
	addresses, exists := zone.Addresses[strings.TrimSuffix(label, ".")]
	owner := zone.Names[reversedAddress(name)]
	// A VM named like a top-level domain must not hide the latter's other records.
	wantsAddress := q.Qtype == dns.TypeA || q.Qtype == dns.TypeAAAA

	reply := new(dns.Msg).SetReply(req)
	switch {
	case exists && wantsAddress:
		reply.Answer = addressRecords(header, addresses)
	case owner != "" && q.Qtype == dns.TypePTR:
		reply.Answer = []dns.RR{&dns.PTR{Hdr: header, Ptr: owner + "." + zoneOrigin}}
	case inDomain && !exists:
		reply.Rcode = dns.RcodeNameError
	case !inDomain && name != zoneOrigin:
		return nil
	}
	reply.Authoritative = true
	reply.RecursionAvailable = true
	if o := req.IsEdns0(); o != nil { // systemd-resolved would otherwise stop using EDNS for all names
		reply.SetEdns0(maxDatagram, o.Do())
	}
	return reply
}

func addressRecords(header dns.RR_Header, addresses []netip.Addr) (records []dns.RR) {
	for _, a := range addresses {
		switch {
		case a.Is4() && header.Rrtype == dns.TypeA:
			records = append(records, &dns.A{Hdr: header, A: a.AsSlice()})
		case a.Is6() && header.Rrtype == dns.TypeAAAA:
			records = append(records, &dns.AAAA{Hdr: header, AAAA: a.AsSlice()})
		}
	}
	return records
}

// reversedAddress returns the address that a name for reverse lookups stands for, or the zero address.
func reversedAddress(name string) (address netip.Addr) {
	labels := strings.Split(name, ".")
	slices.Reverse(labels)
	reversed := strings.Join(labels, ".")
	if octets, ok := strings.CutPrefix(reversed, ".arpa.in-addr."); ok {
		address, _ = netip.ParseAddr(octets)
	}
	if nibbles, ok := strings.CutPrefix(reversed, ".arpa.ip6."); ok {
		if raw, err := hex.DecodeString(strings.ReplaceAll(nibbles, ".", "")); err == nil && len(raw) == 16 {
			address = netip.AddrFrom16([16]byte(raw))
		}
	}
	return address
}
