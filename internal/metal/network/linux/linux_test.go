//go:build integration

package linux

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sys/unix"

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

// dumpState returns the network state of the host and a slot, without volatile fields.
func (m *testHost) dumpState(slot int) string {
	m.t.Helper()
	ns, err := openNamespace(m.net.path(slot))
	if err != nil {
		return err.Error()
	}
	defer ns.close()
	const look = `ip -o addr | grep -v 'fhm\|hsem' | sed 's/^[0-9]*: //; s/@if[0-9]*//'; ip route; ip -6 route; ip neigh show nud permanent; ip neigh show proxy
		ip -o link | sed 's/^[0-9]*: //; s/@if[0-9]*//; s/link-netns.*//; s/qdisc [a-z]*//; s/qlen.*//'; tc class show
		cat /proc/sys/net/ipv4/conf/*/forwarding /proc/sys/net/ipv6/conf/all/forwarding`
	var all string
	for _, n := range []*namespace{ns, m.host} {
		// An unopened tap device eventually loses its carrier.
		lines := strings.Split(strings.ReplaceAll(n.run(m.t, look), " linkdown", ""), "\n")
		slices.Sort(lines)
		all += strings.Join(lines, "\n") + "\n" + n.run(m.t, "nft list ruleset | sed '/elements = .*expires/d'")
	}
	return all + m.host.run(m.t, `{ ip rule; ip -6 rule; } | grep -v local
		for link in $(ip -br link | sed 's/[@ ].*//' | sort); do tc filter show dev $link ingress; tc filter show dev $link egress; done | sed 's/ id [0-9]*//'`)
}

func TestEnsureRepairs(t *testing.T) {
	m := newTestHost(t)
	m.host.run(t, "ip link add "+m.net.mesh()+" mtu 1400 type veth peer name hsem; ip link set "+m.net.mesh()+" up; ip link set hsem up")
	spec := meshed(metalv1.EgressUplink, 1)
	spec.PublicIPv4 = addr("192.0.2.77")
	spec.PrivateMbps, spec.PublicMbps = 100, 50
	spec.Firewall.Enabled = true
	link := m.ensure(1, spec)
	want := m.dumpState(1)
	if again := m.ensure(1, spec); fmt.Sprint(again) != fmt.Sprint(link) {
		t.Errorf("second Ensure = %+v, want %+v", again, link)
	}
	inside := "ip netns exec " + m.net.namespace(1) + " "
	table, veth := m.net.table(), m.net.veth(1)
	for _, damage := range []string{
		inside + "ip link del tap0",
		inside + "ip link set tap0 down",
		inside + "ip link set tap0 mtu 900",
		inside + "ip link del up0",
		inside + "ip link set up0 down",
		inside + "ip addr flush dev tap0",
		inside + "ip addr add 203.0.113.5/24 dev tap0",
		inside + "ip route del default",
		inside + "ip -6 route del default",
		inside + "ip route del 10.77.0.1",
		inside + "ip neigh del 198.18.0.2 dev tap0",
		inside + "ip neigh replace 198.18.0.2 lladdr 52:54:00:11:11:11 nud permanent dev tap0",
		inside + "sysctl -qw net.ipv4.ip_forward=0",
		inside + "nft flush ruleset",
		inside + "nft flush chain inet freehold forward",
		inside + "nft add rule inet freehold egress accept",
		inside + "tc qdisc del dev tap0 root",
		inside + "tc qdisc del dev up0 parent 1:1",
		inside + "tc class change dev tap0 classid 1:2 htb rate 9gbit",
		"ip link del " + veth,
		"ip link set " + veth + " down",
		"ip link set " + veth + " group 0",
		"ip route del 10.77.0.1",
		"ip -6 route del fd77::1",
		"ip route del 192.0.2.77",
		"ip neigh del proxy 192.0.2.77 dev eth0",
		"ip neigh flush nud permanent dev " + veth,
		"sysctl -qw net.ipv4.conf.eth0.forwarding=0 net.ipv6.conf.all.forwarding=0",
		"nft delete table inet " + table,
		"nft flush chain inet " + table + " input",
		"nft add table inet " + table + " '{ flags dormant; }'",
		"tc qdisc del dev " + veth + " clsact",
		"tc filter del dev " + veth + " egress",
		"tc filter del dev " + m.net.mesh() + " ingress",
		"ip rule del pref 0 blackhole; ip -6 rule del pref 0 blackhole",
		"nft delete element inet " + table + " public { 192.0.2.77 }",
		"nft add element inet " + table + " public { 192.0.2.1 }",
		"umount -l " + m.net.path(1) + "; rm " + m.net.path(1),
		"umount -l " + m.net.path(1) + "; : > " + m.net.path(1),
	} {
		m.host.run(t, damage)
		m.ensure(1, spec)
		if got := m.dumpState(1); got != want {
			t.Errorf("after %q:\n%s", damage, diff(want, got))
		}
	}
	// A restart changes nothing.
	m.net.Close()
	m.start()
	m.ensure(1, spec)
	if got := m.dumpState(1); got != want {
		t.Errorf("after a restart:\n%s", diff(want, got))
	}
}

