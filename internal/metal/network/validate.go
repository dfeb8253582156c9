package network

import (
	"encoding/base64"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
)

// Validate returns all errors in s, with field paths relative to path.
func Validate(s metalv1.NetworkSpec, path *field.Path) field.ErrorList {
	var errs field.ErrorList
	modes := []metalv1.Egress{metalv1.EgressUplink, metalv1.EgressMesh, metalv1.EgressNone}
	if s.Egress == "" {
		errs = append(errs, field.Required(path.Child("egress"), "one of uplink, mesh, none"))
	} else if !slices.Contains(modes, s.Egress) {
		errs = append(errs, field.NotSupported(path.Child("egress"), truncate(string(s.Egress)), modes))
	}
	errs = append(errs, validateAddress(s.PublicIPv4, true, path.Child("public_ipv4"))...)
	if s.PublicIPv4.IsValid() && s.Egress != metalv1.EgressUplink {
		errs = append(errs, field.Invalid(path.Child("public_ipv4"), s.PublicIPv4.String(), `requires egress "uplink"`))
	}
	errs = append(errs, validateAddress(s.MeshIPv4, true, path.Child("mesh_ipv4"))...)
	errs = append(errs, validateAddress(s.MeshIPv6, false, path.Child("mesh_ipv6"))...)
	if s.MeshIPv4.IsValid() && s.MeshIPv4 == s.PublicIPv4 {
		errs = append(errs, field.Duplicate(path.Child("mesh_ipv4"), s.MeshIPv4.String()))
	}
	errs = append(errs, validateRate(s.PrivateMbps, path.Child("private_mbps"))...)
	errs = append(errs, validateRate(s.PublicMbps, path.Child("public_mbps"))...)
	return append(errs, validateFirewall(s.Firewall, path.Child("firewall"))...)
}

// validateAddress validates an optional address.
func validateAddress(a netip.Addr, ipv4 bool, path *field.Path) field.ErrorList {
	family := "an IPv6"
	if ipv4 {
		family = "an IPv4"
	}
	switch {
	case !a.IsValid():
		return nil
	case a.Is4() != ipv4 || a.Is4In6():
		return field.ErrorList{field.Invalid(path, a.String(), "must be "+family+" address")}
	case a.Zone() != "":
		return field.ErrorList{field.Invalid(path, truncate(a.String()), "must not have a zone")}
	case !a.IsGlobalUnicast() || reserved(a):
		return field.ErrorList{field.Invalid(path, a.String(), "must be a unicast address outside the reserved ranges")}
	}
	return nil
}

func reserved(a netip.Addr) bool {
	return slices.ContainsFunc([]netip.Prefix{
		netip.MustParsePrefix("0.0.0.0/8"), LinkIPv4, LinkIPv6, PrivateIPv4, PrivateIPv6,
	}, func(p netip.Prefix) bool { return p.Contains(a) })
}

func validateRate(mbps int, path *field.Path) field.ErrorList {
	if mbps < 0 || mbps > metalv1.MaxNetworkMbps {
		return field.ErrorList{field.Invalid(path, mbps, fmt.Sprintf("must be 0 (no limit) to %d megabits per second", metalv1.MaxNetworkMbps))}
	}
	return nil
}

func validateFirewall(f metalv1.Firewall, path *field.Path) field.ErrorList {
	rules := len(f.Ingress) + len(f.Egress)
	entries := 0
	for _, r := range slices.Concat(f.Ingress, f.Egress) {
		entries += len(r.Prefixes)
	}
	// Return early so that an oversized request cannot produce a huge error list.
	if rules > metalv1.MaxFirewallPrefixes {
		return field.ErrorList{field.Invalid(path, rules, fmt.Sprintf("must have at most %d rules", metalv1.MaxFirewallPrefixes))}
	}
	if entries > metalv1.MaxFirewallPrefixes {
		return field.ErrorList{field.Invalid(path, entries, fmt.Sprintf("must have at most %d prefix entries over all rules", metalv1.MaxFirewallPrefixes))}
	}
	return append(validateRules(f.Ingress, path.Child("ingress")), validateRules(f.Egress, path.Child("egress"))...)
}

func validateRules(rules []metalv1.FirewallRule, path *field.Path) field.ErrorList {
	type allowed struct {
		protocol string
		ports    PortRange
		prefix   netip.Prefix
	}
	var errs field.ErrorList
	seen := map[allowed]string{}
	for i, r := range rules {
		path := path.Index(i)
		errsBefore := len(errs)
		errs = append(errs, validateRule(r, path)...)
		ports, _ := ParsePorts(r.Ports)
		if len(errs) > errsBefore {
			continue
		}
		for j, p := range r.Prefixes {
			path := path.Child("prefixes").Index(j)
			key := allowed{r.Protocol, ports, p}
			if first, ok := seen[key]; ok {
				err := field.Duplicate(path, p.String())
				err.Detail = "already allowed by " + first
				errs = append(errs, err)
				continue
			}
			seen[key] = path.String()
		}
	}
	return errs
}

