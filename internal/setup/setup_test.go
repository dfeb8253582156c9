package setup

import (
	"fmt"
	"maps"
	"net/netip"
	"strings"
	"testing"

	"github.com/vishvananda/netlink"
	"go4.org/netipx"

	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/metal/membership"
)

func networkWith(own, gateway string) network {
	return network{addresses: []address{{Prefix: netip.MustParsePrefix(own), uplink: true, gateway: netip.MustParseAddr(gateway)}}}
}

func TestSuggestRange(t *testing.T) {
	for _, tt := range []struct{ own, gateway, want string }{
		{"192.168.1.10/24", "192.168.1.1", "192.168.1.200-192.168.1.249"},
		{"192.168.1.210/24", "192.168.1.1", "192.168.1.20-192.168.1.69"},
		{"10.1.2.30/16", "10.1.2.200", "10.1.2.150-10.1.2.199"},
		{"10.1.2.2/29", "10.1.2.1", "none"},
		{"10.1.2.2/32", "10.1.2.1", "none"},
		{"203.0.113.7/24", "203.0.113.1", "none"}, // the neighbors are other customers
	} {
		n := networkWith(tt.own, tt.gateway)
		if got := n.suggestRange(n.addresses[0]); got != tt.want {
			t.Errorf("the suggestion for %s is %s, want %s", tt.own, got, tt.want)
		}
	}
}

func TestCheckRange(t *testing.T) {
	n := networkWith("192.168.1.10/24", "192.168.1.1")
	vpn := address{Prefix: netip.MustParsePrefix("100.64.0.5/32")}
	n.addresses = append(n.addresses, vpn)
	for text, want := range map[string]string{
		"none":                        "<nil>",
		"192.168.1.192/26":            "<nil>",
		"192.168.1.11-192.168.1.254":  "<nil>",
		"192.168.1.200-192.168.1.255": "not within",
		"192.168.2.7":                 "not within",
		"192.168.1.0/24":              "gateway",
		"192.168.1.5-192.168.1.20":    "this machine's address",
		"yes":                         "must be an IPv4 address",
	} {
		if got := fmt.Sprint(n.checkRange(text, n.lan(vpn))); !strings.Contains(got, want) {
			t.Errorf("checkRange(%q) = %s, want %s", text, got, want)
		}
	}
}

func TestMeshAvoidsRoutes(t *testing.T) {
	for routes, want := range map[string]string{
		"192.168.1.0/24":                         "10.64.0.0/11",
		"10.88.0.0/16":                           "10.160.0.0/11",
		"10.0.0.0/8 172.17.0.0/16":               "172.24.0.0/13",
		"10.0.0.0/8 172.16.0.0/12 100.64.0.0/10": "invalid Prefix",
	} {
		var n network
		for route := range strings.FieldsSeq(routes) {
			n.routes = append(n.routes, netip.MustParsePrefix(route))
		}
		if got, err := n.freeMesh(); got.String() != want || got.IsValid() != (err == nil) {
			t.Errorf("with routes to %s: got %s, %v; want %s", routes, got, err, want)
		}
	}
}

func TestWithSettings(t *testing.T) {
	for before, want := range map[string]string{
		"":                                 "listen: \":1\"\n",
		"# listen: x\nnats-listen: y":      "# listen: x\nnats-listen: y\nlisten: \":1\"\n",
		"# note\nlisten: :8080\ndata: d\n": "# note\nlisten: \":1\"\ndata: d\n",
		"{data: d}\n":                      "",
		"listen:\n  ':8080'\n":             "",
		"'listen': x\n":                    "",
	} {
		got, err := withSettings(before, map[string]any{"listen": ":1"})
		if got != want || (err == nil) != (want != "") {
			t.Errorf("withSettings(%q) = %q, %v; want %q", before, got, err, want)
		}
	}
}

func TestParseEnv(t *testing.T) {
	got := parseEnv("#FREEHOLD_DATA=x\nOTHER=1\n FREEHOLD_LISTEN=:1 \nFREEHOLD_ADMIN_PASSWORD='a \"b'\nFREEHOLD_TOFU=\"t\"\n")
	want := map[string]string{"listen": ":1", "admin-password": `a "b`, "tofu": "t"}
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestVPNIsNotTheUplink(t *testing.T) {
	const lan, vpn = 2, 3
	route := func(destination string, link, metric int) netlink.Route {
		return netlink.Route{Dst: netipx.PrefixIPNet(netip.MustParsePrefix(destination)), LinkIndex: link, Priority: metric}
	}
	specific, uplink := splitRoutes([]netlink.Route{
		route("0.0.0.0/1", vpn, 0), route("128.0.0.0/1", vpn, 0), route("10.8.0.0/24", vpn, 0), route("0.0.0.0/0", lan, 100),
	})
	if uplink.LinkIndex != lan || fmt.Sprint(specific) != "[10.8.0.0/24]" {
		t.Errorf("got the uplink %d and the routes %v", uplink.LinkIndex, specific)
	}
}

func TestServerStaysWhileItsUplinkIsDown(t *testing.T) {
	in := &installer{Env: cmdutil.NewEnv(cmdutil.Options{In: strings.NewReader("")})}
	bridge := address{Prefix: netip.MustParsePrefix("172.17.0.1/16")}
	p := &plan{network: network{addresses: []address{bridge}}, membership: &membership.Membership{}}
	if err := in.chooseAddress(t.Context(), p, netip.Addr{}); err == nil || !strings.Contains(err.Error(), "--address") {
		t.Errorf("chose %s, with the error %v", p.address, err)
	}
}
