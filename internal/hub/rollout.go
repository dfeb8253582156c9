package hub

import (
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// Rollouts is the store type of rollouts.
var Rollouts = store.Type[hubv1.RolloutSpec, hubv1.RolloutStatus]{Kind: store.Kind{Name: "rollout", Version: 1}}

// Rollout is a stored rollout.
type Rollout = store.Resource[hubv1.RolloutSpec, hubv1.RolloutStatus]

// LabelRollout holds the name of the rollout that has claimed a stored stream.
const LabelRollout = "rollout"

// Claim is a rollout's record of one node. It is stored with the node's stream, so that it is
// written together with the intent and the rollout's own size does not depend on the fleet's.
type Claim struct {
	Rollout string `json:"rollout"`
	UID     string `json:"uid"`
	// Revision is the rollout's revision that the node was last given.
	Revision int64 `json:"revision,omitempty"`
	// ConfigVersion is the version of Revision. It is empty once the node was rolled back.
	ConfigVersion string `json:"config_version,omitempty"`
	// At is when the rollout last changed the stream.
	At time.Time `json:"at"`
	// Passed records that the node stayed healthy for the soak time, or finished rolling back.
	Passed   bool      `json:"passed,omitempty"`
	PassedAt time.Time `json:"passed_at,omitzero"`
	// LateCanary means that the node got a completed revision that had proved little, so that harm to
	// the node keeps the revision from other late nodes.
	LateCanary bool `json:"late_canary,omitempty"`
	// Tolerated means that the new run has had an outage within the tolerance, or that its producers paused.
	Tolerated bool `json:"tolerated,omitempty"`
	// Boot is the node's boot counter at the time At.
	Boot int64 `json:"boot,omitempty"`
	// Restarts is the latest value of spec.restarts that was applied to the node. Restarted means that
	// the rollout's latest change of the stream was a restart.
	Restarts  int  `json:"restarts,omitempty"`
	Restarted bool `json:"restarted,omitempty"`
	// RestartUnproved means that the stream was changed again before its restart had passed. That restart
	// is repeated first, so that its cause harms no further node.
	RestartUnproved bool `json:"restart_unproved,omitempty"`
	// Retries is the latest value of spec.retries that was applied to the node. Requeued means that
	// the node was failed or overridden at the time of a retry, and must be updated again.
	Retries  int  `json:"retries,omitempty"`
	Requeued bool `json:"requeued,omitempty"`
	// Comparison is the latest verdict that decided the node's state.
	Comparison hubv1.RolloutComparison `json:"comparison,omitzero"`
	// Previous is what a rollback restores.
	Previous Baseline `json:"previous,omitzero"`
}

// Baseline is the state of a stream before a rollout changed it.
type Baseline struct {
	State         hubv1.State `json:"state"`
	ConfigVersion string      `json:"config_version,omitempty"`
	// Revision is the earlier [Claim.Revision], if any.
	Revision  int64 `json:"revision,omitempty"`
	Unhealthy bool  `json:"unhealthy,omitempty"`
	// Completed means that the stream was a job that had reached its end.
	Completed bool `json:"completed,omitempty"`
	// Outage means that the stream was unhealthy, and kept its messages in a disk buffer.
	Outage bool `json:"outage,omitempty"`
	// Traffic is stored because the server keeps metrics only in memory.
	Traffic TrafficProfile `json:"traffic,omitzero"`
}
