//go:build integration

package linux

import (
	"fmt"
	"io"
	"net"
	"net/netip"
	"net/url"
	"sync"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

// allowing returns a firewall that allows everything, and also has the given egress rules.
func allowing(rules ...metalv1.FirewallRule) metalv1.Firewall {
	all := metalv1.FirewallRule{Protocol: "any", Prefixes: prefixes("0.0.0.0/0", "::/0", "192.0.2.0/24")}
	return metalv1.Firewall{Enabled: true, Ingress: []metalv1.FirewallRule{all}, Egress: append(rules, all)}
}

func toTheHost(protocol, ports string) metalv1.FirewallRule {
	return metalv1.FirewallRule{Protocol: protocol, Ports: ports, Prefixes: prefixes(hostUplink4+"/32", hostUplink6+"/128")}
}

func (m *testHost) boot(slot int, spec metalv1.NetworkSpec) *guest {
	link := m.ensure(slot, spec)
	return m.guest(slot, link).static(link.Guest)
}

func TestHostAccess(t *testing.T) {
	m := newTestHost(t)
	m.net.Server, m.net.ManagementPorts = &url.URL{Scheme: "https", Host: "localhost:8080"}, []uint16{9000}
	for _, port := range []int{22, 8080, 8999, 9000} {
		m.host.serve(t, port)
	}
	nodeSpec, namedSpec, meshSpec := meshed(metalv1.EgressUplink, 1), publicSpec(2), meshed(metalv1.EgressMesh, 3)
	nodeSpec.ReachServer, nodeSpec.Firewall = true, allowing()
	namedSpec.Firewall = allowing(toTheHost("tcp", "8999-9000"))
	meshSpec.ReachServer, meshSpec.Firewall = true, allowing(toTheHost("any", ""))
	node, named, meshOnly := m.boot(1, nodeSpec), m.boot(2, namedSpec), m.boot(3, meshSpec)
	stop := m.run()
	node.mustReach(t, hostUplink4, 8080, "10.77.0.1")
	stop()
	public := namedSpec.PublicIPv4.String()
	named.mustReach(t, hostUplink4, 8999, public)
	named.mustReach(t, hostUplink6, 8999, "")
	named.serve(t, 80)
	m.host.mustReach(t, public, 80, hostUplink4)
	named.mustReach(t, public, 80, public)
	node.mustReach(t, public, 80, hostUplink4)

	closed := func(ports map[*guest][]int) {
		var attempts sync.WaitGroup
		for g, list := range ports {
			for _, port := range list {
				attempts.Go(func() { g.mustNotReach(t, hostUplink4, port) })
			}
		}
		attempts.Wait()
	}
	closed(map[*guest][]int{node: {22, 8999}, named: {22, 8080, 9000}, meshOnly: {22, 8080}})

	m.net.setServerAddresses([]netip.Addr{addr(outside4)})
	m.ensure(1, nodeSpec)
	namedSpec.Firewall = allowing()
	m.ensure(2, namedSpec)
	closed(map[*guest][]int{node: {8080}, named: {8999}})
}

func TestHostTableHoldsManyGrants(t *testing.T) {
	m := newTestHost(t)
	m.host.serve(t, 80)
	for slot := 2; slot < 100; slot++ {
		for port := range 25 {
			m.net.shared.access[slot] = append(m.net.shared.access[slot], toTheHost("tcp", fmt.Sprint(port+1)))
		}
	}
	m.boot(1, metalv1.NetworkSpec{Egress: metalv1.EgressUplink, Firewall: allowing(toTheHost("tcp", "80"))}).mustReach(t, hostUplink4, 80, "")
}

func TestConnectionsWithTheHostSurviveMoves(t *testing.T) {
	home := newTestHost(t)
	away := home.neighbor()
	spec := publicSpec(1)
	spec.Firewall = allowing(toTheHost("tcp", "1024-65535"))
	public := spec.PublicIPv4.String()
	home.outside.run(t, "ip route add "+public+" via 198.51.100.10")
	home.host.run(t, "ip route add "+netip.PrefixFrom(spec.PublicIPv4, 31).Masked().String()+" via "+outside4)
	g := home.boot(1, spec)
	guestClient, hostServer := g.connectTo(t, home.host, hostUplink4)
	hostClient, guestServer := home.host.connectTo(t, g.namespace, public)
	for _, move := range [][2]*testHost{{home, away}, {away, home}} {
		from, to := move[0], move[1]
		moved, err := from.net.Connections(1, spec)
		if err != nil {
			t.Fatal(err)
		}
		standby := attachmentOf(1, spec)
		standby.Standby = true
		link := to.attach(standby)
		g.unplug()
		if err := from.net.Remove(t.Context(), 1); err != nil {
			t.Fatal(err)
		}
		from.net.purgeFlows()
		if err := to.net.RestoreConnections(1, spec, moved); err != nil {
			t.Fatal(err)
		}
		to.ensure(1, spec)
		g.plug(link)
		for _, ends := range [][2]net.Conn{{hostServer, guestClient}, {guestClient, hostServer}, {guestServer, hostClient}, {hostClient, guestServer}} {
			ends[0].Write([]byte{1})
			ends[1].SetDeadline(time.Now().Add(wait.Timeout))
			if _, err := io.ReadFull(ends[1], make([]byte, 1)); err != nil {
				t.Fatalf("on %s: %v", to.prefix, err)
			}
		}
	}
}

func TestDetachedAddressLeavesNoConnections(t *testing.T) {
	m := newTestHost(t)
	spec := publicSpec(1)
	former := spec.PublicIPv4
	g := m.boot(1, spec)
	g.connectTo(t, m.outside, outside4)
	m.outside.connectTo(t, g.namespace, former.String())
	spec.PublicIPv4 = netip.Addr{}
	m.ensure(1, spec)
	err := m.host.do(func() error {
		flows, err := netlink.ConntrackTableList(netlink.ConntrackTable, unix.AF_INET)
		for _, f := range flows {
			if addrOf(f.Forward.DstIP) == former || addrOf(f.Reverse.DstIP) == former {
				t.Errorf("the VM can still send from %s: %s", former, f)
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
