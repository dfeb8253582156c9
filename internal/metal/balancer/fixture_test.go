package balancer

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/testkit/bubble"
)

var (
	address            = netip.MustParseAddr("192.0.2.100")
	backendA, backendB = netip.MustParseAddr("10.64.1.1"), netip.MustParseAddr("10.64.1.2")
)

// lan simulates three hosts that run one load balancer. Its mutex guards the hosts too.
type lan struct {
	t     *testing.T
	mu    sync.Mutex
	hosts []*host
	// occupied is set while another machine has the address.
	occupied bool
	dead     []netip.Addr
}

// host implements Network.
type host struct {
	*lan
	mesh    netip.Addr
	manager *Manager
	stop    func()

	kernel  map[int]network.Attachment
	history []network.Attachment
	socket  *socket
	// unplugged cuts off the LAN and the mesh. noMesh cuts off only heartbeats, and noBackends only health checks.
	unplugged, noMesh, noBackends bool
	pathFault                     error
	failures, announced           int
}

func run(t *testing.T, test func(*testing.T, *lan)) {
	bubble.Test(t, func(t *testing.T) {
		l := &lan{t: t}
		for i := range byte(3) {
			l.hosts = append(l.hosts, &host{lan: l, mesh: netip.AddrFrom4([4]byte{10, 64, 0, i + 1}), kernel: map[int]network.Attachment{}})
		}
		for _, h := range l.hosts {
			h.start(h.config())
		}
		l.want(0)
		test(t, l)
	})
}

func (h *host) config() metalv1.LoadBalancer {
	lb := metalv1.LoadBalancer{
		ID: "web", Revision: 1, Address: address, MeshIPv4: h.mesh, Backends: []netip.Addr{backendA, backendB},
		Ports: []metalv1.LoadBalancerPort{{Protocol: "tcp", Port: 80, TargetPort: 80, CheckPort: 80}},
	}
	for _, other := range h.hosts {
		lb.Instances = append(lb.Instances, other.mesh)
	}
	return lb
}

func (h *host) start(configs ...metalv1.LoadBalancer) {
	m := New(h, slog.New(slog.DiscardHandler))
	m.Set(configs)
	ctx, cancel := context.WithCancel(h.t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = m.Run(ctx) })
	h.manager = m
	h.stop = func() {
		cancel()
		running.Wait()
	}
	h.t.Cleanup(h.stop)
}

func (l *lan) locked(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

// want checks which hosts answer for the address after the 15 seconds that a failover may take.
func (l *lan) want(owners ...int) {
	l.t.Helper()
	<-time.After(15 * time.Second)
	var got []int
	l.locked(func() { got = l.owners() })
	if !slices.Equal(got, owners) {
		l.t.Fatalf("hosts %v answer for the address, want %v", got, owners)
	}
}

func (l *lan) owners() (owners []int) {
	for i, h := range l.hosts {
		if !h.unplugged && h.kernel[network.MaxVMSlot+1].Spec.PublicIPv4 == address {
			owners = append(owners, i)
		}
	}
	return owners
}

func (h *host) port() (p network.ForwardedPort) {
	h.locked(func() { p = h.kernel[network.MaxVMSlot+1].Forwarding.Ports[0] })
	return p
}

func (h *host) Ensure(_ context.Context, a network.Attachment) (network.Link, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.failures > 0 {
		h.failures--
		return network.Link{}, errors.New("netlink failed")
	}
	h.kernel[a.Slot] = a
	h.history = append(h.history, a)
	return network.Link{}, nil
}

func (h *host) Remove(_ context.Context, slot int) error {
	h.locked(func() { delete(h.kernel, slot) })
	return nil
}

func (h *host) BalancerSlots() (map[int][]netip.Addr, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	slots := map[int][]netip.Addr{}
	for slot, a := range h.kernel {
		slots[slot] = []netip.Addr{a.Spec.MeshIPv4, a.Spec.PublicIPv4}
	}
	return slots, nil
}

func (h *host) ProbeAddress(_ context.Context, a netip.Addr) error {
	<-time.After(300 * time.Millisecond)
	h.mu.Lock()
	defer h.mu.Unlock()
	taken := h.occupied || slices.ContainsFunc(h.owners(), func(i int) bool { return h.hosts[i] != h })
	if taken && !h.unplugged {
		return &network.ConflictError{Address: a, Owner: "another machine"}
	}
	return nil
}

func (h *host) Announce(netip.Addr) error {
	h.locked(func() { h.announced++ })
	return nil
}

func (h *host) DialFrom(ctx context.Context, _ int, _ netip.Addr, target netip.AddrPort) (io.ReadWriteCloser, error) {
	var lost bool
	h.locked(func() { lost = h.noBackends || slices.Contains(h.dead, target.Addr()) })
	if lost {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	if target.Port() != 80 {
		return nil, syscall.ECONNREFUSED
	}
	conn, _ := net.Pipe()
	return conn, nil
}

func (h *host) ListenUDP(int, netip.AddrPort) (net.PacketConn, error) {
	s := &socket{host: h, packets: make(chan packet, 16), closed: make(chan struct{})}
	h.locked(func() { h.socket = s })
	return s, nil
}

func (*host) CheckConnected(int, []metalv1.BridgedNIC) error { return nil }
func (*host) Fault(int) error                                { return nil }
func (*host) AddressFault(netip.Addr) error                  { return nil }

func (h *host) PathFault(metalv1.NetworkSpec) (err error) {
	h.locked(func() { err = h.pathFault })
	return err
}

type packet struct {
	from netip.Addr
	data []byte
}

type socket struct {
	net.PacketConn
	host    *host
	packets chan packet
	closed  chan struct{}
}

func (s *socket) Close() error {
	close(s.closed)
	return nil
}

func (s *socket) ReadFrom(data []byte) (int, net.Addr, error) {
	select {
	case p := <-s.packets:
		return copy(data, p.data), &net.UDPAddr{IP: p.from.AsSlice()}, nil
	case <-s.closed:
		return 0, nil, net.ErrClosed
	}
}

func (s *socket) WriteTo(data []byte, to net.Addr) (int, error) {
	s.host.mu.Lock()
	defer s.host.mu.Unlock()
	connected := func(h *host) bool { return !h.unplugged && !h.noMesh && h.socket != nil }
	for _, h := range s.host.hosts {
		if h.mesh == to.(*net.UDPAddr).AddrPort().Addr() && connected(h) && connected(s.host) {
			select {
			case h.socket.packets <- packet{s.host.mesh, data}:
			default:
			}
		}
	}
	return len(data), nil
}
