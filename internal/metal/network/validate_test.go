package network_test

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

func prefixes(s ...string) []netip.Prefix {
	var all []netip.Prefix
	for _, p := range s {
		all = append(all, netip.MustParsePrefix(p))
	}
	return all
}

func TestValidate(t *testing.T) {
	many := func(n int) (all []netip.Prefix) {
		for i := range n {
			all = append(all, netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 0, byte(i), 0}), 24))
		}
		return all
	}
	tcp := func(ports string, p ...string) metalv1.FirewallRule {
		return metalv1.FirewallRule{Protocol: "tcp", Ports: ports, Prefixes: prefixes(p...)}
	}
	ingress := func(rules ...metalv1.FirewallRule) func(*metalv1.NetworkSpec) {
		return func(s *metalv1.NetworkSpec) { s.Firewall.Ingress = rules }
	}
	for name, c := range map[string]struct {
		change func(*metalv1.NetworkSpec)
		// want lists the invalid fields.
		want []string
	}{
		"egress only":    {func(*metalv1.NetworkSpec) {}, nil},
		"no egress":      {func(s *metalv1.NetworkSpec) { s.Egress = "" }, []string{"network.egress"}},
		"unknown egress": {func(s *metalv1.NetworkSpec) { s.Egress = "all" }, []string{"network.egress"}},
		"all addresses": {func(s *metalv1.NetworkSpec) {
			s.PublicIPv4, s.MeshIPv4, s.MeshIPv6 = netip.MustParseAddr("203.0.113.9"), netip.MustParseAddr("10.9.0.1"), netip.MustParseAddr("fd00:9::1")
		}, nil},
		"families": {func(s *metalv1.NetworkSpec) {
			s.PublicIPv4, s.MeshIPv4, s.MeshIPv6 = netip.MustParseAddr("2001:db8::1"), netip.MustParseAddr("::ffff:10.0.0.1"), netip.MustParseAddr("10.0.0.1")
		}, []string{"network.public_ipv4", "network.mesh_ipv4", "network.mesh_ipv6"}},
		"mapped is not IPv6": {func(s *metalv1.NetworkSpec) { s.MeshIPv6 = netip.MustParseAddr("::ffff:10.0.0.1") }, []string{"network.mesh_ipv6"}},
		"zone":               {func(s *metalv1.NetworkSpec) { s.MeshIPv6 = netip.MustParseAddr("fd00::1%eth0") }, []string{"network.mesh_ipv6"}},
		"not unicast": {func(s *metalv1.NetworkSpec) {
			s.PublicIPv4, s.MeshIPv4, s.MeshIPv6 = netip.MustParseAddr("224.0.0.1"), netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("fe80::1")
		}, []string{"network.public_ipv4", "network.mesh_ipv4", "network.mesh_ipv6"}},
		"reserved ranges": {func(s *metalv1.NetworkSpec) {
			s.PublicIPv4, s.MeshIPv4, s.MeshIPv6 = netip.MustParseAddr("240.0.0.1"), netip.MustParseAddr("198.18.0.2"), netip.MustParseAddr("fd5e:1f0e::9")
		}, []string{"network.public_ipv4", "network.mesh_ipv4", "network.mesh_ipv6"}},
		"public without uplink": {func(s *metalv1.NetworkSpec) { s.Egress, s.PublicIPv4 = "mesh", netip.MustParseAddr("203.0.113.9") }, []string{"network.public_ipv4"}},
		"one address twice": {func(s *metalv1.NetworkSpec) {
			s.PublicIPv4, s.MeshIPv4 = netip.MustParseAddr("203.0.113.9"), netip.MustParseAddr("203.0.113.9")
		}, []string{"network.mesh_ipv4"}},
		"rates":         {func(s *metalv1.NetworkSpec) { s.PrivateMbps, s.PublicMbps = -1, 1_000_001 }, []string{"network.private_mbps", "network.public_mbps"}},
		"highest rates": {func(s *metalv1.NetworkSpec) { s.PrivateMbps, s.PublicMbps = 1, 1_000_000 }, nil},
		"rules": {ingress(
			tcp("", "0.0.0.0/0", "::/0"), tcp("1", "0.0.0.0/0"), tcp("1-65535", "0.0.0.0/0"),
			metalv1.FirewallRule{Protocol: "udp", Ports: "1", Prefixes: prefixes("0.0.0.0/0")},
			metalv1.FirewallRule{Protocol: "any", Prefixes: prefixes("0.0.0.0/0")},
			metalv1.FirewallRule{Protocol: "icmp", Prefixes: prefixes("0.0.0.0/0", "2001:db8::/32")}), nil},
		"protocol missing": {ingress(metalv1.FirewallRule{Prefixes: prefixes("::/0")}), []string{"network.firewall.ingress[0].protocol"}},
		"protocol unknown": {ingress(metalv1.FirewallRule{Protocol: "TCP", Prefixes: prefixes("::/0")}), []string{"network.firewall.ingress[0].protocol"}},
		"ports of icmp":    {ingress(metalv1.FirewallRule{Protocol: "icmp", Ports: "8", Prefixes: prefixes("::/0")}), []string{"network.firewall.ingress[0].ports"}},
		"ports of any":     {ingress(metalv1.FirewallRule{Protocol: "any", Ports: "8", Prefixes: prefixes("::/0")}), []string{"network.firewall.ingress[0].ports"}},
		"no prefix":        {ingress(tcp("22")), []string{"network.firewall.ingress[0].prefixes"}},
		"empty prefix":     {ingress(metalv1.FirewallRule{Protocol: "tcp", Prefixes: make([]netip.Prefix, 1)}), []string{"network.firewall.ingress[0].prefixes[0]"}},
		"host bits": {ingress(tcp("", "::/0"), tcp("22", "::/0"), tcp("80", "10.0.0.0/8", "10.0.0.1/8", "2001:db8::1/32")),
			[]string{"network.firewall.ingress[2].prefixes[1]", "network.firewall.ingress[2].prefixes[2]"}},
		"mapped prefix": {ingress(tcp("", "::ffff:10.0.0.0/104")), []string{"network.firewall.ingress[0].prefixes[0]"}},
		"prefix twice":  {ingress(tcp("", "::/0", "0.0.0.0/0", "::/0")), []string{"network.firewall.ingress[0].prefixes[2]"}},
		"rule twice":    {ingress(tcp("22", "::/0"), tcp("22-22", "10.0.0.0/8", "::/0")), []string{"network.firewall.ingress[1].prefixes[1]"}},
		"same rule in both directions": {func(s *metalv1.NetworkSpec) {
			s.Firewall.Ingress = []metalv1.FirewallRule{tcp("22", "::/0")}
			s.Firewall.Egress = s.Firewall.Ingress
		}, nil},
		"other ports, same prefix": {ingress(tcp("22", "::/0"), tcp("23", "::/0")), nil},
		"invalid egress rule":      {func(s *metalv1.NetworkSpec) { s.Firewall.Egress = []metalv1.FirewallRule{tcp("0", "::/0")} }, []string{"network.firewall.egress[0].ports"}},
		"fifty entries": {func(s *metalv1.NetworkSpec) {
			s.Firewall.Ingress = []metalv1.FirewallRule{{Protocol: "tcp", Prefixes: many(30)}}
			s.Firewall.Egress = []metalv1.FirewallRule{{Protocol: "tcp", Prefixes: many(20)}}
		}, nil},
		"fifty-one entries": {func(s *metalv1.NetworkSpec) {
			s.Firewall.Ingress = []metalv1.FirewallRule{{Protocol: "tcp", Prefixes: many(30)}}
			s.Firewall.Egress = []metalv1.FirewallRule{{Protocol: "tcp", Prefixes: many(21)}}
		}, []string{"network.firewall"}},
		"a long list of empty rules": {ingress(make([]metalv1.FirewallRule, 51)...), []string{"network.firewall"}},
	} {
		t.Run(name, func(t *testing.T) {
			s := metalv1.NetworkSpec{Egress: metalv1.EgressUplink}
			c.change(&s)
			var got []string
			for _, err := range network.Validate(s, field.NewPath("network")) {
				got = append(got, err.Field)
			}
			if fmt.Sprint(got) != fmt.Sprint(c.want) {
				t.Errorf("invalid fields = %v, want %v: %v", got, c.want, network.Validate(s, field.NewPath("network")))
			}
		})
	}
}