func diff(a, b string) string { return cmp.Diff(strings.Split(a, "\n"), strings.Split(b, "\n")) }

func TestUpdateAndRemoveCleanUp(t *testing.T) {
	m := newTestHost(t)
	empty := m.host.run(t, "ip -o link; ip route; ip -6 route; ip rule; ip -6 rule; nft list ruleset; ip neigh show proxy")
	full := meshed(metalv1.EgressUplink, 1)
	full.PublicIPv4, full.PublicMbps, full.Firewall.Enabled = addr("192.0.2.77"), 10, true
	bare := metalv1.NetworkSpec{Egress: metalv1.EgressNone}
	m.ensure(1, bare)
	want := m.dumpState(1)
	m.ensure(1, full)
	m.ensure(1, bare)
	if got := m.dumpState(1); got != want {
		t.Errorf("changed and changed back:\n%s", diff(want, got))
	}
	m.ensure(1, full)
	if slots, err := m.net.Slots(t.Context()); err != nil || !slices.Equal(slots, []int{1}) {
		t.Errorf("slots are %v, %v", slots, err)
	}
	for range 2 {
		if err := m.net.Remove(t.Context(), 1); err != nil {
			t.Fatal(err)
		}
	}
	if slots, err := m.net.Slots(t.Context()); err != nil || len(slots) > 0 {
		t.Errorf("slots are %v, %v", slots, err)
	}
	if _, err := os.Stat(m.net.path(1)); !os.IsNotExist(err) {
		t.Errorf("%s: %v", m.net.path(1), err)
	}
	if left := m.host.run(t, "ip -o link; ip route; ip -6 route; ip rule; ip -6 rule; nft list ruleset; ip neigh show proxy"); left != empty {
		t.Errorf("left on the host:\n%s", diff(empty, left))
	}
}

// Slots reports partially removed slots, and Remove cleans them up.
func TestLeftoversAreFound(t *testing.T) {
	m := newTestHost(t)
	for slot, cut := range map[int]string{
		1: "umount -l %[1]s; rm %[1]s",
		2: "ip link del %[2]s",
		3: "ip netns exec %[3]s ip link del tap0",
		4: "umount -l %[1]s",
	} {
		spec := metalv1.NetworkSpec{Egress: metalv1.EgressUplink, PublicIPv4: addr(fmt.Sprintf("192.0.2.10%d", slot))}
		m.ensure(slot, spec)
		m.host.run(t, fmt.Sprintf(cut, m.net.path(slot), m.net.veth(slot), m.net.namespace(slot)))
	}
	m.net.Close()
	m.start()
	slots, err := m.net.Slots(t.Context())
	if err != nil || !slices.Equal(slots, []int{1, 2, 3, 4}) {
		t.Errorf("slots are %v, %v", slots, err)
	}
	for _, slot := range slots {
		if err := m.net.Remove(t.Context(), slot); err != nil {
			t.Error(err)
		}
	}
	if slots, err := m.net.Slots(t.Context()); err != nil || len(slots) > 0 {
		t.Errorf("slots are %v, %v", slots, err)
	}
	if out := m.host.run(t, "ip neigh show proxy; nft list ruleset; ip -o link show type veth | grep -v ' eth0' || true"); out != "" {
		t.Errorf("left on the host:\n%s", out)
	}
}

