package lease

import (
	"fmt"
	"slices"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

// holder is the stored record of a lease that may be valid.
type holder struct {
	Node string `json:"node"`
	ID   string `json:"id"`
	// Rollout is the rollout against whose replicas the lease counts. If it is empty, the lease counts
	// against all rollouts of the stream.
	Rollout string `json:"rollout,omitempty"`
}

func (h holder) is(o holder) bool { return h.Node == o.Node && h.ID == o.ID }

// situation holds everything that determines the response to a request.
type situation struct {
	request agentv1.Lease
	self    holder
	// stream is the requesting node's copy, or the zero value.
	stream hub.Stream
	// holders are the leases of the stream's name that have not expired.
	holders []holder
	// limit is the number of leases of self.Rollout.
	limit int
	// recovering means that a lease from before the server started may still be valid.
	recovering bool
}

// decide returns the response and the new list of holders.
func (s *situation) decide() (agentv1.LeaseResult, []holder) {
	others := slices.DeleteFunc(slices.Clone(s.holders), s.self.is)
	listed := len(others) < len(s.holders)
	if s.request.Release {
		return agentv1.LeaseResult{}, others
	}
	var refusal string
	switch {
	case s.request.Held && listed:
		refusal = s.checkRenewal()
	case s.request.Held && s.recovering && s.diverged():
		// The database has lost the grant. A node has only one valid lease, so its others are over.
		others = slices.DeleteFunc(others, func(h holder) bool { return h.Node == s.self.Node })
	default:
		refusal = s.checkAcquisition(others)
	}
	switch {
	case refusal != "":
		return agentv1.LeaseResult{Reason: refusal}, s.holders
	case slices.Contains(s.holders, s.self):
		return agentv1.LeaseResult{Granted: true}, s.holders
	}
	return agentv1.LeaseResult{Granted: true}, append(others, s.self)
}

const notPlaced = "the server has not placed this generation of the stream on the node"

func (s *situation) diverged() bool { return hub.Diverged(&s.stream.Spec, &s.stream.Status) }

func (s *situation) desiresRun() bool {
	d := s.stream.Spec.Desired
	return d != nil && d.State == hubv1.StateRunning
}

// checkRenewal returns why a valid lease must run out, or "". A node that has accepted a stop keeps its
// lease while the stream drains.
func (s *situation) checkRenewal() string {
	if s.desiresRun() || s.request.Generation >= s.stream.Spec.Generation() {
		return ""
	}
	return notPlaced
}

// checkAcquisition returns why the node may not start the stream, or "". A node that is ahead of a
// restored database may resume what it ran.
func (s *situation) checkAcquisition(others []holder) string {
	placed := s.desiresRun() && s.stream.Spec.Desired.Leased && s.request.Generation == s.stream.Spec.Generation()
	if s.limit == 0 || (!placed && !s.diverged()) {
		return notPlaced
	}
	var rivals []string
	for _, h := range others {
		if h.Node == s.self.Node {
			return fmt.Sprintf("an earlier agent of node %s holds the lease, for at most %s more", h.Node, Expiry)
		}
		if h.Rollout == s.self.Rollout || h.Rollout == "" || s.self.Rollout == "" {
			rivals = append(rivals, h.Node)
		}
	}
	switch {
	case len(rivals) == 1 && s.limit == 1:
		return fmt.Sprintf("node %s holds the lease until its copy has stopped, or for %s after its last renewal", rivals[0], Expiry)
	case len(rivals) >= s.limit:
		return fmt.Sprintf("%d other nodes hold the leases until a copy has stopped, or for %s after its last renewal", len(rivals), Expiry)
	case s.recovering && !s.request.Held:
		return fmt.Sprintf("the server has just started, and waits %s for any lease that it has no record of to expire", Expiry)
	}
	return ""
}
