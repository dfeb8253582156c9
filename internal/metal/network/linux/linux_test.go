//go:build integration

package linux

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/wait"
)

func prefixes(s ...string) []netip.Prefix {
	var all []netip.Prefix
	for _, p := range s {
		all = append(all, netip.MustParsePrefix(p))
	}
	return all
}

func addr(s string) netip.Addr { return netip.MustParseAddr(s) }

func meshed(e metalv1.Egress, slot int) metalv1.NetworkSpec {
	return metalv1.NetworkSpec{Egress: e, MeshIPv4: addr(fmt.Sprintf("10.77.0.%d", slot)), MeshIPv6: addr(fmt.Sprintf("fd77::%d", slot))}
}

func TestUplinkNAT(t *testing.T) {
	m := newTestHost(t)
	for slot, spec := range map[int]metalv1.NetworkSpec{1: {Egress: metalv1.EgressUplink}, 2: meshed(metalv1.EgressUplink, 2)} {
		link := m.ensure(slot, spec)
		g := m.guest(slot, link).static(link.Guest)
		port := 80 + slot
		m.outside.serve(t, port)
		g.mustReach(t, outside4, port, hostUplink4)
		g.mustReach(t, outside6, port, hostUplink6)
	}
}

func TestEgressModes(t *testing.T) {
	m := newTestHost(t)
	m.outside.serve(t, 80)
	peer := m.ensure(9, meshed(metalv1.EgressUplink, 9))
	m.guest(9, peer).static(peer.Guest).serve(t, 80)
	for slot, e := range map[int]metalv1.Egress{1: metalv1.EgressNone, 2: metalv1.EgressMesh} {
		link := m.ensure(slot, meshed(e, slot))
		g := m.guest(slot, link).static(link.Guest)
		g.mustNotReach(t, outside4, 80)
		g.mustNotReach(t, outside6, 80)
		if e == metalv1.EgressNone {
			g.mustNotReach(t, "10.77.0.9", 80)
			g.mustNotReach(t, "fd77::9", 80)
			continue
		}
		g.mustReach(t, "10.77.0.9", 80, "10.77.0.2")
		g.mustReach(t, "fd77::9", 80, "fd77::2")
	}
}

// A guest with only private addresses is translated to its mesh address. A VM without a mesh
// address cannot reach the mesh.
func TestLocalMesh(t *testing.T) {
	m := newTestHost(t)
	a, b := m.ensure(1, meshed(metalv1.EgressUplink, 1)), m.ensure(2, meshed(metalv1.EgressMesh, 2))
	c := m.ensure(3, metalv1.NetworkSpec{Egress: metalv1.EgressUplink})
	ga, gb, gc := m.guest(1, a), m.guest(2, b).static(b.Guest), m.guest(3, c).static(c.Guest)
	plain := a.Guest
	plain.Addresses = plain.Addresses[:2]
	ga.static(plain)
	gb.serve(t, 80)
	ga.mustReach(t, "10.77.0.2", 80, "10.77.0.1")
	ga.mustReach(t, "fd77::2", 80, "fd77::1")
	gc.mustNotReach(t, "10.77.0.2", 80)
	gc.mustNotReach(t, "fd77::2", 80)
	// Link addresses are unreachable even from a mesh source address.
	gc.serve(t, 80)
	gb.run(t, "ip route replace default via 198.18.0.1 src 10.77.0.2")
	for _, address := range []string{m.net.link4(3).String(), m.net.link6(3).String(), m.net.link4(1).String(), m.net.link4(2).String()} {
		gb.mustNotReach(t, address, 80)
	}
}

