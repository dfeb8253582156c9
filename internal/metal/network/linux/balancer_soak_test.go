//go:build integration && soak

//soak:part host-faults

package linux

import (
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// keepConnecting calls change while many clients open connections to an echo server, so that some are in the
// middle of their handshakes. Every connection must work.
func (n *namespace) keepConnecting(t *testing.T, address string, port int, change func()) {
	const clients = 32
	exchange := func() {
		c, _, err := n.connect(address, port)
		if err != nil {
			t.Error(err)
			return
		}
		defer c.Close()
		_ = c.(*net.TCPConn).SetLinger(0) // TIME_WAIT could use up the ports
		echoes(t, c)
	}
	var changed atomic.Bool
	var started, running sync.WaitGroup
	defer running.Wait()
	defer changed.Store(true)
	started.Add(clients)
	for range clients {
		running.Go(func() {
			exchange()
			started.Done()
			for !changed.Load() {
				exchange()
			}
		})
	}
	started.Wait()
	change()
}

func TestLoadBalancerRemovesBackendDuringHandshakes(t *testing.T) {
	const public, slot = "192.0.2.100", network.MaxVMSlot + 1
	m := newTestHost(t)
	backends := []netip.Addr{addr("10.77.0.1"), addr("10.77.0.2")}
	var guests []*guest
	for i, backend := range backends {
		link := m.ensure(i+1, metalv1.NetworkSpec{Egress: metalv1.EgressMesh, MeshIPv4: backend})
		g := m.guest(i+1, link).static(link.Guest)
		g.serve(t, 80)
		guests = append(guests, g)
	}
	forwardTo := func(backend netip.Addr) {
		port := network.ForwardedPort{
			LoadBalancerPort: metalv1.LoadBalancerPort{Protocol: "tcp", Port: 80, TargetPort: 80},
			Backends:         []netip.Addr{backend},
		}
		m.attach(network.Attachment{
			Slot:       slot,
			Spec:       metalv1.NetworkSpec{Egress: metalv1.EgressMesh, MeshIPv4: addr("10.77.0.9"), PublicIPv4: addr(public)},
			Forwarding: &network.Forwarding{Address: addr(public), Ports: []network.ForwardedPort{port}},
		})
	}

	// A former backend that responds completes the handshakes that it has begun.
	forwardTo(backends[0])
	for range 20 {
		m.outside.keepConnecting(t, public, 80, func() { forwardTo(backends[1]) })
		m.outside.keepConnecting(t, public, 80, func() { forwardTo(backends[0]) })
	}

	// If it is silent, the client's retransmissions go to another backend.
	guests[0].unplug()
	connected := make(chan error, 1)
	go func() {
		_, err := m.outside.observedSource(public, 80)
		connected <- err
	}()
	m.net.attachment(slot).ns.awaitUnansweredSYN(t)
	forwardTo(backends[1])
	if err := <-connected; err != nil {
		t.Errorf("a client stayed with a silent backend: %v", err)
	}
}
