package agent

import (
	"cmp"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

// minLeaseToStart is how much of a lease must be left for a run to start.
const minLeaseToStart = 2 * engine.LeaseGrace

// lease is a stream's right to run as a replica. It is not restored from the database, because a
// reboot cannot be told from the start of a clone. Only a live run passes it on to the next agent.
type lease struct {
	id string
	// until is the end of the lease on the clock of [CoreConfig.SinceBoot], or 0 before the first grant.
	until time.Duration
	// usable means that a run could start at the time of the latest pass.
	usable bool
	// refusal is the hub's reason for refusing the latest request.
	refusal string
}

// LeaseRound is a request for leases, and the time from which its grants count.
type LeaseRound struct {
	agentv1.LeaseRequest
	sentAt time.Duration
}

// runsLeased reports whether the stream may have processes that were started under a lease.
func (s *stream) runsLeased() bool { return s.rec.LastRun != nil && s.rec.LastRun.Lease != "" }

// wantsLease reports whether the target asks for a run under a lease.
func (s *stream) wantsLease() bool {
	t := &s.rec.Target
	return t.Leased && t.State == hubv1.StateRunning && !s.rec.completed(t)
}

// mayStart reports whether the stream has a lease or needs none.
func (s *stream) mayStart() bool { return !s.rec.Target.Leased || s.lease.usable }

// leaseChanged reports whether the run must be replaced because the stream became a replica, or ceased
// to be one.
func (s *stream) leaseChanged() bool { return s.runsLeased() != s.rec.Target.Leased && s.mayStart() }

// leaseRanOut reports whether the stream's run was due to be ended by its supervisor.
func (c *Core) leaseRanOut(s *stream) bool {
	return s.runsLeased() && s.lease.id != "" && c.config.SinceBoot() >= s.lease.until-engine.LeaseGrace
}

func (s *stream) reportLease(out *agentv1.StreamReport) {
	out.Leased = s.saved.Target.Leased && (s.rec.LastRun == nil || s.runsLeased())
	if s.wantsLease() && !s.lease.usable && !s.runsLeased() {
		out.Conditions = append(slices.Clone(out.Conditions), hubv1.StreamCondition{
			Type: hubv1.ConditionWaitingForLease, Message: cmp.Or(s.lease.refusal, "the server has yet to grant or renew the lease"),
		})
	}
}

// LeaseRequest returns the leases to acquire, renew and release. Call it just before sending the request.
// exiting gives up every lease without a run; [Core.Effects] must not be called afterward.
func (c *Core) LeaseRequest(exiting bool) LeaseRound {
	c.mu.Lock()
	defer c.mu.Unlock()
	round := LeaseRound{sentAt: c.config.SinceBoot()}
	var wanted []agentv1.Lease
	for _, id := range c.streamIDs() {
		s := c.streams[id]
		needed := s.runsLeased() || (s.wantsLease() && !exiting)
		switch {
		case !needed && s.lease.id != "":
			c.released = append(c.released, agentv1.Lease{StreamID: id, ID: s.lease.id, Release: true})
			s.lease = lease{}
		case needed && s.lease.id == "" && !s.runsLeased(): // otherwise the run may still be adopted
			s.lease.id = c.config.NewID()
		}
		if s.lease.id != "" {
			wanted = append(wanted, agentv1.Lease{
				StreamID: id, ID: s.lease.id, Generation: s.saved.Target.Generation, Held: round.sentAt < s.lease.until,
			})
		}
	}
	round.Leases = slices.Concat(c.released, wanted)
	return round
}

// LeaseResponse records the hub's response to round.
func (c *Core) LeaseResponse(round LeaseRound, response agentv1.LeaseResponse) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(response.Results) != len(round.Leases) {
		return
	}
	c.released = slices.DeleteFunc(c.released, func(l agentv1.Lease) bool { return slices.Contains(round.Leases, l) })
	for i, request := range round.Leases {
		s := c.streams[request.StreamID]
		if s == nil || s.lease.id != request.ID {
			continue
		}
		result := response.Results[i]
		s.lease.refusal = result.Reason
		lapsed := request.Held && c.config.SinceBoot() >= s.lease.until
		if result.Granted && !lapsed {
			s.lease.until = max(s.lease.until, round.sentAt+agentv1.LeaseDuration)
		}
	}
}

// Lease returns the end of a stream's lease, or 0 if it has none.
func (c *Core) Lease(id string) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.streams[id]; s != nil {
		return s.lease.until
	}
	return 0
}

// InheritLease takes over the lease of an adopted run whose supervisor is alive.
func (c *Core) InheritLease(id string, until time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.streams[id]; s != nil && s.runsLeased() && until > 0 {
		s.lease = lease{id: s.rec.LastRun.Lease, until: until}
	}
}
