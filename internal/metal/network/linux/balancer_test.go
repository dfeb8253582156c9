//go:build integration

package linux

import (
	"errors"
	"net"
	"net/netip"
	"slices"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/wait"
)

// answerUDP replies to each datagram with text.
func (n *namespace) answerUDP(t *testing.T, local, text string) {
	var socket net.PacketConn
	err := n.do(func() (err error) {
		socket, err = net.ListenPacket("udp4", local)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })
	go func() {
		for {
			_, sender, err := socket.ReadFrom(make([]byte, 16))
			if err != nil {
				return
			}
			_, _ = socket.WriteTo([]byte(text), sender)
		}
	}()
}

func roundTrip(c net.Conn) (string, error) {
	_ = c.SetDeadline(time.Now().Add(wait.Timeout))
	if _, err := c.Write([]byte("?")); err != nil {
		return "", err
	}
	reply := make([]byte, 16)
	n, err := c.Read(reply)
	return string(reply[:n]), err
}

func TestLoadBalancerForwards(t *testing.T) {
	const public, source, slot = "192.0.2.100", "10.77.0.9", network.MaxVMSlot + 1
	m := newTestHost(t)
	both := []netip.Addr{addr("10.77.0.1"), addr("10.77.0.2")}
	first, second := both[:1], both[1:]
	clients := []*namespace{m.outside, m.host}
	for i, own := range []netip.Addr{addr("192.0.2.101"), {}} {
		link := m.ensure(i+1, metalv1.NetworkSpec{Egress: metalv1.EgressUplink, MeshIPv4: both[i], PublicIPv4: own})
		g := m.guest(i+1, link).static(link.Guest)
		g.serve(t, 8080)
		g.answerUDP(t, ":5353", both[i].String())
		clients = append(clients, g.namespace)
	}
	spec := metalv1.NetworkSpec{Egress: metalv1.EgressMesh, MeshIPv4: addr(source)}
	forward := func(backends, unreachable []netip.Addr, allowed ...string) {
		f := &network.Forwarding{Address: addr(public), AllowedSources: prefixes(allowed...)}
		for _, port := range []metalv1.LoadBalancerPort{{Protocol: "tcp", Port: 80, TargetPort: 8080}, {Protocol: "udp", Port: 53, TargetPort: 5353}} {
			f.Ports = append(f.Ports, network.ForwardedPort{LoadBalancerPort: port, Backends: backends, Unreachable: unreachable})
		}
		m.attach(network.Attachment{Slot: slot, Spec: spec, Forwarding: f})
	}
	dialUDP := func() net.Conn {
		c, err := m.outside.dial(t.Context(), "udp", public+":53")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		return c
	}
	wantReply := func(c net.Conn, backend netip.Addr) {
		t.Helper()
		if got, err := roundTrip(c); got != backend.String() {
			t.Fatalf("got %q, %v; want %s", got, err, backend)
		}
	}

	forward(both, nil)
	m.outside.mustNotReach(t, public, 80)
	for port, want := range map[uint16]error{8080: nil, 8081: syscall.ECONNREFUSED} {
		check, err := m.net.DialFrom(t.Context(), slot, addr(source), netip.AddrPortFrom(both[0], port))
		if !errors.Is(err, want) {
			t.Errorf("health check of port %d: got %v, want %v", port, err, want)
		} else if err == nil {
			check.Close()
		}
	}
	spec.PublicIPv4 = addr(public)
	forward(both, nil)
	m.outside.run(t, "ip neighbor flush all")
	for _, client := range clients {
		for range both {
			client.mustReach(t, public, 80, source)
		}
	}
	m.outside.mustNotReach(t, public, 8080)
	flow := dialUDP()
	wantReply(flow, both[0])
	wantReply(dialUDP(), both[1])

	// A TCP connection may finish on a former backend, even across a restart. A UDP flow moves.
	forward(first, nil)
	open, _, err := m.outside.connect(public, 80)
	if err != nil {
		t.Fatal(err)
	}
	defer open.Close()
	m.net.Close()
	m.start()
	if found, err := m.net.BalancerSlots(); err != nil || len(found) != 1 || !slices.Contains(found[slot], addr(public)) {
		t.Errorf("after a restart: %v, %v", found, err)
	}
	forward(second, nil)
	echoes(t, open)
	wantReply(flow, both[1])
	forward(second, first)
	if _, err := roundTrip(open); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("connection to an unreachable backend: %v", err)
	}

	forward(nil, nil)
	if _, err := m.outside.observedSource(public, 80); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("without backends: %v", err)
	}
	forward(both, nil, hostUplink4+"/32")
	m.host.mustReach(t, public, 80, source)
	m.outside.mustNotReach(t, public, 80)
}
