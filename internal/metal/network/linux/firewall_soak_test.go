//go:build integration && soak

//soak:part host-faults

package linux

import (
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
		"unreadable rule":     {setup: dropExcept("ct original ip daddr 192.0.2.0/24 accept")},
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
