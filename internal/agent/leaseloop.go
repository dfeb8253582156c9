package agent

import (
	"context"
	"maps"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	agentapi "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/agent/engine"
)

const (
	// leaseRetry is the delay after a request that failed or was refused.
	leaseRetry = time.Second
	// leaseTimeout leaves time for several requests before a lease ends.
	leaseTimeout = 8 * time.Second
	// releaseTimeout bounds the request of an agent that is exiting.
	releaseTimeout = 2 * time.Second
)

// leaseLoop keeps the leases of the node's replicas. A node without replicas sends nothing.
func (a *agent) leaseLoop(ctx context.Context) {
	var last LeaseRound
	var due time.Time
	for ctx.Err() == nil {
		round := a.core.LeaseRequest(false)
		if len(round.Leases) == 0 {
			waitUntil(ctx, time.Time{}, a.leases)
			continue
		}
		if slices.Equal(round.Leases, last.Leases) && time.Now().Before(due) {
			waitUntil(ctx, due, a.leases)
			continue
		}
		response, err := a.link.leases(ctx, round.LeaseRequest)
		if err != nil {
			a.config.Logger.WarnContext(ctx, "failed to renew leases; replicas stop when theirs run out", "error", err)
			a.awaitHub(ctx)
			continue
		}
		a.core.LeaseResponse(round, *response)
		a.driver.extendLeases()
		a.driver.wake()
		last = round
		due = time.Now().Add(agentv1.LeaseRenewInterval)
		if slices.ContainsFunc(response.Results, func(r agentv1.LeaseResult) bool { return !r.Granted }) {
			due = time.Now().Add(leaseRetry)
		}
	}
}

// awaitHub sends empty requests until one gets a response; see [agentv1.LeaseRequest].
func (a *agent) awaitHub(ctx context.Context) {
	for ctx.Err() == nil {
		wait(ctx, leaseRetry)
		if operatorHints[a.link.State().Code] != "" {
			continue // the hub has rejected the node, and the other loops notice when that ends
		}
		if _, err := a.link.leases(ctx, agentv1.LeaseRequest{}); err == nil {
			return
		}
	}
}

// leaveLeases releases the leases that no run passes on, so that the next agent need not wait for them
// to expire.
func (a *agent) leaveLeases(ctx context.Context) {
	request := a.core.LeaseRequest(true).LeaseRequest
	request.Leases = slices.DeleteFunc(request.Leases, func(l agentv1.Lease) bool { return !l.Release })
	if len(request.Leases) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()
	_, _ = a.link.leases(ctx, request) // on failure, they expire
}

// notify wakes the loops that depend on the state of the streams.
func (a *agent) notify() {
	a.streamsChanged()
	select {
	case a.leases <- struct{}{}:
	default:
	}
}

// leases sends a request. It neither waits for the link's backoff, which can outlast a lease, nor adds
// to it.
func (l *link) leases(ctx context.Context, request agentv1.LeaseRequest) (*agentv1.LeaseResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, leaseTimeout)
	defer cancel()
	if err := l.ensureSession(ctx); err != nil {
		return nil, err
	}
	response, err := l.client.Leases(ctx, request)
	if agentapi.HasCode(err, agentv1.CodeSessionExpired, hubv1.CodeUnauthorized) {
		l.endSession()
	}
	return response, err
}

// extendLeases passes the latest grants on to the supervisors.
func (d *driver) extendLeases() {
	d.mu.Lock()
	runs := slices.Collect(maps.Values(d.runs))
	d.mu.Unlock()
	for _, run := range runs {
		leased, ok := run.Run.(engine.LeasedRun)
		if !ok || leased.Lease() == 0 {
			continue
		}
		if until := d.core.Lease(run.stream); until > leased.Lease() {
			leased.ExtendLease(until)
		}
	}
}