// churn runs in a subprocess and changes a VM's network until it is killed.
func churn(prefix, host string) error {
	n, err := New(Config{Prefix: prefix, Host: host, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		return err
	}
	ctx := context.Background()
	for {
		for _, spec := range []metalv1.NetworkSpec{fullSpec(), {Egress: metalv1.EgressNone}, fullSpec()} {
			if _, err := n.Ensure(ctx, attachmentOf(1, spec)); err != nil {
				return err
			}
		}
		if err := n.Remove(ctx, 1); err != nil {
			return err
		}
	}
}

func fullSpec() metalv1.NetworkSpec {
	spec := meshed(metalv1.EgressUplink, 1)
	spec.PublicIPv4, spec.PublicMbps, spec.Firewall.Enabled = addr("192.0.2.77"), 10, true
	return spec
}

// After a crash at any point, the next daemon can repair or remove the slot.
func TestCrashRecovery(t *testing.T) {
	m := newTestHost(t)
	left := func() string {
		return m.host.run(t, "ip -o link | sed 's/@.*//'; ip route; ip -6 route; nft list ruleset; ip neigh show proxy")
	}
	empty := left()
	m.ensure(1, fullSpec())
	want := m.dumpState(1)
	for i := range 25 {
		// One daemon serves a guest at a time.
		m.net.Close()
		c := exec.Command(os.Args[0], "churn", m.prefix, m.hostPath)
		out, err := c.StderrPipe()
		if err != nil {
			t.Fatal(err)
		}
		if err := c.Start(); err != nil {
			t.Fatal(err)
		}
		<-time.After(time.Duration(20+rand.IntN(300)) * time.Millisecond)
		_ = c.Process.Kill()
		stderr, _ := io.ReadAll(out)
		_ = c.Wait()
		if len(stderr) > 0 {
			t.Fatalf("the daemon failed: %s", stderr)
		}
		m.start()
		if i%2 == 0 {
			m.ensure(1, fullSpec())
			if got := m.dumpState(1); got != want {
				t.Fatalf("not repaired:\n%s", diff(want, got))
			}
			continue
		}
		slots, err := m.net.Slots(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, slot := range slots {
			if err := m.net.Remove(t.Context(), slot); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := os.Stat(m.net.path(1)); !os.IsNotExist(err) {
			t.Fatalf("%s: %v", m.net.path(1), err)
		}
		if got := left(); got != empty {
			t.Fatalf("left on the host:\n%s", diff(empty, got))
		}
	}
}

func TestEnsureIsIdempotent(t *testing.T) {
	m := newTestHost(t)
	spec := meshed(metalv1.EgressUplink, 1)
	spec.PublicMbps = 10
	m.ensure(1, spec)
	a := m.net.attachment(1)
	generations := func() (all [2]uint32) {
		for i, ns := range []*namespace{m.host, a.ns} {
			q, err := ns.queryTables()
			if err != nil {
				t.Fatal(err)
			}
			if all[i], err = q.generation(); err != nil {
				t.Fatal(err)
			}
			q.close()
		}
		return all
	}
	before := generations()
	log := filepath.Join(t.TempDir(), "monitor")
	out, err := os.Create(log)
	if err != nil {
		t.Fatal(err)
	}
	defer out.Close()
	var monitors []*exec.Cmd
	for _, ns := range []*namespace{m.host, a.ns} {
		c := exec.Command("ip", "monitor", "link", "address", "route", "neigh")
		c.Stdout = out
		if err := ns.do(c.Start); err != nil {
			t.Fatal(err)
		}
		monitors = append(monitors, c)
	}
	sees := func(ns *namespace, name string) {
		wait.NoError(t, "a change is seen", func() error {
			ns.run(t, "ip link set "+name+" alias "+letters(5))
			b, err := os.ReadFile(log)
			if err == nil && !strings.Contains(string(b), name) {
				err = fmt.Errorf("%s is not in the output of ip monitor: %q", name, b)
			}
			return err
		})
	}
	sees(m.host, m.net.veth(1))
	sees(a.ns, tapName)
	_ = out.Truncate(0)
	for range 5 {
		m.ensure(1, spec)
	}
	for _, c := range monitors {
		_ = c.Process.Signal(syscall.SIGTERM)
		_ = c.Wait()
	}
	b, _ := os.ReadFile(log)
	if changes := strings.TrimSpace(strings.Trim(string(b), "\x00")); strings.Contains(strings.ReplaceAll(changes, "alias", ""), "Deleted") {
		t.Errorf("changed:\n%s", changes)
	}
	if after := generations(); after != before {
		t.Errorf("rules were written again: generations %v, were %v", after, before)
	}
	// A change to an unrelated table must not trigger a rewrite.
	m.host.run(t, "nft add table ip theirs")
	theirs := generations()
	m.ensure(1, spec)
	if after := generations(); after != theirs {
		t.Errorf("rules were written again: generations %v, were %v", after, theirs)
	}
}

func TestTapOwnership(t *testing.T) {
	m := newTestHost(t)
	link := m.ensure(1, metalv1.NetworkSpec{Egress: metalv1.EgressNone})
	open := func(uid int) error {
		ns, err := openNamespace(link.Namespace)
		if err != nil {
			t.Fatal(err)
		}
		defer ns.close()
		done := make(chan error)
		go func() {
			// Never unlock, so that the runtime discards the thread.
			runtime.LockOSThread()
			if err := unix.Setns(ns.fd, unix.CLONE_NEWNET); err != nil {
				done <- err
				return
			}
			fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_CLOEXEC, 0)
			if err != nil {
				done <- err
				return
			}
			defer unix.Close(fd)
			if _, _, errno := unix.RawSyscall(unix.SYS_SETRESUID, uintptr(uid), uintptr(uid), uintptr(uid)); errno != 0 {
				done <- errno
				return
			}
			done <- attachTap(fd, link.Tap)
		}()
		return <-done
	}
	if err := open(200001); err != nil {
		t.Error(err)
	}
	if err := open(200002); !errors.Is(err, unix.EPERM) {
		t.Errorf("another user opening the tap: %v", err)
	}
}

func publicSpec(slot int) metalv1.NetworkSpec {
	spec := meshed(metalv1.EgressUplink, slot)
	spec.PublicIPv4 = addr(fmt.Sprintf("192.0.2.7%d", slot))
	return spec
}

func TestConcurrentEnsure(t *testing.T) {
	m := newTestHost(t)
	m.outside.serve(t, 80)
	var all sync.WaitGroup
	links := make([]network.Link, 9)
	for slot := 1; slot < len(links); slot++ {
		spec := publicSpec(slot)
		all.Go(func() {
			var err error
			if links[slot], err = m.net.Ensure(t.Context(), attachmentOf(slot, spec)); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	for slot := 1; slot < len(links); slot++ {
		// Ensure again to register the cleanup.
		m.ensure(slot, publicSpec(slot))
		g := m.guest(slot, links[slot]).static(links[slot].Guest)
		g.mustReach(t, outside4, 80, fmt.Sprintf("192.0.2.7%d", slot))
	}
	for slot := 1; slot < len(links); slot++ {
		all.Go(func() {
			if err := m.net.Remove(t.Context(), slot); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	if slots, err := m.net.Slots(t.Context()); err != nil || len(slots) > 0 {
		t.Errorf("slots are %v, %v", slots, err)
	}
}

// Several metalds share a host when their prefixes differ.
func TestTwoDaemonsShareHost(t *testing.T) {
	m := newTestHost(t)
	m.outside.serve(t, 80)
	c := m.config()
	c.Prefix = m.prefix + "x"
	other, err := New(c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { other.Close() })
	m2 := &testHost{t: t, net: other, host: m.host, hostPath: m.hostPath, prefix: c.Prefix, outside: m.outside}
	a, b := m.ensure(1, meshed(metalv1.EgressUplink, 1)), m2.ensure(1, meshed(metalv1.EgressUplink, 2))
	ga, gb := m.guest(1, a).static(a.Guest), m2.guest(1, b).static(b.Guest)
	ga.mustReach(t, outside4, 80, hostUplink4)
	gb.mustReach(t, outside4, 80, hostUplink4)
	gb.serve(t, 80)
	ga.mustNotReach(t, "10.77.0.2", 80)
	if slots, err := m.net.Slots(t.Context()); err != nil || !slices.Equal(slots, []int{1}) {
		t.Errorf("slots are %v, %v", slots, err)
	}
	if err := m.net.Remove(context.Background(), 1); err != nil {
		t.Fatal(err)
	}
	gb.mustReach(t, outside4, 80, hostUplink4)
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
	if class := m.classes(1); class != "" {
		t.Errorf("classes remain after removing the limits:\n%s", class)
	}
}

func (m *testHost) classes(slot int) string {
	m.t.Helper()
	return m.host.run(m.t, "ip netns exec "+m.net.namespace(slot)+" sh -c 'tc class show dev tap0; tc class show dev up0'")
}

// BenchmarkEnsureIdle measures a no-op Ensure on a host with 200 VMs.
func BenchmarkEnsureIdle(b *testing.B) {
	const vms = 200
	m := newTestHost(b)
	m.net.HostCacheTTL = 2 * time.Second
	for slot := 1; slot <= vms; slot++ {
		m.ensure(slot, meshed(metalv1.EgressUplink, slot))
	}
	var before, after unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &before); err != nil {
		b.Fatal(err)
	}
	defer func() {
		if err := unix.Getrusage(unix.RUSAGE_SELF, &after); err != nil {
			b.Fatal(err)
		}
		cpu := after.Utime.Nano() + after.Stime.Nano() - before.Utime.Nano() - before.Stime.Nano()
		b.ReportMetric(float64(cpu)/float64(b.N), "cpu-ns/op")
	}()
	for i := 0; b.Loop(); i++ {
		slot := i%vms + 1
		if _, err := m.net.Ensure(b.Context(), attachmentOf(slot, meshed(metalv1.EgressUplink, slot))); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkEnsureAndRemove(b *testing.B) {
	m := newTestHost(b)
	for b.Loop() {
		if _, err := m.net.Ensure(b.Context(), attachmentOf(1, meshed(metalv1.EgressUplink, 1))); err != nil {
			b.Fatal(err)
		}
		if err := m.net.Remove(b.Context(), 1); err != nil {
			b.Fatal(err)
		}
	}
}

// Slots fills the host cache at startup. The first Ensure must still configure the host.
func TestEnsureAfterSlots(t *testing.T) {
	m := newTestHost(t)
	m.net.HostCacheTTL = time.Hour
	if _, err := m.net.Slots(t.Context()); err != nil {
		t.Fatal(err)
	}
	m.ensure(1, metalv1.NetworkSpec{Egress: metalv1.EgressUplink})
	out := m.host.run(t, "cat /proc/sys/net/ipv4/conf/eth0/forwarding /proc/sys/net/ipv6/conf/all/forwarding")
	if strings.Join(strings.Fields(out), "") != "11" {
		t.Errorf("IPv4 and IPv6 forwarding = %q, want both enabled", out)
	}
}
