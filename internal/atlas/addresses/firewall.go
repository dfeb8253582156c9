package addresses

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"go4.org/netipx"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
)

var (
	everywhere = []netip.Prefix{netip.MustParsePrefix("0.0.0.0/0"), netip.MustParsePrefix("::/0")}
	protocols  = []string{"any", "tcp", "udp", "icmp"}
)

// NetworkSpec returns the network configuration of vm for its host.
//
// The firewall is always enabled, because it isolates networks from each other. If an egress prefix is
// larger than the mesh and contains it, the only part of the mesh that it allows is the VM's own
// network. A VM whose egress is not uplink keeps its public address, but the host does not configure
// it.
func NetworkSpec(vm *atlas.VM, mesh netip.Prefix) metalv1.NetworkSpec {
	n := vm.Spec.Network
	spec := metalv1.NetworkSpec{
		Egress: cmp.Or(metalv1.Egress(n.Egress), metalv1.EgressUplink), MeshIPv4: vm.Status.MeshIPv4,
		PrivateMbps: n.PrivateMbps, PublicMbps: n.PublicMbps, ReachServer: vm.Spec.StreamNode, Failover: vm.Spec.Failover,
		Firewall: firewall(n.Firewall, mesh, atlas.NetworkOf(vm.Status.MeshIPv4)), ManagementAccess: vm.Spec.ManagementAccess,
	}
	if !atlas.IsRouted(vm) {
		spec.Egress = metalv1.EgressNone
	}
	if spec.Egress == metalv1.EgressUplink {
		spec.PublicIPv4 = vm.Status.PublicIPv4
	}
	return spec
}

// firewall converts f to the host's form. A nil f is treated as rules that allow everything. own is
// the prefix of the VM's network, or the zero prefix if that is not known yet.
func firewall(f *atlasv1.Firewall, mesh, own netip.Prefix) metalv1.Firewall {
	if f == nil {
		all := []atlasv1.FirewallRule{{Protocol: "any"}}
		f = &atlasv1.Firewall{Ingress: all, Egress: all}
	}
	return metalv1.Firewall{Enabled: true, Ingress: convert(f.Ingress, netip.Prefix{}, netip.Prefix{}), Egress: convert(f.Egress, mesh, own)}
}

// convert merges the rules that have the same protocol and ports, because metald rejects duplicates.
// It passes the prefixes of each merged rule through isolate.
func convert(rules []atlasv1.FirewallRule, mesh, own netip.Prefix) []metalv1.FirewallRule {
	out := []metalv1.FirewallRule{}
	for _, rule := range rules {
		ports, _ := canonicalPorts(rule.Ports)
		i := slices.IndexFunc(out, func(r metalv1.FirewallRule) bool { return r.Protocol == rule.Protocol && r.Ports == ports })
		if i < 0 {
			i = len(out)
			out = append(out, metalv1.FirewallRule{Protocol: rule.Protocol, Ports: ports})
		}
		out[i].Prefixes = append(out[i].Prefixes, rule.Prefixes...)
		if len(rule.Prefixes) == 0 {
			out[i].Prefixes = append(out[i].Prefixes, everywhere...)
		}
	}
	for i := range out {
		out[i].Prefixes = isolate(out[i].Prefixes, mesh, own)
	}
	return out
}

// isolate cuts mesh out of each prefix that strictly contains it, and allows the VM's own network
// instead. Other prefixes are allowed in full, even if they lie within the mesh.
func isolate(prefixes []netip.Prefix, mesh, own netip.Prefix) []netip.Prefix {
	coversMesh := func(p netip.Prefix) bool { return p.Bits() < mesh.Bits() && p.Overlaps(mesh) }
	var b netipx.IPSetBuilder
	for _, p := range prefixes {
		if coversMesh(p) {
			b.AddPrefix(p)
			b.RemovePrefix(mesh)
		}
	}
	// An egress rule opens a host only if it names the host's address alone, so those are not merged.
	var allowed []netip.Prefix
	for _, p := range prefixes {
		if p.IsSingleIP() && mesh.IsValid() {
			allowed = append(allowed, p)
		} else if !coversMesh(p) {
			b.AddPrefix(p)
		}
	}
	set, _ := b.IPSet() // the prefixes have been validated
	allowed = append(allowed, set.Prefixes()...)
	slices.SortFunc(allowed, netip.Prefix.Compare)
	allowed = slices.Compact(allowed)
	// Append own instead of adding it to the set. It then adds at most one prefix wherever it lies,
	// which lets ValidateFirewall count the prefixes before the VM has a network.
	if slices.ContainsFunc(prefixes, coversMesh) && own.IsValid() && !set.ContainsPrefix(own) {
		return append(allowed, own)
	}
	return allowed
}