func TestPublicAddress(t *testing.T) {
	m := newTestHost(t)
	spec := meshed(metalv1.EgressUplink, 1)
	spec.PublicIPv4 = addr("192.0.2.77")
	uplinkMAC := strings.TrimSpace(m.host.run(t, "ip -o link show eth0 | sed 's/.*ether //; s/ .*//'"))
	// Simulate a stale ARP entry for the previous owner.
	m.outside.run(t, "ip neigh add 192.0.2.77 lladdr 02:00:00:00:00:01 nud reachable dev eth0")
	link := m.ensure(1, spec)
	if out := m.outside.run(t, "ip neigh show 192.0.2.77"); !strings.Contains(out, uplinkMAC) {
		t.Errorf("the address is not announced: %q", out)
	}
	g := m.guest(1, link).static(link.Guest)
	g.serve(t, 80)
	m.outside.serve(t, 80)
	m.outside.mustReach(t, "192.0.2.77", 80, outside4)
	g.mustReach(t, outside4, 80, "192.0.2.77")
	// Mesh and link addresses are unreachable from the uplink.
	m.outside.run(t, "ip route add 10.77.0.0/16 via "+hostUplink4+"; ip -6 route add fd77::/64 via "+hostUplink6+
		"; ip route add "+m.net.links4().String()+" via "+hostUplink4+"; ip -6 route add "+m.net.links6().String()+" via "+hostUplink6)
	for _, a := range []string{"10.77.0.1", "fd77::1", m.net.link4(1).String(), m.net.link6(1).String()} {
		m.outside.mustNotReach(t, a, 80)
	}

	// Hairpin traffic from another VM comes from the host's address.
	other := m.ensure(2, metalv1.NetworkSpec{Egress: metalv1.EgressUplink})
	m.guest(2, other).static(other.Guest).mustReach(t, "192.0.2.77", 80, hostUplink4)

	// Two VMs cannot have one address.
	twice := metalv1.NetworkSpec{Egress: metalv1.EgressUplink, PublicIPv4: spec.PublicIPv4}
	if _, err := m.net.Ensure(t.Context(), attachmentOf(2, twice)); !errors.Is(err, network.ErrAddressInUse) {
		t.Errorf("the same public address: %v", err)
	}
	if _, err := m.net.Ensure(t.Context(), attachmentOf(2, meshed(metalv1.EgressMesh, 1))); !errors.Is(err, network.ErrAddressInUse) {
		t.Errorf("the same mesh address: %v", err)
	}

	// Address ownership survives a restart.
	m.net.Close()
	m.start()
	if _, err := m.net.Ensure(t.Context(), attachmentOf(2, twice)); !errors.Is(err, network.ErrAddressInUse) {
		t.Errorf("the same public address, after a restart: %v", err)
	}
	m.ensure(2, metalv1.NetworkSpec{Egress: metalv1.EgressUplink})
	m.outside.mustReach(t, "192.0.2.77", 80, outside4)
	spec.PublicIPv4 = addr("192.0.2.78")
	m.ensure(1, spec)
	m.outside.mustReach(t, "192.0.2.78", 80, outside4)
	m.outside.mustNotReach(t, "192.0.2.77", 80)
	if out := m.host.run(t, "ip neigh show proxy; ip route"); strings.Contains(out, "192.0.2.77") {
		t.Errorf("left on the host:\n%s", out)
	}
}

func TestGuestCannotReachHost(t *testing.T) {
	m := newTestHost(t)
	m.host.serve(t, 9000)
	m.outside.mustReach(t, hostUplink4, 9000, outside4)
	m.outside.run(t, "ip addr add 169.254.170.2/32 dev lo")
	m.host.run(t, "ip route add 169.254.170.2 via "+outside4+"; ip link add other type veth peer name rehto; ip addr add 172.20.0.1/24 dev other; ip link set other up; ip link set rehto up")
	link := m.ensure(1, meshed(metalv1.EgressUplink, 1))
	g := m.guest(1, link).static(link.Guest)
	for _, a := range []string{hostUplink4, hostUplink6, "172.20.0.1", m.net.link4(0).String()} {
		g.mustNotReach(t, a, 9000)
	}
	m.outside.serve(t, 80)
	g.mustReach(t, outside4, 80, "")
	g.mustNotReach(t, "169.254.170.2", 80)
	// The gateway exposes no host ports either.
	for _, port := range []int{22, 9000} {
		g.mustNotReach(t, gateway4.String(), port)
		g.mustNotReach(t, "169.254.169.254", port)
	}
	// The host can reach the guest, as the console requires.
	g.serve(t, 22)
	m.host.mustReach(t, "10.77.0.1", 22, "")
	c, err := m.net.Dial(t.Context(), 1, 22)
	if err != nil {
		t.Fatal(err)
	}
	c.Close()
}

