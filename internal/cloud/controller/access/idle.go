package access

import (
	"context"
	"reflect"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

const (
	// idleTimeout outlasts a round of etcd probes, which visit one control-plane machine at a time.
	idleTimeout = 90 * time.Second
	// pingTimeout is how long an idle connection has to show that it still works.
	pingTimeout = time.Second
)

// peer is what a connection was verified against. The connection is never reestablished, so that
// verification holds for as long as it works.
type peer struct {
	tenant, address string
	identity        cloudv1.Identity
	certificate     []byte // our client certificate, which the machine checks only during the handshake
}

type idleClient struct {
	peer   peer
	client *machineapi.Client
	timer  *time.Timer
}

// idleClients holds at most one unused client for each machine. It keeps none until
// [Cache.ReuseConnections] creates the map.
type idleClients struct {
	mu      sync.Mutex
	clients map[string]*idleClient // by machine name
}

// take returns a working client for the named machine, which the caller then owns, or nil.
func (p *idleClients) take(ctx context.Context, machine string, want peer) *machineapi.Client {
	p.mu.Lock()
	idle := p.clients[machine]
	delete(p.clients, machine)
	p.mu.Unlock()
	if idle == nil {
		return nil
	}
	idle.timer.Stop()
	if reflect.DeepEqual(idle.peer, want) {
		ctx, cancel := context.WithTimeout(ctx, pingTimeout)
		defer cancel()
		if _, err := idle.client.Status(ctx); err == nil {
			return idle.client
		}
	}
	idle.client.Close()
	return nil
}

// put keeps client for a later take. It closes client instead if reuse is disabled or the machine
// already has an idle client.
func (p *idleClients) put(machine string, verified peer, client *machineapi.Client) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.clients == nil || p.clients[machine] != nil {
		client.Close()
		return
	}
	idle := &idleClient{peer: verified, client: client}
	idle.timer = time.AfterFunc(idleTimeout, func() { p.drop(func(other *idleClient) bool { return other == idle }) })
	p.clients[machine] = idle
}

func (p *idleClients) drop(match func(*idleClient) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for machine, idle := range p.clients {
		if match(idle) {
			idle.timer.Stop()
			idle.client.Close()
			delete(p.clients, machine)
		}
	}
}

// ReuseConnections makes [Cache.Call] keep its connections for later calls, which spares those a TLS
// handshake. Call it before the first use of the cache, and [Cache.Close] after the last.
func (c *Cache) ReuseConnections() { c.idle.clients = map[string]*idleClient{} }

// Close closes the idle connections.
func (c *Cache) Close() { c.idle.drop(func(*idleClient) bool { return true }) }