// canonicalPorts validates "", "N" or "N-M", and returns its shortest form.
func canonicalPorts(s string) (_ string, ok bool) {
	if s == "" {
		return "", true
	}
	from, to, ranged := strings.Cut(s, "-")
	if !ranged {
		to = from
	}
	first, errFirst := strconv.ParseUint(from, 10, 16)
	last, errLast := strconv.ParseUint(to, 10, 16)
	if errFirst != nil || errLast != nil || first == 0 || first > last {
		return s, false
	}
	if first == last {
		return strconv.FormatUint(first, 10), true
	}
	return fmt.Sprintf("%d-%d", first, last), true
}

// ValidateFirewall checks that hosts will accept the firewall of vm, whichever addresses it gets.
func ValidateFirewall(vm *atlas.VM, mesh netip.Prefix) field.ErrorList {
	f := vm.Spec.Network.Firewall
	path := field.NewPath("spec", "network", "firewall")
	if f == nil {
		return nil
	}
	written := 0
	for _, rule := range slices.Concat(f.Ingress, f.Egress) {
		written += max(len(rule.Prefixes), 1)
	}
	if written > metalv1.MaxFirewallPrefixes {
		return field.ErrorList{field.Invalid(path, written, fmt.Sprintf("must have at most %d prefixes over all rules", metalv1.MaxFirewallPrefixes))}
	}
	if errs := append(validateRules(f.Ingress, path.Child("ingress")), validateRules(f.Egress, path.Child("egress"))...); len(errs) > 0 {
		return errs
	}
	// The VM's network is not known yet. Substituting the whole mesh gives the highest possible count,
	// because no narrower rule can make that prefix redundant.
	converted := firewall(f, mesh, mesh)
	count := 0
	for _, rule := range slices.Concat(converted.Ingress, converted.Egress) {
		count += len(rule.Prefixes)
	}
	if count > metalv1.MaxFirewallPrefixes {
		return field.ErrorList{field.Invalid(path, count, fmt.Sprintf(
			"must have at most %d prefixes over all rules, where all addresses count as 2 for ingress and, because other networks are excluded, "+
				"as %d for egress; use port ranges or narrower prefixes", metalv1.MaxFirewallPrefixes, mesh.Bits()+2))}
	}
	return nil
}

func validateRules(rules []atlasv1.FirewallRule, path *field.Path) (errs field.ErrorList) {
	for i, rule := range rules {
		path, ports := path.Index(i), resource.Truncate(rule.Ports)
		switch _, ok := canonicalPorts(rule.Ports); {
		case !slices.Contains(protocols, rule.Protocol):
			errs = append(errs, field.NotSupported(path.Child("protocol"), resource.Truncate(rule.Protocol), protocols))
		case ports != "" && rule.Protocol != "tcp" && rule.Protocol != "udp":
			errs = append(errs, field.Invalid(path.Child("ports"), ports, "must be empty unless the protocol is tcp or udp"))
		case !ok:
			errs = append(errs, field.Invalid(path.Child("ports"), ports, "must be a port (N) or an ascending range (N-M) from 1 to 65535"))
		}
		for j, p := range rule.Prefixes {
			switch path := path.Child("prefixes").Index(j); {
			case !p.IsValid() || p.Addr().Is4In6():
				errs = append(errs, field.Invalid(path, field.OmitValueType{}, "must be an IPv4 or IPv6 prefix, such as 192.0.2.0/24"))
			case p != p.Masked():
				errs = append(errs, field.Invalid(path, p.String(), "has host bits set; use "+p.Masked().String()))
			}
		}
	}
	return errs
}
