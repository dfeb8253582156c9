// Package balancer runs a host's instances of load balancers.
//
// The kernel forwards the traffic, even while metald is down. This package checks the backends, and elects
// the instance that answers for the address. Instances exchange heartbeats through the mesh, so a failover
// needs no server. One takes the address only if nothing answers for it on the LAN, so neither a restart
// of metald nor a fault of the mesh gives the address two owners.
package balancer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// retryInterval is roughly how soon a failed removal or claim is repeated.
const retryInterval = 2 * time.Second

// Network is the host's network. Package linux implements and documents it.
type Network interface {
	Ensure(context.Context, network.Attachment) (network.Link, error)
	Remove(ctx context.Context, slot int) error
	BalancerSlots() (map[int][]netip.Addr, error)

	ProbeAddress(context.Context, netip.Addr) error
	Announce(netip.Addr) error
	DialFrom(ctx context.Context, slot int, source netip.Addr, target netip.AddrPort) (io.ReadWriteCloser, error)
	ListenUDP(slot int, local netip.AddrPort) (net.PacketConn, error)

	Fault(slot int) error
	CheckConnected(slot int, nics []metalv1.BridgedNIC) error
	PathFault(metalv1.NetworkSpec) error
	AddressFault(netip.Addr) error
}

// Manager runs the instances of one host. It is safe for concurrent use.
type Manager struct {
	network Network
	logger  *slog.Logger
	wanted  atomic.Pointer[[]metalv1.LoadBalancer]
	changed chan struct{}
	// leftovers has the slots to remove. It belongs to Run, and is nil until adopt has succeeded.
	leftovers map[int]bool

	// Only Run changes instances, which is keyed by slot.
	mu        sync.Mutex
	instances map[int]*instance
}

// New returns a Manager without load balancers. Call Set before Run, which removes all others.
func New(n Network, logger *slog.Logger) *Manager {
	m := &Manager{network: n, logger: logger, changed: make(chan struct{}, 1), instances: map[int]*instance{}}
	m.Set(nil)
	return m
}

// Set replaces the load balancers, which must pass [network.ValidateLoadBalancers]. It does not block.
func (m *Manager) Set(all []metalv1.LoadBalancer) {
	m.wanted.Store(&all)
	signal(m.changed)
}

// Wanted returns the argument of the last call to Set.
func (m *Manager) Wanted() []metalv1.LoadBalancer { return *m.wanted.Load() }

// Reports returns the state of each instance, including those that have yet to be removed.
func (m *Manager) Reports() (reports []metalv1.LoadBalancerReport) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, slot := range slices.Sorted(maps.Keys(m.instances)) {
		reports = append(reports, *m.instances[slot].report.Load())
	}
	return reports
}

// Run runs the instances until ctx is done. The active ones keep forwarding after it returns.
func (m *Manager) Run(ctx context.Context) error {
	var retry <-chan time.Time
	for {
		select {
		case <-m.changed:
		case <-retry:
		case <-ctx.Done():
			for _, in := range m.instances {
				in.stop()
			}
			return nil
		}
		if err := m.reconcile(ctx); err != nil {
			m.logger.WarnContext(ctx, "failed to apply the list of load balancers; retrying", "error", err)
			retry = time.After(retryInterval)
		}
	}
}

func (m *Manager) reconcile(ctx context.Context) error {
	wanted := m.Wanted()
	if m.leftovers == nil {
		if err := m.adopt(ctx, wanted); err != nil {
			return err
		}
	}
	missing := slices.Clone(wanted)
	for slot, in := range m.instances {
		i := slices.IndexFunc(missing, in.canRun)
		if i >= 0 && !m.leftovers[slot] {
			in.update(missing[i])
			missing = slices.Delete(missing, i, i+1)
			continue
		}
		in.stop()
		m.leftovers[slot] = true
	}
	err := m.removeLeftovers(ctx)
	slot := network.MaxVMSlot + 1
	for _, lb := range missing {
		for m.instances[slot] != nil || m.leftovers[slot] {
			slot++
		}
		m.start(ctx, slot, lb, false)
	}
	return err
}

// adopt resumes those of wanted that an earlier process has left in the kernel, and marks the rest as leftovers.
func (m *Manager) adopt(ctx context.Context, wanted []metalv1.LoadBalancer) error {
	slots, err := m.network.BalancerSlots()
	if err != nil {
		return fmt.Errorf("find existing load balancers: %w", err)
	}
	m.leftovers = map[int]bool{}
	for slot, routed := range slots {
		i := slices.IndexFunc(wanted, func(lb metalv1.LoadBalancer) bool { return slices.Contains(routed, lb.MeshIPv4) })
		if i < 0 {
			m.leftovers[slot] = true
			continue
		}
		m.start(ctx, slot, wanted[i], slices.Contains(routed, wanted[i].Address))
	}
	return nil
}

func (m *Manager) removeLeftovers(ctx context.Context) (errs error) {
	for slot := range m.leftovers {
		if err := m.network.Remove(ctx, slot); err != nil {
			errs = errors.Join(errs, err)
			continue
		}
		delete(m.leftovers, slot)
		m.mu.Lock()
		delete(m.instances, slot)
		m.mu.Unlock()
	}
	return errs
}

func (m *Manager) start(ctx context.Context, slot int, lb metalv1.LoadBalancer, active bool) {
	in := startInstance(ctx, m.network, m.logger.With("address", lb.Address), slot, lb, active)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.instances[slot] = in
}

// signal wakes the receiver of c, which has a buffer of one, without blocking.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
