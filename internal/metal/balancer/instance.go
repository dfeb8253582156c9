package balancer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/network"
)

// announcements is how many heartbeats repeat the announcement of the address, in case one is lost.
const announcements = 3

// yieldTime is long enough for a standby that keeps probing to find the address free and take it.
const yieldTime = 3 * retryInterval

var (
	errIsolated = errors.New("the host reaches neither a healthy backend nor another instance through the mesh")
	errCutOff   = errors.New("the host reaches neither most backends nor most instances through the mesh")
)

// instance is one load balancer on this host.
type instance struct {
	network Network
	logger  *slog.Logger
	slot    int

	wanted  atomic.Pointer[metalv1.LoadBalancer]
	checked atomic.Pointer[checkedConfig]
	report  atomic.Pointer[metalv1.LoadBalancerReport]
	// wake and recheck interrupt the pauses of run and runChecks.
	wake, recheck chan struct{}
	cancel        context.CancelFunc
	workers       sync.WaitGroup

	// The remaining fields belong to run. peers is nil until the namespace exists.
	peers   *peers
	own     heartbeat
	applied network.Attachment
	// failures counts the failed calls to Ensure since the last successful one.
	failures int
	// err is the last failure to configure the network or to claim the address. It holds until retryAt.
	err               error
	retryAt           time.Time
	announcementsLeft int
	// heard is the number of live peers in the last step.
	heard int
}

// checkedConfig is a configuration whose backends have all been checked. Only such a one is applied, so that
// neither a change nor a restart interrupts the traffic.
type checkedConfig struct {
	revision   int64
	forwarding *network.Forwarding
	failed     []metalv1.FailedCheck
}

func startInstance(ctx context.Context, n Network, logger *slog.Logger, slot int, lb metalv1.LoadBalancer, active bool) *instance {
	in := &instance{
		network: n, logger: logger, slot: slot, own: heartbeat{Active: active, Eligible: active},
		wake: make(chan struct{}, 1), recheck: make(chan struct{}, 1),
	}
	in.wanted.Store(&lb)
	in.report.Store(&metalv1.LoadBalancerReport{ID: lb.ID, Active: active})
	ctx, in.cancel = context.WithCancel(ctx)
	in.workers.Go(func() { in.run(ctx) })
	return in
}

// stop leaves the kernel's state as it is.
func (in *instance) stop() {
	in.cancel()
	in.workers.Wait()
}

// canRun reports whether lb can be passed to update.
func (in *instance) canRun(lb metalv1.LoadBalancer) bool {
	old := in.wanted.Load()
	return lb.ID == old.ID && lb.Address == old.Address && lb.MeshIPv4 == old.MeshIPv4
}

func (in *instance) update(lb metalv1.LoadBalancer) {
	if !reflect.DeepEqual(in.wanted.Swap(&lb), &lb) {
		signal(in.recheck)
		signal(in.wake)
	}
}

func (in *instance) run(ctx context.Context) {
	ticker := time.NewTicker(heartbeatInterval)
	defer ticker.Stop()
	for ticked := true; ctx.Err() == nil; {
		lb, before := in.wanted.Load(), in.own
		in.step(ctx, lb)
		if in.own.Active != before.Active {
			in.logger.InfoContext(ctx, "the role of a load balancer has changed", "active", in.own.Active, "term", in.own.Term)
			signal(in.recheck)
		}
		// A standby cannot tell whether it is eligible before its first checks.
		known := in.own.Active || in.checked.Load() != nil
		if in.peers != nil && known && (ticked || in.own != before) {
			in.peers.send(in.own)
		}
		if ticked && in.announcementsLeft > 0 {
			in.announcementsLeft--
			if err := in.network.Announce(lb.Address); err != nil {
				in.logger.WarnContext(ctx, "failed to announce the address of a load balancer", "error", err)
			}
		}
		select {
		case <-ticker.C:
			ticked = true
		case <-in.wake:
			ticked = false
		case <-ctx.Done():
		}
	}
}

// step takes or gives up the address, applies the results of the health checks, and reports.
func (in *instance) step(ctx context.Context, lb *metalv1.LoadBalancer) {
	if in.peers == nil {
		if err := in.open(ctx, lb); err != nil {
			in.own.Active = false // so that the next attempt repairs the namespace
			in.report.Store(&metalv1.LoadBalancerReport{ID: lb.ID, Error: faultOf(err)})
			return
		}
	}
	config := in.checked.Load()
	if config == nil {
		return
	}
	if time.Now().After(in.retryAt) {
		in.err = nil
	}
	e := in.peers.election()
	// The others may be dead instead. This instance then takes the address again, provisionally, and so yields only once.
	if in.own.Active && !in.own.Provisional && cutOff(e, config.forwarding) {
		in.own.Active = false
		in.err = errCutOff
		in.retryAt = time.Now().Add(yieldTime)
	}
	obstacle := in.obstacle(lb, config, e)
	in.own.Eligible = obstacle == nil
	in.follow(e)
	e.own = in.own
	if !e.wins() {
		in.own.Active = false
	} else if !in.own.Active && in.err == nil {
		in.claim(ctx, lb.Address, e.inMinority())
	}
	if err := in.apply(ctx, lb, config.forwarding); err != nil {
		in.fail(err)
	}
	fault := cmp.Or(obstacle, in.err, in.network.Fault(in.slot), in.network.AddressFault(lb.Address))
	in.report.Store(&metalv1.LoadBalancerReport{
		ID: lb.ID, Revision: config.revision, Active: in.own.Active, Term: in.own.Term, FailedChecks: config.failed, Error: faultOf(fault),
	})
}