func validateRule(r metalv1.FirewallRule, path *field.Path) field.ErrorList {
	var errs field.ErrorList
	protocols := []string{"any", "tcp", "udp", "icmp"}
	switch {
	case r.Protocol == "":
		errs = append(errs, field.Required(path.Child("protocol"), "one of any, tcp, udp, icmp"))
	case !slices.Contains(protocols, r.Protocol):
		errs = append(errs, field.NotSupported(path.Child("protocol"), truncate(r.Protocol), protocols))
	case r.Ports != "" && r.Protocol != "tcp" && r.Protocol != "udp":
		errs = append(errs, field.Invalid(path.Child("ports"), truncate(r.Ports), "must be empty unless the protocol is tcp or udp"))
	default:
		if _, err := ParsePorts(r.Ports); err != nil {
			errs = append(errs, field.Invalid(path.Child("ports"), truncate(r.Ports), err.Error()))
		}
	}
	if len(r.Prefixes) == 0 {
		errs = append(errs, field.Required(path.Child("prefixes"), "specify at least one; use 0.0.0.0/0 and ::/0 to match all addresses"))
	}
	for i, p := range r.Prefixes {
		errs = append(errs, validatePrefix(p, path.Child("prefixes").Index(i))...)
	}
	return errs
}

func validatePrefix(p netip.Prefix, path *field.Path) field.ErrorList {
	switch {
	case !p.IsValid():
		return field.ErrorList{field.Required(path, "an address range such as 192.0.2.0/24 or 2001:db8::/32")}
	case p.Addr().Is4In6():
		return field.ErrorList{field.Invalid(path, p.String(), "must not be an IPv4-mapped IPv6 prefix")}
	case p != p.Masked():
		return field.ErrorList{field.Invalid(path, p.String(), "has host bits set: use "+p.Masked().String())}
	}
	return nil
}

// PortRange is an inclusive range of ports. The zero value matches all ports.
type PortRange struct{ First, Last uint16 }

// ParsePorts parses "", "N" or "N-M".
func ParsePorts(s string) (PortRange, error) {
	if s == "" {
		return PortRange{}, nil
	}
	first, last, ranged := strings.Cut(s, "-")
	if !ranged {
		last = first
	}
	a, okA := parsePort(first)
	b, okB := parsePort(last)
	if !okA || !okB || a > b {
		return PortRange{}, fmt.Errorf("must be empty, a port such as 443, or ports such as 8000-8999, within 1-65535")
	}
	return PortRange{a, b}, nil
}

func parsePort(s string) (uint16, bool) {
	n, err := strconv.ParseUint(s, 10, 16)
	return uint16(n), err == nil && n > 0 && strconv.FormatUint(n, 10) == s
}

// ValidatePeers returns an error that wraps ErrInvalidPeers and lists every invalid field, or nil.
func ValidatePeers(peers []metalv1.Peer, path *field.Path) error {
	var errs field.ErrorList
	nodes, keys := map[string]int{}, map[string]int{}
	type owned struct {
		prefix netip.Prefix
		path   *field.Path
	}
	var all []owned
	for i, p := range peers {
		path := path.Index(i)
		if p.Node == "" || len(p.Node) > 253 {
			errs = append(errs, field.Invalid(path.Child("node"), truncate(p.Node), "must be a name of 1 to 253 characters"))
		} else if first, ok := nodes[p.Node]; ok {
			errs = append(errs, duplicateOf(path.Child("node"), p.Node, first))
		}
		nodes[p.Node] = i
		if key, err := base64.StdEncoding.Strict().DecodeString(p.PublicKey); err != nil || len(key) != 32 || allZero(key) {
			errs = append(errs, field.Invalid(path.Child("public_key"), truncate(p.PublicKey), "must be a WireGuard public key: 32 bytes in base64"))
		} else if first, ok := keys[p.PublicKey]; ok {
			errs = append(errs, duplicateOf(path.Child("public_key"), p.PublicKey, first))
		}
		keys[p.PublicKey] = i
		if p.Endpoint != "" {
			if e, err := netip.ParseAddrPort(p.Endpoint); err != nil || e.Port() == 0 || e.Addr().IsUnspecified() || e.Addr().IsMulticast() {
				errs = append(errs, field.Invalid(path.Child("endpoint"), truncate(p.Endpoint),
					"must be address:port, such as 192.0.2.7:51820 or [2001:db8::7]:51820, or empty"))
			}
		}
		for j, prefix := range p.AllowedPrefixes {
			path := path.Child("allowed_prefixes").Index(j)
			if prefixErrs := validatePrefix(prefix, path); len(prefixErrs) > 0 {
				errs = append(errs, prefixErrs...)
				continue
			}
			if prefix.Bits() == 0 {
				errs = append(errs, field.Invalid(path, prefix.String(), "must not be a default route"))
				continue
			}
			all = append(all, owned{prefix, path})
		}
	}
	// After sorting by address and length, a prefix overlaps an earlier one if and only if the most
	// recent outermost prefix contains it.
	slices.SortStableFunc(all, func(a, b owned) int { return a.prefix.Compare(b.prefix) })
	var widest owned
	for _, o := range all {
		if widest.prefix.IsValid() && widest.prefix.Contains(o.prefix.Addr()) {
			errs = append(errs, field.Invalid(o.path, o.prefix.String(), fmt.Sprintf("overlaps %s of %s", widest.prefix, widest.path)))
			continue
		}
		widest = o
	}
	if len(errs) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %w", ErrInvalidPeers, errs.ToAggregate())
}

func duplicateOf(path *field.Path, value string, first int) *field.Error {
	err := field.Duplicate(path, truncate(value))
	err.Detail = fmt.Sprintf("also used by entry %d", first)
	return err
}

func allZero(b []byte) bool { return !slices.ContainsFunc(b, func(c byte) bool { return c != 0 }) }

// truncate shortens a value for use in an error message.
func truncate(s string) string {
	const maxLen = 80
	if len(s) > maxLen {
		return strings.ToValidUTF8(s[:maxLen], "") + "…"
	}
	return s
}
