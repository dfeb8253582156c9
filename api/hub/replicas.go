package hub

// MaxReplicas is the largest value of [RolloutSpec.Replicas].
const MaxReplicas = 100

// RolloutReplicas describes where the replicas of a rollout are.
type RolloutReplicas struct {
	Desired           int                `json:"desired" doc:"The value of spec.replicas."`
	Running           int                `json:"running" doc:"Replicas that run without a problem, or have completed."`
	Placements        []ReplicaPlacement `json:"placements,omitempty" doc:"The replicas, followed by up to 100 former ones that may still run or have messages on disk."`
	CompletedRevision int64              `json:"completedRevision,omitempty" doc:"The latest revision that a replica ran to its end, if the stream is a finite job."`
}

// ReplicaPlacement is a copy of a rollout's stream on one node.
type ReplicaPlacement struct {
	Node    string         `json:"node" doc:"Name of the node."`
	State   PlacementState `json:"state" enum:"starting,running,completed,failed,unreachable,stopping,stopped" doc:"State of the copy."`
	Message string         `json:"message,omitempty" doc:"What the copy or its move is waiting for."`
	Backlog Backlog        `json:"backlog,omitzero" doc:"The messages that a former replica has left on the node, as last reported."`
}

// PlacementState is the state of a [ReplicaPlacement].
type PlacementState string

// Values of [PlacementState].
const (
	PlacementStarting    PlacementState = "starting"
	PlacementRunning     PlacementState = "running"
	PlacementCompleted   PlacementState = "completed"
	PlacementFailed      PlacementState = "failed"
	PlacementUnreachable PlacementState = "unreachable"
	PlacementStopping    PlacementState = "stopping"
	PlacementStopped     PlacementState = "stopped"
)

const (
	// ConditionWaitingForLease is the [StreamCondition] of a replica that may not start yet.
	ConditionWaitingForLease = "WaitingForLease"
	// ConditionBacklogLeft is True if a former replica of a rollout has messages on its node's disk.
	ConditionBacklogLeft = "BacklogLeft"
)

// LeaseWait returns why the stream is waiting for a lease, or "" if it is not. o may be nil.
func (o *Observed) LeaseWait() string {
	if o == nil {
		return ""
	}
	for _, c := range o.Conditions {
		if c.Type == ConditionWaitingForLease {
			return c.Message
		}
	}
	return ""
}
