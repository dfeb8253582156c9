//go:build integration

package linux

import (
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/vishvananda/netlink"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

// connectTo returns both ends of a TCP connection to an address of the other namespace. It uses a
// new port each time, because a process that a parallel test forks can keep a closed listener open.
func (n *namespace) connectTo(t *testing.T, other *namespace, address string) (client, server net.Conn) {
	t.Helper()
	var l net.Listener
	if err := other.do(func() (err error) { l, err = net.Listen("tcp", ":0"); return err }); err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	_, port, _ := net.SplitHostPort(l.Addr().String())
	client, err := n.dial(t.Context(), "tcp", net.JoinHostPort(address, port))
	if err == nil {
		_ = l.(*net.TCPListener).SetDeadline(time.Now().Add(wait.Timeout))
		server, err = l.Accept()
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close(); server.Close() })
	return client, server
}

func (n *namespace) awaitUnansweredSYN(t *testing.T) {
	t.Helper()
	wait.Until(t, "a handshake is pending", func() (flows []*netlink.ConntrackFlow, pending bool) {
		err := n.do(func() (err error) {
			flows, err = netlink.ConntrackTableList(netlink.ConntrackTable, syscall.AF_INET)
			return err
		})
		return flows, err == nil && slices.ContainsFunc(flows, isUnansweredSYN)
	})
}

func TestOmittedConnectionsAreLogged(t *testing.T) {
	m := newTestHost(t)
	var log testkit.Buffer
	m.net.Log = slog.New(slog.NewTextHandler(&log, nil))
	spec := metalv1.NetworkSpec{Egress: metalv1.EgressUplink, PublicIPv4: netip.MustParseAddr("192.0.2.50")}
	m.ensure(1, spec)
	var all []network.Connection
	for i := range uint16(network.MaxConnections + 1) {
		all = append(all, network.Connection{
			Protocol: syscall.IPPROTO_TCP, TimeoutSeconds: 86400, Guest: netip.AddrPortFrom(guest4, 80),
			External: netip.AddrPortFrom(spec.PublicIPv4, 80), Remote: netip.AddrPortFrom(netip.MustParseAddr(outside4), 1024+i),
		})
	}
	all[0].TimeoutSeconds = 3600
	for _, batch := range [][]network.Connection{all[:1], all[1:]} {
		if err := m.net.RestoreConnections(1, spec, batch); err != nil {
			t.Fatal(err)
		}
	}
	moved, err := m.net.Connections(1, spec)
	if err != nil || len(moved) != network.MaxConnections {
		t.Fatalf("got %d connections, %v", len(moved), err)
	}
	for _, c := range moved {
		if c.Remote == all[0].Remote {
			t.Error("kept the connection that expires first")
		}
	}
	if !strings.Contains(log.String(), "omitted=1") {
		t.Errorf("log lacks the omitted connection: %s", log.String())
	}
}

// The VM moves to other slots of one host, which therefore also has stale entries for it.
func TestConnectionsSurviveMove(t *testing.T) {
	const public, mesh4, mesh6, peer4, peer6 = "192.0.2.50", "100.64.1.1", "fd00:f1ee::1", "100.64.1.2", "fd00:f1ee::2"
	m, addr := newTestHost(t), netip.MustParseAddr
	link := m.ensure(9, metalv1.NetworkSpec{Egress: metalv1.EgressMesh, MeshIPv4: addr(peer4), MeshIPv6: addr(peer6)})
	peer := m.guest(9, link).static(link.Guest).namespace
	spec := metalv1.NetworkSpec{Egress: metalv1.EgressUplink, PublicIPv4: addr(public), MeshIPv4: addr(mesh4), MeshIPv6: addr(mesh6)}
	link = m.ensure(1, spec)
	g := m.guest(1, link).static(link.Guest)

	conns := map[string][2]net.Conn{}
	for _, c := range []struct {
		from, to *namespace
		address  string
	}{
		{m.outside, g.namespace, public}, {peer, g.namespace, mesh4}, {peer, g.namespace, mesh6},
		{g.namespace, m.outside, outside4}, {g.namespace, peer, peer4}, {g.namespace, peer, peer6},
	} {
		client, server := c.from.connectTo(t, c.to, c.address)
		conns["the client of "+c.address] = [2]net.Conn{client, server}
		client, server = c.from.connectTo(t, c.to, c.address)
		conns["the server at "+c.address] = [2]net.Conn{server, client}
	}

	// From now on, the firewall admits only established connections.
	spec.Firewall.Enabled = true
	for slot := 1; slot < 3; slot++ {
		moved, err := m.net.Connections(slot, spec)
		if err != nil || len(moved) != len(conns) {
			t.Fatalf("want %d connections: %v, %v", len(conns), moved, err)
		}
		g.unplug()
		if err := m.net.Remove(t.Context(), slot); err != nil {
			t.Fatal(err)
		}
		next := attachmentOf(slot+1, spec)
		next.MAC, next.Standby = link.Guest.MAC, true
		m.attach(next)
		for _, ends := range [][3]string{
			{mesh4, peer4, outside4}, {peer4, mesh4, outside4}, {mesh4, mesh4, "168.63.129.16"}, {mesh6, mesh6, "fd00:ec2::254%x"},
		} {
			at := func(i int) netip.AddrPort { return netip.AddrPortFrom(addr(ends[i]), 80) }
			forged := network.Connection{Protocol: moved[0].Protocol, Guest: at(0), External: at(1), Remote: at(2), TimeoutSeconds: 60}
			if m.net.RestoreConnections(next.Slot, spec, []network.Connection{forged}) == nil {
				t.Errorf("restored %v", forged)
			}
		}
		if err := m.net.RestoreConnections(next.Slot, spec, moved); err != nil {
			t.Fatal(err)
		}
		next.Standby = false
		g.plug(m.attach(next))

		for first, ends := range conns {
			for i, from := range ends {
				_ = ends[1-i].SetDeadline(time.Now().Add(wait.Timeout))
				_, _ = fmt.Fprint(from, "x")
				if _, err := io.ReadFull(ends[1-i], make([]byte, 1)); err != nil {
					t.Fatalf("move %d, after which %s sent first: %v", slot, first, err)
				}
			}
		}
	}
}
