//go:build integration

package linux

import (
	"fmt"
	"net"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
)

func TestCheck(t *testing.T) {
	before, err := net.Interfaces()
	if err != nil {
		t.Fatal(err)
	}
	found := map[string]string{}
	for _, f := range Check(t.Context(), "", "") {
		t.Logf("%s: %s: %s", f.Name, f.Verdict, f.Detail)
		found[f.Name] = f.Verdict
	}
	// The other tests in this package require these features.
	for name, worst := range map[string]string{"namespaces": OK, "tap devices": OK, "veth pairs": OK, "nftables": OK, "failover rules": OK, "interlock": OK, "rate limits": OK, "WireGuard": Warn, "IPv6": Warn} {
		if v := found[name]; v != OK && v != worst {
			t.Errorf("%s: %q", name, v)
		}
	}
	if after, err := net.Interfaces(); err != nil || len(after) != len(before) {
		t.Errorf("got %d interfaces, want %d: %v", len(after), len(before), err)
	}
	for _, f := range Check(t.Context(), "", "nosuch0") {
		if f.Name == "uplink" && f.Verdict != Fail {
			t.Error("missing uplink was not reported")
		}
	}
}

// A reported chain really blocks VMs, and its remedy works as printed.
func TestCheckFirewall(t *testing.T) {
	const hook = "nft add table inet filter; nft add chain inet filter forward '{ type filter hook forward priority 0; policy %s; }'"
	for name, c := range map[string]struct{ setup, chain, remedy, blocked string }{
		"Docker": {
			`iptables-nft -P FORWARD DROP; iptables-nft -N DOCKER-USER; iptables-nft -A DOCKER-USER -j RETURN
			iptables-nft -A FORWARD -j DOCKER-USER; iptables-nft -A FORWARD -i docker0 -j ACCEPT
			iptables-nft -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT`,
			"ip filter FORWARD", "iptables -I DOCKER-USER", outside4,
		},
		"final reject": {"ip6tables-nft -A FORWARD -j REJECT", "ip6 filter FORWARD", "ip6tables -I FORWARD", outside6},
		"legacy":       {"iptables-legacy -P FORWARD DROP", "FORWARD of iptables-legacy", "iptables-legacy -I FORWARD", outside4},
		"legacy, accepted too late": {
			"iptables-legacy -A FORWARD -j REJECT; iptables-legacy -A FORWARD -i fh+ -j ACCEPT; iptables-legacy -A FORWARD -o fh+ -j ACCEPT",
			"FORWARD of iptables-legacy", "iptables-legacy -I FORWARD", outside4,
		},
		"legacy, in another chain": {
			`ip6tables-legacy -N last; ip6tables-legacy -A FORWARD -j last; ip6tables-legacy -A last -m comment --comment 'deny "all"' -j DROP
			ip6tables-legacy -N unused; ip6tables-legacy -A unused -i fh+ -j ACCEPT; ip6tables-legacy -A unused -o fh+ -j ACCEPT`,
			"FORWARD of ip6tables-legacy", "ip6tables-legacy -I FORWARD", outside6,
		},
		"legacy mangle table": {"iptables-legacy -t mangle -P FORWARD DROP", "FORWARD of iptables-legacy -t mangle", "iptables-legacy -t mangle -I FORWARD", outside4},
		"mangle table":        {"iptables-nft -t mangle -P FORWARD DROP", "ip mangle FORWARD", "iptables -t mangle -I FORWARD", outside4},
		"ufw": {
			`iptables-nft -P FORWARD DROP; iptables-nft -N ufw; iptables-nft -A FORWARD -j ufw
			iptables-nft -A ufw -p icmp --icmp-type 8 -j ACCEPT; iptables-nft -A ufw -m addrtype --dst-type LOCAL -j RETURN
			iptables-nft -A ufw -m limit --limit 3/min -j RETURN; iptables-nft -A ufw -p tcp -m multiport --dports 22,23 -j ACCEPT`,
			"ip filter FORWARD", "iptables -I FORWARD", outside4,
		},
		"native rules": {
			fmt.Sprintf(hook, "drop") + `; nft 'table inet filter { chain forward { ct state vmap { established : accept, invalid : drop }
				tcp flags syn tcp option maxseg size set rt mtu; iifname { "a", "b" } accept; fib saddr . iif oif missing drop; }; }'`,
			"inet filter forward", "nft 'insert", outside4,
		},
		"policy":        {fmt.Sprintf(hook, "drop"), "inet filter forward", "nft 'insert", outside4},
		"one direction": {fmt.Sprintf(hook, "drop") + `; nft 'add rule inet filter forward iifname "fh*" accept'`, "inet filter forward", "nft 'insert", outside4},
		"accepted too late": {
			fmt.Sprintf(hook, "accept") + `; nft 'table inet filter { chain forward { counter drop; iifname "fh*" accept; oifname "fh*" accept; }; }'`,
			"inet filter forward", "nft 'insert", outside6,
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := newTestHost(t)
			m.outside.serve(t, 80)
			link := m.ensure(1, metalv1.NetworkSpec{Egress: metalv1.EgressUplink})
			g := m.guest(1, link).static(link.Guest)
			check := func(want string) string {
				t.Helper()
				all := checkFirewall(t.Context(), m.host, m.net.names)
				if len(all) != 1 || all[0].Verdict != want {
					t.Fatalf("findings = %v, want one that is %s", all, want)
				}
				return all[0].Detail
			}
			check(OK)
			m.host.run(t, c.setup)
			g.mustNotReach(t, c.blocked, 80)
			detail := check(Warn)
			if !strings.Contains(detail, "chain "+c.chain+" ") || !strings.Contains(detail, "`"+c.remedy) {
				t.Fatalf("finding = %q, want chain %s and the remedy %s", detail, c.chain, c.remedy)
			}
			m.host.run(t, strings.Split(detail, "`")[1])
			check(OK)
			g.mustReach(t, c.blocked, 80, "")
		})
	}
}

func TestCheckWarnsAboutTheUplinksFilters(t *testing.T) {
	for want, setup := range map[string]string{
		"ingress qdisc": "tc qdisc add dev eth0 ingress",
		"priority 1":    "tc qdisc add dev eth0 clsact; tc filter add dev eth0 egress prio 1 protocol all u32 match u32 0 0 classid 1:1",
	} {
		t.Run(want, func(t *testing.T) {
			m := newTestHost(t)
			m.host.run(t, setup)
			if got := checkUplink(m.host, "eth0")[0]; got.Verdict != Warn || !strings.Contains(got.Detail, want) {
				t.Errorf("got %+v, want a warning about %s", got, want)
			}
		})
	}
}
