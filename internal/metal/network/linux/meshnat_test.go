//go:build integration

package linux

import (
	"net"
	"net/netip"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestGuestWithoutMeshAddress(t *testing.T) {
	const public, mesh4, peer4 = "192.0.2.50", "100.64.1.1", "100.64.1.2"
	m := newTestHost(t)
	link := m.ensure(9, metalv1.NetworkSpec{Egress: metalv1.EgressMesh, MeshIPv4: addr(peer4)})
	peer := m.guest(9, link)
	peer.run(t, "sysctl -qw net.ipv4.conf.all.arp_ignore=2; ip addr add "+peer4+"/32 dev eth0; ip addr add 198.18.0.2/30 dev eth0")
	peer.run(t, "ip route add default via 198.18.0.1")
	peer.serve(t, 80)
	spec := metalv1.NetworkSpec{Egress: metalv1.EgressUplink, PublicIPv4: addr(public), MeshIPv4: addr(mesh4)}
	spec.Firewall = metalv1.Firewall{
		Enabled: true,
		Ingress: []metalv1.FirewallRule{{Protocol: "tcp", Ports: "80-65535", Prefixes: prefixes("0.0.0.0/0")}},
		Egress:  []metalv1.FirewallRule{{Protocol: "tcp", Prefixes: prefixes(peer4 + "/32")}},
	}
	link = m.ensure(1, spec)
	g := m.guest(1, link)
	g.serve(t, 22)
	g.serve(t, 80)
	g.run(t, "ip addr add 198.18.0.2/30 dev eth0; ip route add default via 198.18.0.1")
	arrivesAt := func(from, to *guest, address string) netip.Addr {
		_, server := from.connectTo(t, to.namespace, address)
		return addrOf(server.LocalAddr().(*net.TCPAddr).IP)
	}

	// The first SYN precedes the translation.
	open, source, err := peer.connect(mesh4, 80)
	if err != nil || source != peer4 {
		t.Fatalf("source = %q, %v; want %s", source, err, peer4)
	}
	defer open.Close()
	g.mustReach(t, peer4, 80, mesh4)
	g.mustReach(t, mesh4, 80, mesh4)
	m.outside.mustReach(t, public, 80, outside4)
	peer.mustNotReach(t, mesh4, 22)
	if got := arrivesAt(g, peer, peer4); got != addr(peer4) {
		t.Errorf("a guest that has its mesh address is reached at %s", got)
	}

	g.unplug()
	m.net.Close()
	m.start()
	m.ensure(1, spec)
	if !m.net.attachment(1).ns.hasMeshNAT() {
		t.Error("a restart ended the translation")
	}

	moved, err := m.net.Connections(1, spec)
	if err != nil {
		t.Fatal(err)
	}
	if err := m.net.Remove(t.Context(), 1); err != nil {
		t.Fatal(err)
	}
	next := attachmentOf(2, spec)
	next.MAC, next.Standby = link.Guest.MAC, true
	m.attach(next)
	if err := m.net.RestoreConnections(2, spec, moved); err != nil {
		t.Fatal(err)
	}
	next.Standby = false
	g.plug(m.attach(next))
	echoes(t, open)
	peer.mustReach(t, mesh4, 80, peer4)

	// This handshake is pending when the translation ends. Only the private address can complete it.
	var private net.Listener
	err = g.do(func() (err error) {
		private, err = net.Listen("tcp", netip.AddrPortFrom(guest4, 81).String())
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	defer private.Close()
	g.run(t, "ip rule add ipproto tcp sport 81 blackhole")
	connected := make(chan error, 1)
	go func() {
		c, err := peer.dial(t.Context(), "tcp", mesh4+":81")
		if err == nil {
			c.Close()
		}
		connected <- err
	}()
	m.net.attachment(2).ns.awaitUnansweredSYN(t)

	g.run(t, "ip addr add "+mesh4+"/32 dev eth0")
	wait.Until(t, "the translation ends", func() (netip.Addr, bool) {
		got := arrivesAt(peer, g, mesh4)
		return got, got == addr(mesh4)
	})
	echoes(t, open)
	g.run(t, "ip rule del ipproto tcp sport 81 blackhole")
	if err := <-connected; err != nil {
		t.Errorf("a pending handshake did not keep its destination: %v", err)
	}
}
