//go:build integration

package metal

import (
	"fmt"
	"net/netip"
	"net/url"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

// meshKey returns the host's WireGuard public key. As a side effect, it removes all peers.
func (h *host) meshKey() string {
	h.t.Helper()
	return h.sync(metalv1.Sync{}).Host.Versions["mesh_public_key"]
}

// peerWith makes other the host's only peer.
func (h *host) peerWith(other *host, key string, prefixes ...string) {
	h.t.Helper()
	h.sync(metalv1.Sync{WireGuardPeers: []metalv1.Peer{{
		Node: other.address.String(), PublicKey: key, Endpoint: other.address.String() + ":51820", AllowedPrefixes: parsePrefixes(prefixes),
	}}})
}

func parsePrefixes(texts []string) (prefixes []netip.Prefix) {
	for _, text := range texts {
		prefixes = append(prefixes, netip.MustParsePrefix(text))
	}
	return prefixes
}

type rules = []metalv1.FirewallRule

func allow(protocol, ports string, prefixes ...string) metalv1.FirewallRule {
	return metalv1.FirewallRule{Protocol: protocol, Ports: ports, Prefixes: parsePrefixes(prefixes)}
}

// firewalled returns a network with its firewall enabled. Any address may be empty.
func firewalled(public, mesh4, mesh6 string, mode metalv1.Egress, ingress, egress rules) metalv1.NetworkSpec {
	return metalv1.NetworkSpec{
		Egress: mode, PublicIPv4: optionalAddr(public), MeshIPv4: optionalAddr(mesh4), MeshIPv6: optionalAddr(mesh6),
		Firewall: metalv1.Firewall{Enabled: true, Ingress: ingress, Egress: egress},
	}
}

// reaches reports whether the guest at public gets a reply from address.
func (r *region) reaches(public, protocol, address string) (bool, string) {
	text, err := r.guestPage(public, "/dial?timeout=4s&send=hello&proto="+protocol+"&addr="+url.QueryEscape(address))
	return err == nil, fmt.Sprint(text, " ", err)
}

// waitReachable waits until reaches returns want.
func (r *region) waitReachable(want bool, public, protocol, address string) {
	r.t.Helper()
	wait.NoError(r.t, fmt.Sprintf("%s reaches %s %s: %t", public, protocol, address, want), func() error {
		if got, why := r.reaches(public, protocol, address); got != want {
			return fmt.Errorf("%s", why)
		}
		return nil
	})
}

func TestMeshAndFirewall(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	a, b := r.newHost(), r.newHost()
	const a4, a6, b4, b6 = "100.64.1.10", "fd00:f1ee::1:10", "100.64.2.20", "fd00:f1ee::2:20"
	publicA, publicB := public(1), public(2)
	keyA, keyB := a.meshKey(), b.meshKey()
	a.peerWith(b, keyB, b4+"/32", b6+"/128")
	b.peerWith(a, keyA, a4+"/32", a6+"/128")

	everyone := []string{"0.0.0.0/0", "::/0"}
	control := allow("tcp", "80", outside4+"/32") // lets the test query the guests
	fromMesh := rules{control, allow("tcp", "7", "100.64.0.0/16", "fd00:f1ee::/32"), allow("icmp", "", everyone...)}
	specA, specB := a.spec(publicA), b.spec(publicB)
	specA.Network = firewalled(publicA, a4, a6, "uplink", rules{control}, rules{allow("any", "", everyone...)})
	specB.Network = firewalled(publicB, b4, b6, "uplink", fromMesh, rules{allow("tcp", "80", outside4+"/32")})
	a.create("a", specA)
	b.create("b", specB)
	a.waitConverged("a")
	b.waitConverged("b")
	r.bootID(publicA)
	r.bootID(publicB)

	// Only TCP port 7 and ICMP are allowed, over both IPv4 and IPv6.
	for _, to := range []string{b4, "[" + b6 + "]"} {
		r.waitReachable(true, publicA, "tcp", to+":7")
		if ok, why := r.reaches(publicA, "tcp", to+":22"); ok {
			t.Errorf("a reaches SSH of b at %s: %s", to, why)
		}
		if ok, why := r.reaches(publicA, "udp", to+":7"); ok {
			t.Errorf("a reaches UDP of b at %s: %s", to, why)
		}
	}
	r.waitReachable(true, publicA, "icmp", b4)
	r.waitReachable(true, publicA, "icmp", b6)
	// b may initiate only HTTP to one address, although its replies to a were allowed.
	for _, to := range []string{a4 + ":7", "[" + a6 + "]:7", outside4 + ":81", "[" + outside6 + "]:80"} {
		if ok, why := r.reaches(publicB, "tcp", to); ok {
			t.Errorf("b reaches %s: %s", to, why)
		}
	}
	if got := r.page(publicB, "/try?url="+url.QueryEscape("http://"+outside4+"/")); !strings.Contains(got, "hello") {
		t.Errorf("b got %q from the external server", got)
	}

	t.Run("the mesh outlives the host daemons", func(t *testing.T) {
		a.kill()
		b.kill()
		r.waitReachable(true, publicA, "tcp", b4+":7")
		r.waitReachable(true, publicA, "tcp", "["+b6+"]:7")
		a.start()
		b.start()
		a.waitConverged("a")
		b.waitConverged("b")
		r.waitReachable(true, publicA, "tcp", b4+":7")
	})
	t.Run("egress to the mesh only", func(t *testing.T) {
		a.must(a.atlas().SetNetwork(t.Context(), "a", firewalled("", a4, a6, "mesh", rules{allow("tcp", "7", everyone...)}, rules{allow("any", "", everyone...)})))
		a.waitConverged("a")
		// a has no public address now, so probe it from b.
		b.must(b.atlas().SetNetwork(t.Context(), "b", firewalled(publicB, b4, b6, "uplink", rules{control}, rules{allow("any", "", everyone...)})))
		b.waitConverged("b")
		r.waitReachable(true, publicB, "tcp", a4+":7")
		r.waitReachable(false, publicB, "tcp", a4+":80")
	})
	t.Run("removed peer is unreachable", func(t *testing.T) {
		b.meshKey() // a sync without peers
		r.waitReachable(false, publicB, "tcp", a4+":7")
	})
}
