package mesh

import (
	"fmt"
	"net"
	"net/netip"
	"testing"
	"time"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	metalv1 "freehold.dev/freehold/api/metal"
)

// A plan contains only differences, with removals before additions.
func TestPlan(t *testing.T) {
	key := func(b byte) wgtypes.Key { return wgtypes.Key{b} }
	now := time.Unix(1_800_000_000, 0)
	at := func(s string) *net.UDPAddr { return net.UDPAddrFromAddrPort(netip.MustParseAddrPort(s)) }
	current := func(b byte, endpoint string, handshakeAge time.Duration, prefixes ...string) wgtypes.Peer {
		p := wgtypes.Peer{PublicKey: key(b), PersistentKeepaliveInterval: keepalive, LastHandshakeTime: now.Add(-handshakeAge)}
		if endpoint != "" {
			p.Endpoint = at(endpoint)
		}
		for _, s := range prefixes {
			_, n, _ := net.ParseCIDR(s)
			p.AllowedIPs = append(p.AllowedIPs, *n)
		}
		return p
	}
	want := func(b byte, endpoint string, prefixes ...string) metalv1.Peer {
		p := metalv1.Peer{Node: fmt.Sprint(b), PublicKey: key(b).String(), Endpoint: endpoint}
		for _, s := range prefixes {
			p.AllowedPrefixes = append(p.AllowedPrefixes, netip.MustParsePrefix(s))
		}
		return p
	}
	const here, there = "192.0.2.1:1", "192.0.2.2:2"
	for name, c := range map[string]struct {
		configured string
		current    []wgtypes.Peer
		want       []metalv1.Peer
		plan       string
	}{
		"the same":                    {here, []wgtypes.Peer{current(1, here, 0, "10.0.0.0/24", "fd00::/64")}, []metalv1.Peer{want(1, here, "fd00::/64", "10.0.0.0/24")}, ""},
		"new":                         {"", nil, []metalv1.Peer{want(1, here, "10.0.0.0/24")}, "[1 at 192.0.2.1:1 + 10.0.0.0/24]"},
		"gone":                        {"", []wgtypes.Peer{current(2, here, 0)}, nil, "[2 removed]"},
		"a prefix moves":              {"", []wgtypes.Peer{current(1, "", 0, "10.0.0.0/24", "10.0.1.0/24"), current(2, "", 0)}, []metalv1.Peer{want(1, "", "10.0.0.0/24"), want(2, "", "10.0.1.0/24")}, "[1 = 10.0.0.0/24][2 + 10.0.1.0/24]"},
		"another key":                 {"", []wgtypes.Peer{current(1, here, 0, "10.0.0.0/24")}, []metalv1.Peer{want(2, here, "10.0.0.0/24")}, "[1 removed][2 at 192.0.2.1:1 + 10.0.0.0/24]"},
		"active peer roamed":          {here, []wgtypes.Peer{current(1, there, time.Minute)}, []metalv1.Peer{want(1, here)}, ""},
		"roamed peer timed out":       {here, []wgtypes.Peer{current(1, there, time.Hour)}, []metalv1.Peer{want(1, here)}, "[1 at 192.0.2.1:1]"},
		"configured endpoint changed": {there, []wgtypes.Peer{current(1, there, time.Minute)}, []metalv1.Peer{want(1, here)}, "[1 at 192.0.2.1:1]"},
		"roamed peer after restart":   {"", []wgtypes.Peer{current(1, there, time.Minute)}, []metalv1.Peer{want(1, here)}, ""},
		"no configured endpoint":      {"", []wgtypes.Peer{current(1, there, time.Minute)}, []metalv1.Peer{want(1, "")}, ""},
	} {
		m := &Mesh{key: key(9), configured: map[wgtypes.Key]string{}}
		if c.configured != "" {
			m.configured[key(1)] = c.configured
		}
		m.Port = 51820
		var got string
		for _, step := range m.plan(&wgtypes.Device{PrivateKey: m.key, ListenPort: m.Port, Peers: c.current}, c.want, now) {
			for _, p := range step.Peers {
				s := fmt.Sprint(p.PublicKey[0])
				if p.Remove {
					s += " removed"
				}
				if p.Endpoint != nil {
					s += " at " + p.Endpoint.String()
				}
				sign := " + "
				if p.ReplaceAllowedIPs {
					sign = " = "
				}
				for _, a := range p.AllowedIPs {
					s += sign + a.String()
				}
				got += "[" + s + "]"
			}
		}
		if got != c.plan {
			t.Errorf("%s: plan is %q, want %q", name, got, c.plan)
		}
	}
	m := &Mesh{key: key(9), configured: map[wgtypes.Key]string{}}
	if plan := m.plan(&wgtypes.Device{}, nil, now); len(plan) != 1 || *plan[0].PrivateKey != m.key {
		t.Errorf("a new interface: %+v", plan)
	}
}