func TestSpoofedSourcesAreDropped(t *testing.T) {
	m := newTestHost(t)
	m.outside.serve(t, 80)
	link := m.ensure(1, meshed(metalv1.EgressUplink, 1))
	g := m.guest(1, link).static(link.Guest)
	g.mustReach(t, outside4, 80, "")
	g.mustReach(t, outside6, 80, "")
	try := func(from4, from6 string) {
		t.Helper()
		g.run(t, fmt.Sprintf("ip addr add %s/32 dev eth0; ip addr add %s/128 dev eth0 nodad", from4, from6))
		for from, to := range map[string]string{from4: outside4, from6: outside6} {
			d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}, Timeout: dropTimeout}
			err := g.do(func() error {
				c, err := d.Dial("tcp", net.JoinHostPort(to, "80"))
				if err == nil {
					c.Close()
					return fmt.Errorf("connection from spoofed address %s succeeded", from)
				}
				return nil
			})
			if err != nil {
				t.Error(err)
			}
		}
	}
	try("10.77.0.2", "fd77::2")
	try(hostUplink4+"1", hostUplink6+"1")
	g.mustReach(t, outside4, 80, hostUplink4)
	g.run(t, "ip link set eth0 address 52:54:00:00:00:99; ip route replace default via 198.18.0.1 dev eth0; ip -6 route replace default via fe80::1 dev eth0")
	g.mustNotReach(t, outside4, 80)
	g.mustNotReach(t, outside6, 80)
}

// Self-assigned IPv6 addresses are limited because they fill the shared neighbor table.
func TestGuestAddressLimit(t *testing.T) {
	m := newTestHost(t)
	m.outside.serve(t, 80)
	link := m.ensure(1, metalv1.NetworkSpec{Egress: metalv1.EgressUplink})
	g := m.guest(1, link).static(link.Guest)
	connected := 0
	for i := range 2 * maxGuestAddresses {
		from := fmt.Sprintf("fd5e:1f0e:ffff::1:%x", i+1)
		g.run(t, "ip addr add "+from+"/64 dev eth0 nodad")
		d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}, Timeout: dropTimeout / 3}
		_ = g.do(func() error {
			c, err := d.Dial("tcp", net.JoinHostPort(outside6, "80"))
			if err == nil {
				connected++
				c.Close()
			}
			return nil
		})
	}
	if connected == 0 || connected > maxGuestAddresses {
		t.Errorf("%d addresses connected, want 1 to %d", connected, maxGuestAddresses)
	}
	g.mustReach(t, outside4, 80, hostUplink4)
}

func TestFirewall(t *testing.T) {
	m := newTestHost(t)
	peer := m.ensure(9, meshed(metalv1.EgressUplink, 9))
	gp := m.guest(9, peer).static(peer.Guest)
	for _, port := range []int{80, 443, 8080} {
		gp.serve(t, port)
		m.outside.serve(t, port)
	}
	spec := meshed(metalv1.EgressUplink, 1)
	spec.PublicIPv4 = addr("192.0.2.77")
	spec.Firewall = metalv1.Firewall{
		Enabled: true,
		Ingress: []metalv1.FirewallRule{
			{Protocol: "tcp", Ports: "22", Prefixes: prefixes("192.0.2.0/24")},
			{Protocol: "tcp", Ports: "8000-8100", Prefixes: prefixes("10.77.0.0/16", "fd77::/64")},
			{Protocol: "icmp", Prefixes: prefixes("10.77.0.9/32", "fd77::9/128")},
		},
		Egress: []metalv1.FirewallRule{
			{Protocol: "tcp", Ports: "80", Prefixes: prefixes("0.0.0.0/0", "2001:db8::/32")},
			{Protocol: "any", Prefixes: prefixes("fd77::9/128")},
		},
	}
	link := m.ensure(1, spec)
	g := m.guest(1, link).static(link.Guest)
	for _, port := range []int{22, 80, 8000, 8100, 8101} {
		g.serve(t, port)
	}

	// Ingress.
	m.outside.mustReach(t, "192.0.2.77", 22, outside4)
	gp.mustReach(t, "10.77.0.1", 8000, "10.77.0.9")
	gp.mustReach(t, "fd77::1", 8100, "fd77::9")
	m.outside.mustNotReach(t, "192.0.2.77", 8000)
	gp.mustNotReach(t, "10.77.0.1", 22)
	gp.mustNotReach(t, "fd77::1", 22)
	gp.mustNotReach(t, "fd77::1", 8101)
	for _, to := range []string{"10.77.0.1", "fd77::1"} {
		if err := gp.ping(to, wait.Timeout); err != nil {
			t.Errorf("ping of %s: %v", to, err)
		}
	}
	if err := m.outside.ping("192.0.2.77", dropTimeout); err == nil {
		t.Error("ping from outside succeeded")
	}

	// Egress.
	g.mustReach(t, outside4, 80, "192.0.2.77")
	g.mustReach(t, outside6, 80, hostUplink6)
	g.mustReach(t, "10.77.0.9", 80, "10.77.0.1")
	g.mustReach(t, "fd77::9", 8080, "fd77::1")
	g.mustNotReach(t, outside4, 443)
	g.mustNotReach(t, outside6, 443)
	g.mustNotReach(t, "10.77.0.9", 443)

	// Removing rules blocks new connections but keeps established ones.
	open, _, err := g.connect(outside4, 80)
	if err != nil {
		t.Fatal(err)
	}
	defer open.Close()
	in, _, err := m.outside.connect("192.0.2.77", 22)
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	spec.Firewall.Ingress, spec.Firewall.Egress = nil, nil
	m.ensure(1, spec)
	for _, c := range []net.Conn{open, in} {
		echoes(t, c)
	}
	g.mustNotReach(t, outside4, 80)
	m.outside.mustNotReach(t, "192.0.2.77", 22)

	// A disabled firewall allows everything.
	spec.Firewall.Enabled = false
	m.ensure(1, spec)
	g.mustReach(t, outside4, 443, "192.0.2.77")
	m.outside.mustReach(t, "192.0.2.77", 8101, outside4)
}

