//go:build integration && soak

//soak:part host-faults

package linux

import (
	"errors"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

// mustAgree checks that address:80 is unreachable and that there is a fault if blocked is true, and
// the opposite otherwise.
func (n *namespace) mustAgree(t *testing.T, address string, blocked bool, fault error) {
	t.Helper()
	if (fault != nil) != blocked {
		t.Errorf("%s: fault = %v, want one: %t", address, fault, blocked)
	}
	if blocked {
		n.mustNotReach(t, address, 80)
	} else {
		n.mustReach(t, address, 80, "")
	}
}

// runWithBackends runs test for setup, and again with iptables-legacy if setup uses iptables.
func runWithBackends(t *testing.T, name, setup string, test func(t *testing.T, setup string)) {
	t.Run(name, func(t *testing.T) { test(t, strings.ReplaceAll(setup, "iptables", "iptables-nft")) })
	if strings.Contains(setup, "iptables") {
		t.Run(name+", legacy", func(t *testing.T) { test(t, strings.ReplaceAll(setup, "iptables", "iptables-legacy -w")) })
	}
}

func TestFirewallFaultsAgreeWithTheKernel(t *testing.T) {
	const docker = `iptables -P FORWARD DROP; iptables -N DOCKER-USER; iptables -A DOCKER-USER -j RETURN; iptables -A FORWARD -j DOCKER-USER
		iptables -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; iptables -A FORWARD -i docker0 ! -o docker0 -j ACCEPT; `
	const ufw = `iptables -P FORWARD DROP; iptables -N ufw; iptables -A FORWARD -j ufw
		iptables -A ufw -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; iptables -A ufw -p icmp --icmp-type 8 -j ACCEPT; `
	dropExcept := func(rules string) string { return nftChain("forward", "drop", rules) }
	for name, c := range map[string]struct {
		setup              string
		noEgress, noPublic bool
	}{
		"Docker":              {docker, true, true},
		"Docker, allowed":     {setup: docker + "iptables -I DOCKER-USER -i fh+ -j ACCEPT; iptables -I DOCKER-USER -o fh+ -j ACCEPT"},
		"Docker, no replies":  {docker + "iptables -I DOCKER-USER -i fh+ -j ACCEPT", true, true},
		"ufw":                 {ufw, true, true},
		"ufw, only outbound":  {ufw + "iptables -A ufw -i fh+ -o eth0 -j ACCEPT", false, true},
		"ufw, by port":        {setup: ufw + "iptables -A ufw -p tcp -m multiport --dports 80,443 -j ACCEPT"},
		"ufw, by address":     {setup: ufw + "iptables -A ufw -d 192.0.2.0/24 -m conntrack --ctstate NEW -j ACCEPT"},
		"ufw, negated":        {setup: ufw + "iptables -A ufw ! -i docker0 -j ACCEPT"},
		"goto":                {setup: "iptables -N a; iptables -A FORWARD -g a; iptables -A FORWARD -j DROP"},
		"conditional return":  {setup: "iptables -N a; iptables -A FORWARD -j a; iptables -A a ! -s 9.9.9.9 -j RETURN; iptables -A a -j DROP"},
		"one port is blocked": {setup: "iptables -A FORWARD -p tcp --dport 25 -j REJECT"},
		"only IPv6":           {setup: "ip6tables-nft -P FORWARD DROP"},
		"stateful":            {dropExcept("ct state established,related accept; ip protocol icmp accept"), true, true},
		"explicit drop":       {nftChain("forward", "accept", `oifname "fh*" counter reject`), true, true},
		"one interface":       {setup: dropExcept(`iifname "VETH" accept; oifname "VETH" accept`)},
		"set":                 {setup: dropExcept(`iifname { "eth0", "VETH" } accept`)},
		"verdict map":         {setup: dropExcept("ct state vmap { established : accept, new : accept }")},
		"undecoded condition": {setup: nftChain("forward", "accept", `iifname "fh*" rt mtu < 100 drop`)},
		"conntrack address":   {setup: dropExcept("ct original ip daddr 192.0.2.0/24 accept")},
		"dormant":             {setup: dropExcept("") + "; nft 'add table inet other { flags dormant; }'"},
	} {
		runWithBackends(t, name, c.setup, func(t *testing.T, setup string) {
			m := newTestHost(t)
			spec := publicSpec(1)
			link := m.ensure(1, spec)
			g := m.guest(1, link).static(link.Guest)
			g.serve(t, 80)
			m.outside.serve(t, 80)
			m.host.run(t, strings.ReplaceAll(setup, "VETH", m.net.veth(1)))
			for range maxFailures {
				m.net.inspectFirewall(t.Context())
			}
			g.mustAgree(t, outside4, c.noEgress, m.net.HostFault())
			m.outside.mustAgree(t, spec.PublicIPv4.String(), c.noPublic, m.net.PathFault(spec))
			if err := m.net.PathFault(metalv1.NetworkSpec{Egress: metalv1.EgressUplink}); (err != nil) != c.noEgress {
				t.Errorf("a VM without a public address: fault = %v", err)
			}
		})
	}
}

func TestMeshFaultsAgreeWithTheKernel(t *testing.T) {
	const port = "UDP port 51820, which the mesh needs to reach b, down"
	for name, c := range map[string]struct{ setup, fault string }{
		"no firewall":     {"true", ""},
		"input":           {nftChain("input", "accept", "udp dport 51820 drop"), port},
		"output":          {nftChain("output", "accept", "udp dport 51000-52000 drop"), port},
		"policy":          {nftChain("input", "drop", "iif lo accept; tcp dport { 22, 9000 } accept"), port},
		"one interface":   {"iptables -A INPUT -i eth0 -p udp --dport 51820 -j DROP", port},
		"other interface": {"iptables -A INPUT -i eth1 -p udp --dport 51820 -j DROP", ""},
		"other port":      {"iptables -A INPUT -p udp --dport 51821 -j DROP", ""},
		"negated range":   {nftChain("input", "accept", "udp dport != 51000-52000 drop"), ""},
		"allowlist":       {"iptables -P INPUT DROP; iptables -A INPUT -s 198.51.100.10 -p udp --dport 51820 -j ACCEPT", ""},
		"stateful":        {nftChain("input", "drop", "ct state established accept"), ""},
		"forward":         {nftChain("forward", "accept", `iifname "fhm*" drop`), "drops mesh traffic"},
		"blackhole":       {"ip route add blackhole 10.77.0.2", "route to 10.77.0.2/32 discards the traffic for b"},
		"fallback routes": {"ip route add blackhole 10.77.0.0/16; ip route add unreachable 10.77.0.2 metric 999", ""},
	} {
		runWithBackends(t, name, c.setup, func(t *testing.T, setup string) {
			a := newTestHost(t)
			b := a.neighbor()
			ma, mb := a.mesh(), b.mesh()
			peers := []metalv1.Peer{
				{Node: "a", PublicKey: ma.PublicKey(), Endpoint: hostUplink4 + ":51820", AllowedPrefixes: prefixes("10.77.0.1/32")},
				{Node: "b", PublicKey: mb.PublicKey(), Endpoint: "198.51.100.10:51820", AllowedPrefixes: prefixes("10.77.0.2/32")},
				{Node: "down", PublicKey: "aGVsbG8gd29ybGQgaGVsbG8gd29ybGQgaGVsbG8gMDA=", Endpoint: "198.51.100.11:51820"},
			}
			la, lb := a.ensure(1, meshed(metalv1.EgressMesh, 1)), b.ensure(1, meshed(metalv1.EgressMesh, 2))
			g := a.guest(1, la).static(la.Guest)
			b.guest(1, lb).static(lb.Guest).serve(t, 80)
			a.peers(ma, peers...)
			b.peers(mb, peers...)
			g.mustReach(t, "10.77.0.2", 80, "")

			a.host.run(t, setup)
			for range maxFailures {
				a.net.inspectFirewall(t.Context())
			}
			fault := errors.Join(a.net.HostFault(), a.host.do(func() error { return ma.Ensure(t.Context(), peers) }))
			g.mustAgree(t, "10.77.0.2", c.fault != "", fault)
			if fault != nil && !strings.Contains(fault.Error(), c.fault) {
				t.Errorf("fault = %v, want %q", fault, c.fault)
			}
			b.peers(mb, peers...) // the other host is not at fault
		})
	}
}
