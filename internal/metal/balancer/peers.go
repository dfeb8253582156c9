package balancer

import (
	"context"
	"encoding/binary"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
)

// peers exchanges heartbeats with the other instances of a load balancer.
type peers struct {
	socket   net.PacketConn
	config   func() *metalv1.LoadBalancer
	openedAt time.Time

	mu    sync.Mutex
	heard map[netip.Addr]receivedHeartbeat
}

type receivedHeartbeat struct {
	heartbeat
	at time.Time
}

func newPeers(socket net.PacketConn, config func() *metalv1.LoadBalancer) *peers {
	return &peers{socket: socket, config: config, openedAt: time.Now(), heard: map[netip.Addr]receivedHeartbeat{}}
}

// send ignores errors, which are the same as lost packets.
func (p *peers) send(own heartbeat) {
	data, _ := binary.Append(nil, binary.BigEndian, own)
	lb := p.config()
	for _, address := range lb.Instances {
		if address != lb.MeshIPv4 {
			_, _ = p.socket.WriteTo(data, net.UDPAddrFromAddrPort(netip.AddrPortFrom(address, heartbeatPort)))
		}
	}
}

// receive records heartbeats, and signals changed for each that has news. It closes the socket when ctx is done.
func (p *peers) receive(ctx context.Context, changed chan<- struct{}) {
	context.AfterFunc(ctx, func() { _ = p.socket.Close() })
	data := make([]byte, binary.Size(heartbeat{}))
	for {
		size, sender, err := p.socket.ReadFrom(data)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err == nil && p.record(sender.(*net.UDPAddr).AddrPort().Addr().Unmap(), data[:size]) {
			signal(changed)
		}
	}
}

func (p *peers) record(sender netip.Addr, data []byte) (changed bool) {
	var h heartbeat
	if _, err := binary.Decode(data, binary.BigEndian, &h); err != nil || !slices.Contains(p.config().Instances, sender) {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	changed = p.heard[sender].heartbeat != h
	p.heard[sender] = receivedHeartbeat{h, time.Now()}
	return changed
}

// election returns the state of the election, without the instance's own heartbeat.
func (p *peers) election() election {
	lb := p.config()
	e := election{self: lb.MeshIPv4, order: lb.Instances, peers: map[netip.Addr]heartbeat{}, listened: time.Since(p.openedAt) >= peerTimeout}
	p.mu.Lock()
	defer p.mu.Unlock()
	for address, last := range p.heard {
		if time.Since(last.at) < peerTimeout && slices.Contains(lb.Instances, address) {
			e.peers[address] = last.heartbeat
		} else {
			delete(p.heard, address)
		}
	}
	return e
}