func echoes(t *testing.T, c net.Conn) {
	t.Helper()
	if _, err := c.Write([]byte("still there?")); err != nil {
		t.Error(err)
	}
	if _, err := io.ReadFull(c, make([]byte, 12)); err != nil {
		t.Errorf("an open connection did not survive: %v", err)
	}
}

func TestLimits(t *testing.T) {
	m := newTestHost(t)
	m.outside.serve(t, 80)
	peer := m.ensure(9, meshed(metalv1.EgressUplink, 9))
	m.guest(9, peer).static(peer.Guest).serve(t, 80)
	spec := meshed(metalv1.EgressUplink, 1)
	link := m.ensure(1, spec)
	g := m.guest(1, link).static(link.Guest)
	// Measure a round trip through the echo server.
	took := func(to string) time.Duration {
		t.Helper()
		c, _, err := g.connect(to, 80)
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		const size = 2 << 20
		start := time.Now()
		go func() { _, _ = c.Write(make([]byte, size)) }()
		if _, err := io.CopyN(io.Discard, c, size); err != nil {
			t.Fatal(err)
		}
		return time.Since(start)
	}
	// 2 MiB take at least 2.1s at 8 Mbit/s, minus the initial burst.
	const slowest = 1800 * time.Millisecond
	for _, c := range []struct {
		private, public int
		limited, free   []string
	}{
		{0, 8, []string{outside4, outside6}, []string{"10.77.0.9", "fd77::9"}},
		{8, 0, []string{"10.77.0.9", "fd77::9"}, []string{outside4, outside6}},
	} {
		spec.PrivateMbps, spec.PublicMbps = c.private, c.public
		m.ensure(1, spec)
		for _, to := range c.limited {
			if d := took(to); d < slowest {
				t.Errorf("private %d, public %d Mbit/s: echoing 2 MiB from %s took only %v", c.private, c.public, to, d)
			}
		}
		for _, to := range c.free {
			took(to)
		}
		if class := m.classes(1); !strings.Contains(class, "8Mbit") {
			t.Errorf("classes:\n%s", class)
		}
	}
	spec.PrivateMbps = 0
	m.ensure(1, spec)
	if class := m.classes(1); strings.Contains(class, "htb") {
		t.Errorf("classes remain after removing the limits:\n%s", class)
	}
}

func (m *testHost) classes(slot int) string {
	m.t.Helper()
	return m.host.run(m.t, "ip netns exec "+m.net.namespace(slot)+" sh -c 'tc class show dev tap0; tc class show dev up0'")
}
