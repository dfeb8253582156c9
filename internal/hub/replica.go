package hub

import (
	"fmt"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// LabelReplica holds the stream ID of a stored stream that has a [Replica].
const LabelReplica = "replica"

// Replica records that a rollout with spec.replicas has placed a stream on its node. Unlike a [Claim],
// it outlasts the rollout, so that a rollout that is created again finds its replicas.
type Replica struct {
	Rollout string `json:"rollout"`
	Stream  string `json:"stream"`
	// Count is the rollout's spec.replicas, which is the number of leases.
	Count int `json:"count"`
	// Unfenced means that the node may still run the stream without a lease, as it did before it became
	// a replica. Only a report from the node can rule that out.
	Unfenced bool `json:"unfenced,omitempty"`
	// StartedAt is when the stream was last declared to run after it had needed no lease.
	StartedAt time.Time `json:"started_at,omitzero"`
	// LeavingSince is when a failover from the node became both necessary and possible.
	LeavingSince time.Time `json:"leaving_since,omitzero"`
	// Vacated means that the replica was taken off the node. Backlog is what it left there.
	Vacated bool          `json:"vacated,omitempty"`
	Backlog hubv1.Backlog `json:"backlog,omitzero"`
	// CouldNotStart means that the replica was vacated because its node lacked something that it needs.
	CouldNotStart bool `json:"could_not_start,omitempty"`
	// MayReturn means that the replica was drained from the node, and has yet to start elsewhere.
	MayReturn bool `json:"may_return,omitempty"`
	// Loss is set if the replica was vacated because its node went offline after an update.
	Loss Loss `json:"loss,omitzero"`
}

// Loss identifies the attempt of a rollout during which a node went offline.
type Loss struct {
	At       time.Time `json:"at"`
	Revision int64     `json:"revision"`
	Retries  int       `json:"retries,omitempty"`
	Restarts int       `json:"restarts,omitempty"`
}

// Active reports whether the stream is currently a replica. It is false for nil.
func (r *Replica) Active() bool { return r != nil && !r.Vacated }

// NeedsLease reports whether the node of a stream should be asking for its lease.
func NeedsLease(s *Stream) bool {
	d, o := s.Spec.Desired, s.Status.Observed
	completed := o != nil && o.State == hubv1.StateCompleted
	return d != nil && d.State == hubv1.StateRunning && d.Leased && !completed
}

// NotPlacedError rejects the start of a stream that would exceed the replicas of a rollout.
type NotPlacedError struct{ Node, Stream, Rollout string }

func (e *NotPlacedError) Error() string {
	return fmt.Sprintf("cannot start stream %s on node %s: rollout %s places its replicas; "+
		"change its spec.replicas or spec.selector, drain a node to move a replica, or give the stream another name",
		e.Stream, e.Node, e.Rollout)
}