func TestPorts(t *testing.T) {
	for s, want := range map[string]network.PortRange{"": {}, "1": {1, 1}, "65535": {65535, 65535}, "80-80": {80, 80}, "8000-8999": {8000, 8999}} {
		if got, err := network.ParsePorts(s); err != nil || got != want {
			t.Errorf("ParsePorts(%q) = %v, %v, want %v", s, got, err, want)
		}
	}
	for _, s := range []string{"0", "65536", "-", "-1", "1-", "2-1", "1-65536", "0-5", "01", "+1", " 1", "1 - 2", "1-2-3", "http", "1,2"} {
		if got, err := network.ParsePorts(s); err == nil {
			t.Errorf("ParsePorts(%q) = %v, want an error", s, got)
		}
	}
}

func FuzzPorts(f *testing.F) {
	f.Add("8000-8999")
	f.Fuzz(func(t *testing.T, s string) {
		r, err := network.ParsePorts(s)
		if err == nil && s != "" && (r.First < 1 || r.Last < r.First) {
			t.Errorf("ParsePorts(%q) = %v", s, r)
		}
	})
}

func TestSpecJSON(t *testing.T) {
	var s metalv1.NetworkSpec
	err := json.Unmarshal([]byte(`{"egress":"mesh","public_ipv4":"","mesh_ipv4":"10.9.0.1","mesh_ipv6":null,
		"firewall":{"enabled":true,"ingress":[{"protocol":"tcp","ports":"22","prefixes":["0.0.0.0/0"]}],"egress":null}}`), &s)
	if err != nil {
		t.Fatal(err)
	}
	if errs := network.Validate(s, nil); len(errs) > 0 || s.PublicIPv4.IsValid() || s.MeshIPv6.IsValid() || s.MeshIPv4 != netip.MustParseAddr("10.9.0.1") {
		t.Errorf("%+v: %v", s, errs)
	}
	out, _ := json.Marshal(s)
	if !strings.Contains(string(out), `"public_ipv4":"","mesh_ipv4":"10.9.0.1","mesh_ipv6":""`) {
		t.Errorf("written as %s", out)
	}
}

