package addresses_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/property"
)

func rule(protocol, ports string, prefixes ...string) atlasv1.FirewallRule {
	r := atlasv1.FirewallRule{Protocol: protocol, Ports: ports}
	for _, p := range prefixes {
		r.Prefixes = append(r.Prefixes, netip.MustParsePrefix(p))
	}
	return r
}

func vmWith(egress ...atlasv1.FirewallRule) *atlas.VM {
	vm := &atlas.VM{}
	vm.Status.MeshIPv4, vm.Status.PublicIPv4 = netip.MustParseAddr("10.64.16.5"), netip.MustParseAddr("192.0.2.1")
	if egress != nil {
		vm.Spec.Network.Firewall = &atlasv1.Firewall{Egress: egress}
	}
	return vm
}

func TestIsolation(t *testing.T) {
	targets := map[string]string{"own": "10.64.31.254", "other": "10.64.32.1", "lan": "10.96.0.1", "internet": "203.0.113.1", "ipv6": "2001:db8::1"}
	for want, vm := range map[string]*atlas.VM{
		"internet ipv6 lan own":  vmWith(),
		"lan own":                vmWith(rule("any", "", "10.0.0.0/8")),
		"other own":              vmWith(rule("any", "", "10.64.0.0/11")),
		"other":                  vmWith(rule("any", "", "10.64.32.1/32")),
		"internet lan other own": vmWith(rule("tcp", "22", "10.64.32.0/20"), rule("tcp", "22-22", "0.0.0.0/0")),
	} {
		firewall := addresses.NetworkSpec(vm, addresses.DefaultMesh).Firewall
		var got []string
		for name, target := range targets {
			if slices.ContainsFunc(firewall.Egress[0].Prefixes, func(p netip.Prefix) bool { return p.Contains(netip.MustParseAddr(target)) }) {
				got = append(got, name)
			}
		}
		if slices.Sort(got); !firewall.Enabled || strings.Join(got, " ") != want {
			t.Errorf("%+v reaches %v, want %s", firewall, got, want)
		}
	}
}

func TestValidateFirewall(t *testing.T) {
	for want, vm := range map[string]*atlas.VM{
		"[]":                    vmWith(rule("tcp", "80"), rule("tcp", "443"), rule("icmp", "")),
		"as 13 for egress":      vmWith(rule("tcp", "80"), rule("tcp", "443"), rule("icmp", ""), rule("udp", "")),
		"egress[0].protocol":    vmWith(rule("gre", "")),
		"unless the protocol":   vmWith(rule("any", "80")),
		"ascending range":       vmWith(rule("tcp", "90-80")),
		"use 192.0.2.0/24":      vmWith(rule("any", "", "192.0.2.1/24")),
		"egress[0].prefixes[0]": vmWith(atlasv1.FirewallRule{Protocol: "any", Prefixes: []netip.Prefix{{}}}),
	} {
		if got := fmt.Sprint(addresses.ValidateFirewall(vm, addresses.DefaultMesh)); !strings.Contains(got, want) {
			t.Errorf("errors = %s, want %q", got, want)
		}
	}
}

func TestHostsAcceptEveryValidFirewall(t *testing.T) {
	rules := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) atlasv1.FirewallRule {
		protocol, ports, _ := strings.Cut(rapid.SampledFrom([]string{"any", "icmp", "tcp", "tcp 80", "tcp 80-80", "tcp 080", "udp 1-65535"}).Draw(t, "kind"), " ")
		prefixes := rapid.SampledFrom([]string{"0.0.0.0/0", "::/0", "10.0.0.0/8", "10.64.0.0/11", "10.64.0.0/20", "10.64.16.0/20", "10.64.16.9/32", "192.0.2.0/24"})
		return rule(protocol, ports, rapid.SliceOfN(prefixes, 0, 4).Draw(t, "prefixes")...)
	}), 0, 8)
	property.Check(t, func(t *rapid.T) {
		vm := vmWith()
		vm.Spec.Network.Egress = rapid.SampledFrom([]string{"", "uplink", "mesh", "none"}).Draw(t, "mode")
		vm.Spec.Network.Firewall = &atlasv1.Firewall{Ingress: rules.Draw(t, "ingress"), Egress: rules.Draw(t, "egress")}
		if len(addresses.ValidateFirewall(vm, addresses.DefaultMesh)) > 0 {
			return
		}
		if errs := network.Validate(addresses.NetworkSpec(vm, addresses.DefaultMesh), nil); len(errs) > 0 {
			t.Fatal(errs)
		}
	})
}

func TestSingleAddressesReachTheHostUnmerged(t *testing.T) {
	named := rule("any", "", "192.0.2.10/32", "192.0.2.11/32")
	got := addresses.NetworkSpec(vmWith(rule("any", ""), named), addresses.DefaultMesh).Firewall.Egress[0].Prefixes
	got = slices.DeleteFunc(got, func(p netip.Prefix) bool { return !p.IsSingleIP() })
	if !slices.Equal(got, named.Prefixes) {
		t.Errorf("single addresses = %v, want %v", got, named.Prefixes)
	}
}
