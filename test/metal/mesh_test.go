//go:build integration

package metal

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/wait"
)

// meshKey is the host's own key, which it tells in a sync without peers.
func (h *host) meshKey() string {
	h.t.Helper()
	a := h.call(http.StatusOK, http.MethodPost, "/v1/sync", map[string]any{"wireguard_peers": []any{}, "images": []any{}, "trusted_keys": []any{}})
	return a.word("host", "versions", "mesh_public_key")
}

// know makes the other host a peer, with its VM's addresses behind it.
func (h *host) know(other *host, key string, prefixes ...string) {
	h.t.Helper()
	h.call(http.StatusOK, http.MethodPost, "/v1/sync", map[string]any{
		"wireguard_peers": []any{map[string]any{
			"node": other.address.String(), "public_key": key, "endpoint": other.address.String() + ":51820", "allowed_prefixes": prefixes,
		}},
		"images": []any{}, "trusted_keys": []any{},
	})
}

// allow is a firewall rule.
func allow(protocol, ports string, prefixes ...string) map[string]any {
	return map[string]any{"protocol": protocol, "ports": ports, "prefixes": prefixes}
}

// meshed is a VM's network with mesh addresses, for tests that look from inside through its public address.
func meshed(public, mesh4, mesh6, egress string, ingress, egressRules []any) map[string]any {
	return map[string]any{
		"egress": egress, "public_ipv4": public, "mesh_ipv4": mesh4, "mesh_ipv6": mesh6, "private_mbps": 0, "public_mbps": 0,
		"firewall": map[string]any{"enabled": true, "ingress": ingress, "egress": egressRules},
	}
}

// reaches tells whether the guest at the public address gets an answer from the other end.
func (r *region) reaches(public, protocol, address string) (bool, string) {
	text, err := r.guestPage(public, "/dial?timeout=4s&send=hello&proto="+protocol+"&addr="+url.QueryEscape(address))
	return err == nil, fmt.Sprint(text, " ", err)
}

// now waits until the guest does or does not reach the other end.
func (r *region) now(want bool, public, protocol, address string) {
	r.t.Helper()
	wait.NoError(r.t, fmt.Sprintf("%s reaches %s %s: %t", public, protocol, address, want), func() error {
		if got, why := r.reaches(public, protocol, address); got != want {
			return fmt.Errorf("%s", why)
		}
		return nil
	})
}

func TestGuestsOfTwoHostsReachEachOtherByTheMeshAsTheirFirewallsAllow(t *testing.T) {
	t.Parallel()
	r := newRegion(t)
	a, b := r.newHost(), r.newHost()
	const a4, a6, b4, b6 = "100.64.1.10", "fd00:f1ee::1:10", "100.64.2.20", "fd00:f1ee::2:20"
	publicA, publicB := public(1), public(2)
	keyA, keyB := a.meshKey(), b.meshKey()
	a.know(b, keyB, b4+"/32", b6+"/128")
	b.know(a, keyA, a4+"/32", a6+"/128")

	everyone := []string{"0.0.0.0/0", "::/0"}
	control := allow("tcp", "80", world4+"/32") // how the test looks into the guests
	fromMesh := []any{control, allow("tcp", "7", "100.64.0.0/16", "fd00:f1ee::/32"), allow("icmp", "", everyone...)}
	specA, specB := a.spec(publicA), b.spec(publicB)
	specA["network"] = meshed(publicA, a4, a6, "uplink", []any{control}, []any{allow("any", "", everyone...)})
	specB["network"] = meshed(publicB, b4, b6, "uplink", fromMesh, []any{allow("tcp", "80", world4+"/32")})
	a.call(http.StatusAccepted, http.MethodPut, vm("a"), specA)
	b.call(http.StatusAccepted, http.MethodPut, vm("b"), specB)
	a.settled("a")
	b.settled("b")
	r.bootID(publicA)
	r.bootID(publicB)

	// Allowed: the echo on TCP 7 and pings, by both families. Everything else is not.
	for _, to := range []string{b4, "[" + b6 + "]"} {
		r.now(true, publicA, "tcp", to+":7")
		if ok, why := r.reaches(publicA, "tcp", to+":22"); ok {
			t.Errorf("a reaches SSH of b at %s: %s", to, why)
		}
		if ok, why := r.reaches(publicA, "udp", to+":7"); ok {
			t.Errorf("a reaches UDP of b at %s: %s", to, why)
		}
	}
	r.now(true, publicA, "icmp", b4)
	r.now(true, publicA, "icmp", b6)
	// What b may begin is HTTP to one address. Its answers to a came through all the same.
	for _, to := range []string{a4 + ":7", "[" + a6 + "]:7", world4 + ":81", "[" + world6 + "]:80"} {
		if ok, why := r.reaches(publicB, "tcp", to); ok {
			t.Errorf("b reaches %s: %s", to, why)
		}
	}
	if got := r.page(publicB, "/try?url="+url.QueryEscape("http://"+world4+"/")); !strings.Contains(got, "hello") {
		t.Errorf("b gets %q of the world", got)
	}

	t.Run("the mesh outlives the host daemons", func(t *testing.T) {
		a.kill()
		b.kill()
		r.now(true, publicA, "tcp", b4+":7")
		r.now(true, publicA, "tcp", "["+b6+"]:7")
		a.start()
		b.start()
		a.settled("a")
		b.settled("b")
		r.now(true, publicA, "tcp", b4+":7")
	})
	t.Run("egress to the mesh only", func(t *testing.T) {
		a.call(http.StatusAccepted, http.MethodPut, vm("a")+"/network", meshed("", a4, a6, "mesh", []any{allow("tcp", "7", everyone...)}, []any{allow("any", "", everyone...)}))
		a.settled("a")
		// The way to look into a is by b now, whose rules are opened to the mesh.
		b.call(http.StatusAccepted, http.MethodPut, vm("b")+"/network", meshed(publicB, b4, b6, "uplink", []any{control}, []any{allow("any", "", everyone...)}))
		b.settled("b")
		r.now(true, publicB, "tcp", a4+":7")
		r.now(false, publicB, "tcp", a4+":80")
	})
	t.Run("a peer that is gone is not reached", func(t *testing.T) {
		b.meshKey() // a sync without peers
		r.now(false, publicB, "tcp", a4+":7")
	})
}
