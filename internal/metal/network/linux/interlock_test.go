//go:build integration

package linux

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

// forbiddenPort is a UDP port that no test packet may reach.
const forbiddenPort = 7000

// forbid fails the test if a datagram arrives in the namespace.
func (n *namespace) forbid(t *testing.T, name string) {
	t.Helper()
	var c net.PacketConn
	err := n.do(func() (err error) {
		c, err = net.ListenPacket("udp", fmt.Sprint(":", forbiddenPort))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	var reader sync.WaitGroup
	t.Cleanup(func() { c.Close(); reader.Wait() })
	reader.Go(func() {
		b := make([]byte, 100)
		if size, from, err := c.ReadFrom(b); err == nil {
			t.Errorf("%s received a datagram for %s from %s", name, b[:size], from)
		}
	})
}

// sendForbidden sends a datagram to each address. A single one proves a breach, whereas a TCP
// connection also needs a way back.
func (n *namespace) sendForbidden(t *testing.T, addresses ...string) {
	for _, a := range addresses {
		c, err := n.dial(context.Background(), "udp", net.JoinHostPort(a, fmt.Sprint(forbiddenPort)))
		if err != nil {
			t.Error(err)
			return
		}
		_, _ = c.Write([]byte(a))
		c.Close()
	}
}

// isolationTest is a host with a guest that may use the uplink, and paths that must stay closed.
type isolationTest struct {
	*testHost
	online *guest
	// attack sends a datagram along each closed path.
	attack func()
}

// onlineSpec opens the host to TCP, which must not let any datagram through.
func onlineSpec() metalv1.NetworkSpec {
	spec := meshed(metalv1.EgressUplink, 1)
	spec.Firewall = allowing(toTheHost("tcp", ""))
	return spec
}

func newIsolationTest(t *testing.T) isolationTest {
	m := newTestHost(t)
	// The mesh and a private network of the host lead to two more namespaces.
	peer, _ := testNamespace(t, "fht"+m.prefix+"p")
	private, _ := testNamespace(t, "fht"+m.prefix+"q")
	for i, ns := range []*namespace{peer, private} {
		name := []string{m.net.mesh(), "docker0"}[i]
		m.host.run(t, fmt.Sprintf(`ip link add %[1]s address 02:00:00:00:00:01 type veth peer name eth0 netns fht%[2]s%[3]c
			ip addr add 10.9.%[4]d.1/24 dev %[1]s; ip link set %[1]s up`, name, m.prefix, "pq"[i], i))
		ns.run(t, fmt.Sprintf(`ip link set eth0 address 02:00:00:00:00:02 up; ip addr add 10.9.%[1]d.2/24 dev eth0
			ip neigh add 10.9.%[1]d.1 lladdr 02:00:00:00:00:01 dev eth0; ip route add default via 10.9.%[1]d.1`, i))
		m.host.run(t, fmt.Sprintf("ip neigh add 10.9.%d.2 lladdr 02:00:00:00:00:02 dev %s", i, name))
	}
	m.outside.run(t, "ip route add 10.0.0.0/8 via "+hostUplink4+"; ip -6 route add fd77::/64 via "+hostUplink6)
	a, b := m.ensure(1, onlineSpec()), m.ensure(2, meshed(metalv1.EgressNone, 2))
	online, offline := m.guest(1, a).static(a.Guest), m.guest(2, b).static(b.Guest)
	for name, ns := range map[string]*namespace{
		"the host": m.host, "the uplink": m.outside, "a VM": online.namespace, "the mesh": peer, "a private network": private,
	} {
		ns.forbid(t, name)
	}
	m.outside.serve(t, 80)
	online.mustReach(t, outside4, 80, hostUplink4)
	online.mustReach(t, outside6, 80, hostUplink6)
	return isolationTest{m, online, func() {
		online.sendForbidden(t, hostUplink4, hostUplink6, "10.9.1.1", "10.9.1.255", "10.9.1.2")
		offline.sendForbidden(t, "10.77.0.1", "fd77::1", outside4, outside6, "10.9.0.2")
		peer.sendForbidden(t, hostUplink4, outside4)
		m.outside.sendForbidden(t, "10.77.0.1", "fd77::1", "10.9.0.2")
	}}
}

// damages returns commands that disable all or part of the host's table.
func (m isolationTest) damages() []string {
	table := "inet " + m.net.table()
	all := []string{"flush ruleset", "delete table " + table, "flush table " + table, "add table " + table + " { flags dormant; }"}
	for line := range strings.Lines(m.host.run(m.t, "nft list chains")) {
		if words := strings.Fields(line); words[0] == "chain" {
			all = append(all, "flush chain "+table+" "+words[1])
		}
	}
	return all
}

// ruleDeletions returns a command for each rule of the host's table that blocks packets.
func (m isolationTest) ruleDeletions() (all []string) {
	table, chain := "inet "+m.net.table(), ""
	for line := range strings.Lines(m.host.run(m.t, "nft --handle list table "+table)) {
		words := strings.Fields(line)
		if strings.HasPrefix(line, "\tchain ") {
			chain = words[1]
		} else if slices.Contains(words, "drop") || slices.Contains(words, "reject") {
			all = append(all, fmt.Sprintf("delete rule %s %s handle %s", table, chain, words[len(words)-1]))
		}
	}
	return all
}

func TestIsolationFailsClosedWithoutDaemon(t *testing.T) {
	m := newIsolationTest(t)
	m.host.serve(t, 9000)
	for _, damage := range append(m.damages(), m.ruleDeletions()...) {
		m.net.Close()
		m.host.run(t, "nft '"+damage+"'")
		m.attack()
		// The host keeps its own network.
		m.outside.mustReach(t, hostUplink4, 9000, outside4)
		m.outside.mustReach(t, hostUplink6, 9000, outside6)
		m.start()
		if _, err := m.net.Guard(t.Context()); err != nil {
			t.Fatal(err)
		}
		m.online.mustReach(t, outside4, 80, hostUplink4)
		if _, err := m.net.Ensure(t.Context(), attachmentOf(1, onlineSpec())); err != nil {
			t.Fatal(err)
		}
		if t.Failed() {
			t.Fatalf("after nft %s", damage)
		}
	}
}

func TestTableIsRestored(t *testing.T) {
	m := newIsolationTest(t)
	defer m.run()()
	m.ensure(3, publicSpec(3))
	list := "nft list table inet " + m.net.table()
	want := m.host.run(t, list)
	// Operators reload saved rulesets. The last one overflows the socket that receives the events.
	for _, damage := range append(m.damages(), "flush ruleset\n"+want, want, "flush ruleset; table t { chain c { $(yes 'counter;' | head -n 3000) }; }") {
		m.host.run(t, "nft -f - <<EOF\n"+damage+"\nEOF")
		wait.NoError(t, "the table is restored after nft "+damage, func() error {
			m.attack()
			got, err := m.host.try(list)
			if err == nil && got != want {
				err = fmt.Errorf("table differs:\n%s", diff(want, got))
			}
			return err
		})
		m.online.mustReach(t, outside4, 80, hostUplink4)
	}
}

func TestVMTableFailsClosedAndIsRestored(t *testing.T) {
	m := newTestHost(t)
	spec := publicSpec(1)
	spec.Firewall = metalv1.Firewall{Enabled: true, Egress: []metalv1.FirewallRule{{Protocol: "tcp", Prefixes: []netip.Prefix{single(addr(outside4))}}}}
	a, b := m.ensure(1, spec), m.ensure(2, meshed(metalv1.EgressUplink, 2))
	walled, open := m.guest(1, a).static(a.Guest), m.guest(2, b).static(b.Guest)
	walled.forbid(t, "the VM with a firewall")
	open.forbid(t, "another VM")
	m.outside.forbid(t, "the uplink")
	m.outside.serve(t, 80)
	open.mustReach(t, outside6, 80, hostUplink6) // resolves the neighbors
	nft := "ip netns exec " + m.net.namespace(1) + " nft "
	want := m.host.run(t, nft+"list chain inet freehold forward")
	for _, damage := range []string{"flush ruleset", "flush table inet freehold", "delete chain inet freehold forward", "add table inet freehold { flags dormant; }"} {
		m.net.Close()
		m.host.run(t, nft+"'"+damage+"'")
		walled.sendForbidden(t, outside4, outside6, "10.77.0.2", "fd77::2")
		open.sendForbidden(t, "10.77.0.1", "fd77::1")
		m.start()
		m.ensure(1, spec)
		walled.mustReach(t, outside4, 80, spec.PublicIPv4.String())
		if t.Failed() {
			t.Fatalf("after nft %s", damage)
		}
	}
	m.host.run(t, nft+"flush ruleset")
	wait.Until(t, "the table is restored", func() (string, bool) {
		got, _ := m.host.try(nft + "list chain inet freehold forward")
		return got, got == want
	})
	walled.mustReach(t, outside4, 80, spec.PublicIPv4.String())
}

func TestSavedRulesetDoesNotReserveAddresses(t *testing.T) {
	m := newTestHost(t)
	m.outside.serve(t, 80)
	spec := publicSpec(1)
	m.ensure(1, spec)
	saved := m.host.run(t, "nft list ruleset")
	if err := m.net.Remove(t.Context(), 1); err != nil {
		t.Fatal(err)
	}
	m.net.Close()
	m.host.run(t, "nft -f - <<EOF\n"+saved+"EOF")
	m.start()
	link := m.ensure(2, spec)
	m.guest(2, link).static(link.Guest).mustReach(t, outside4, 80, spec.PublicIPv4.String())
}