func TestValidatePeers(t *testing.T) {
	key := func(b byte) string {
		return base64.StdEncoding.EncodeToString([]byte(strings.Repeat(string(rune(b)), 32)))
	}
	good := func() []metalv1.Peer {
		return []metalv1.Peer{
			{Node: "a", PublicKey: key('a'), Endpoint: "192.0.2.1:51820", AllowedPrefixes: prefixes("10.9.1.0/24", "fd00:9:1::/64")},
			{Node: "b", PublicKey: key('b'), Endpoint: "[2001:db8::1]:51820", AllowedPrefixes: prefixes("10.9.2.0/24", "10.9.0.7/32")},
			{Node: "c", PublicKey: key('c')},
		}
	}
	path := field.NewPath("wireguard_peers")
	for _, peers := range [][]metalv1.Peer{nil, {}, good()} {
		if err := network.ValidatePeers(peers, path); err != nil {
			t.Errorf("good peers: %v", err)
		}
	}
	for name, c := range map[string]struct {
		change func([]metalv1.Peer)
		want   string
	}{
		"node twice":            {func(p []metalv1.Peer) { p[2].Node = "a" }, "wireguard_peers[2].node"},
		"no node":               {func(p []metalv1.Peer) { p[2].Node = "" }, "wireguard_peers[2].node"},
		"key twice":             {func(p []metalv1.Peer) { p[2].PublicKey = p[1].PublicKey }, "wireguard_peers[2].public_key"},
		"short key":             {func(p []metalv1.Peer) { p[0].PublicKey = "YWJj" }, "wireguard_peers[0].public_key"},
		"key of zeros":          {func(p []metalv1.Peer) { p[0].PublicKey = key(0) }, "wireguard_peers[0].public_key"},
		"another base64":        {func(p []metalv1.Peer) { p[0].PublicKey = key('a')[:42] + "F=" }, "wireguard_peers[0].public_key"},
		"name as endpoint":      {func(p []metalv1.Peer) { p[0].Endpoint = "host.example:51820" }, "wireguard_peers[0].endpoint"},
		"endpoint without port": {func(p []metalv1.Peer) { p[0].Endpoint = "192.0.2.1" }, "wireguard_peers[0].endpoint"},
		"unspecified endpoint":  {func(p []metalv1.Peer) { p[0].Endpoint = "0.0.0.0:51820" }, "wireguard_peers[0].endpoint"},
		"prefix within another": {func(p []metalv1.Peer) { p[1].AllowedPrefixes = prefixes("10.0.0.0/8") }, "wireguard_peers[0].allowed_prefixes[0]"},
		"prefix twice":          {func(p []metalv1.Peer) { p[2].AllowedPrefixes = prefixes("10.9.1.0/24") }, "wireguard_peers[2].allowed_prefixes[0]"},
		"within, not adjacent": {func(p []metalv1.Peer) {
			p[2].AllowedPrefixes = prefixes("10.9.1.0/28", "10.9.1.200/32")
		}, "wireguard_peers[2].allowed_prefixes[1]"},
		"everything": {func(p []metalv1.Peer) { p[2].AllowedPrefixes = prefixes("::/0") }, "wireguard_peers[2].allowed_prefixes[0]"},
		"host bits":  {func(p []metalv1.Peer) { p[2].AllowedPrefixes = prefixes("10.9.3.1/24") }, "wireguard_peers[2].allowed_prefixes[0]"},
	} {
		t.Run(name, func(t *testing.T) {
			peers := good()
			c.change(peers)
			err := network.ValidatePeers(peers, path)
			if !errors.Is(err, network.ErrInvalidPeers) || !strings.Contains(err.Error(), c.want+":") {
				t.Errorf("got %v, want %s", err, c.want)
			}
		})
	}
}