// open creates the namespace unless it is serving, and starts the heartbeats and health checks in it.
func (in *instance) open(ctx context.Context, lb *metalv1.LoadBalancer) error {
	if !in.own.Active {
		if err := in.apply(ctx, lb, &network.Forwarding{Address: lb.Address}); err != nil {
			return err
		}
	}
	socket, err := in.network.ListenUDP(in.slot, netip.AddrPortFrom(lb.MeshIPv4, heartbeatPort))
	if err != nil {
		return fmt.Errorf("listen for heartbeats: %w", err)
	}
	in.peers = newPeers(socket, in.wanted.Load)
	in.workers.Go(func() { in.peers.receive(ctx, in.wake) })
	in.workers.Go(func() { in.runChecks(ctx) })
	return nil
}

// obstacle returns why another instance should serve, or nil.
func (in *instance) obstacle(lb *metalv1.LoadBalancer, config *checkedConfig, e election) error {
	if err := in.network.PathFault(networkSpec(lb, true)); err != nil {
		return err
	}
	// Only a fault that a repair has failed to clear counts. A connection limit would follow the address.
	if in.network.Fault(in.slot) != nil {
		if err := in.network.CheckConnected(in.slot, nil); err != nil {
			return err
		}
	}
	hasBackend := slices.ContainsFunc(config.forwarding.Ports, func(p network.ForwardedPort) bool { return len(p.Backends) > 0 })
	// Without backends, no peer could do better, and the owner may be waiting for the address before it creates any.
	if e.isolated() && !hasBackend && len(lb.Backends) > 0 {
		return errIsolated
	}
	// The peers would find the same conflict, and disturb each other's probes.
	if _, taken := errors.AsType[*network.ConflictError](in.err); taken {
		return nil
	}
	// Giving up the address breaks its connections, so one failure is not enough.
	if in.own.Active && in.failures < maxFailures {
		return nil
	}
	return in.err
}

// cutOff reports whether most instances and most backends are silent. The remaining backends may pass their
// checks although they have lost their quorum. Silent instances alone may only be restarting.
func cutOff(e election, f *network.Forwarding) bool {
	mostlySilent := func(p network.ForwardedPort) bool { return len(p.Unreachable) > len(p.Backends) }
	return e.listened && e.inMinority() && slices.ContainsFunc(f.Ports, mostlySilent)
}

// follow learns from the peers' heartbeats.
func (in *instance) follow(e election) {
	contested := false
	for _, peer := range e.peers {
		contested = contested || peer.Active
		if !in.own.Active {
			in.own.Term = max(in.own.Term, peer.Term)
		}
	}
	if !contested && e.hearsAll() {
		in.own.Provisional = false
	}
	// A peer that returns may have misled the neighbors, even if it has given way since.
	returned := len(e.peers) > in.heard
	if in.own.Active && (contested || returned) {
		in.announcementsLeft = announcements
	}
	in.heard = len(e.peers)
}

func (in *instance) claim(ctx context.Context, address netip.Addr, inMinority bool) {
	if err := in.network.ProbeAddress(ctx, address); err != nil {
		in.fail(err)
		return
	}
	in.own.Active = true
	in.own.Term++
	in.own.Provisional = inMinority
	in.announcementsLeft = announcements
}

func (in *instance) fail(err error) {
	in.err = err
	// Two instances that probe at the same moment each see a conflict.
	in.retryAt = time.Now().Add(retryInterval/2 + rand.N(retryInterval))
}

// apply configures the network if anything has changed. The network repairs drift by itself.
func (in *instance) apply(ctx context.Context, lb *metalv1.LoadBalancer, f *network.Forwarding) error {
	want := network.Attachment{ID: lb.ID, Slot: in.slot, Spec: networkSpec(lb, in.own.Active), Forwarding: f}
	if in.failures == 0 && reflect.DeepEqual(want, in.applied) {
		return nil
	}
	if _, err := in.network.Ensure(ctx, want); err != nil {
		in.failures++
		return err
	}
	in.failures = 0
	in.applied = want
	return nil
}

func networkSpec(lb *metalv1.LoadBalancer, active bool) metalv1.NetworkSpec {
	spec := metalv1.NetworkSpec{Egress: metalv1.EgressMesh, MeshIPv4: lb.MeshIPv4}
	if active {
		spec.PublicIPv4 = lb.Address
	}
	return spec
}

func (in *instance) runChecks(ctx context.Context) {
	dial := func(ctx context.Context, target netip.AddrPort) (io.ReadWriteCloser, error) {
		return in.network.DialFrom(ctx, in.slot, in.wanted.Load().MeshIPv4, target)
	}
	var state health
	resumed := in.report.Load().Active
	for round := 1; ; round++ {
		lb, start := in.wanted.Load(), time.Now()
		state = state.next(ctx, lb, dial)
		if ctx.Err() != nil {
			return // the results of interrupted checks must not be applied
		}
		forwarding, failed := state.forwarding(lb)
		if resumed && len(failed) > 0 && round < maxFailures {
			continue // the backend may have been healthy before the restart
		}
		in.checked.Store(&checkedConfig{lb.Revision, forwarding, failed})
		signal(in.wake)
		interval := standbyCheckInterval
		if in.report.Load().Active || len(failed) > 0 {
			interval = checkInterval
		}
		select {
		case <-time.After(interval - time.Since(start)):
		case <-in.recheck:
		case <-ctx.Done():
			return
		}
	}
}

func faultOf(err error) *metalv1.Fault {
	if err == nil {
		return nil
	}
	if conflict, ok := errors.AsType[*network.ConflictError](err); ok {
		return new(conflict.Fault())
	}
	return &metalv1.Fault{Code: metalv1.CodeUnavailable, Message: err.Error()}
}
