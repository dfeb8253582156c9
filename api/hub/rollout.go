package hub

import (
	"encoding/json"
	"errors"
	"strconv"
	"strings"

	"freehold.dev/freehold/api/meta"
)

// Rollout runs one config version as a stream on every node that matches a selector.
type Rollout = meta.Resource[RolloutSpec, RolloutStatus]

// RolloutSpec is the desired state of a rollout.
type RolloutSpec struct {
	Stream        string `json:"stream,omitempty" doc:"Name of the stream on each node. Defaults to the rollout's name. Immutable."`
	Selector      string `json:"selector,omitempty" doc:"Label selector for nodes, such as region=eu,tier!=lab. If empty, all nodes match."`
	Replicas      *int   `json:"replicas,omitempty" doc:"Run the stream on this many of the matching nodes, and move it when one is drained or fails. Replicas stop if the server is unreachable for about 40 seconds. If unset, all matching nodes run the stream."`
	ConfigVersion string `json:"configVersion,omitempty" doc:"The config version to run. Changing it starts a new revision."`
	Config        string `json:"config,omitempty" writeOnly:"true" doc:"A configuration to publish. The server replaces it with its configVersion."`
	Engine        Engine `json:"engine,omitempty" writeOnly:"true" enum:"benthos,bento,process" doc:"The engine of config. Defaults to benthos; the CLI detects it."`

	Canary                  Amount   `json:"canary,omitempty" doc:"Number or percentage of nodes in the first wave. Defaults to 1; 0 means no canary."`
	Waves                   []Amount `json:"waves,omitempty" doc:"Cumulative numbers or percentages of nodes for the waves after the canary. A final wave covers the rest."`
	MaxUnavailable          Amount   `json:"maxUnavailable,omitempty" doc:"Number or percentage of nodes that may have been updated without being healthy yet. Defaults to 25%."`
	SoakSeconds             *int     `json:"soakSeconds,omitempty" doc:"How long a node must stay healthy to pass. Defaults to 30."`
	ProgressDeadlineSeconds int      `json:"progressDeadlineSeconds,omitempty" doc:"How long an online node may take to become healthy. Defaults to 600."`
	ToleranceSeconds        *int     `json:"toleranceSeconds,omitempty" doc:"How long a node that has passed may be degraded before it fails. No further node is changed meanwhile. Defaults to 120."`

	Analysis RolloutAnalysis `json:"analysis,omitzero" doc:"How each node's errors and throughput are compared with those before its update."`

	State    RolloutState `json:"state,omitempty" enum:"running,paused,canceled" doc:"Whether the rollout may change nodes. If omitted from an update it is kept, except that a new config version ends a cancellation."`
	Retries  int          `json:"retries,omitempty" doc:"Increase it to repeat a rollout that rolled back, or else to update failed, reverted and overridden nodes again. It never decreases."`
	Restarts int          `json:"restarts,omitempty" doc:"Increase it to restart the running streams in waves, once no update is in progress. It never decreases."`
	Accepts  int          `json:"accepts,omitempty" doc:"Increase it to continue despite status.halt. It never decreases."`
}

// RolloutState is the state that an operator requests for a rollout.
type RolloutState string

// Values of [RolloutState].
const (
	RolloutStateRunning  RolloutState = "running"
	RolloutStatePaused   RolloutState = "paused"
	RolloutStateCanceled RolloutState = "canceled"
)

// RolloutPhase summarizes the progress of a rollout.
type RolloutPhase string

// Values of [RolloutPhase].
const (
	RolloutProgressing RolloutPhase = "progressing"
	RolloutCompleted   RolloutPhase = "completed" // nodes that match later are still updated
	RolloutRestarting  RolloutPhase = "restarting"
	RolloutRollingBack RolloutPhase = "rollingBack"
	RolloutRolledBack  RolloutPhase = "rolledBack"
	RolloutPaused      RolloutPhase = "paused"
	RolloutCanceled    RolloutPhase = "canceled"
)

// ConditionConflict is True if another rollout selects the same stream on one of a rollout's nodes.
const ConditionConflict = "Conflict"

// RolloutStatus is the observed state of a rollout.
type RolloutStatus struct {
	meta.Readiness
	Phase    RolloutPhase     `json:"phase,omitempty" enum:"progressing,completed,restarting,rollingBack,rolledBack,paused,canceled" doc:"Summary of the progress."`
	Message  string           `json:"message,omitempty" doc:"What the rollout is waiting for, or how it ended."`
	Current  RolloutRevision  `json:"current,omitzero" doc:"The latest revision."`
	Stable   RolloutRevision  `json:"stable,omitzero" doc:"The latest revision that completed. After a rollback, nodes that join get this one."`
	Retries  int              `json:"retries,omitempty" doc:"The latest spec.retries that was observed."`
	Wave     int              `json:"wave,omitempty" doc:"The wave that is in progress or has failed, starting at 1 and counting the canary."`
	Waves    int              `json:"waves,omitempty" doc:"The number of waves, if wave is set."`
	Replicas *RolloutReplicas `json:"replicas,omitempty" doc:"Where the replicas are, if spec.replicas is set."`
	Nodes    RolloutNodes     `json:"nodes" doc:"The matching nodes, counted by state."`
	Failure  *RolloutProblem  `json:"failure,omitempty" doc:"Why the current revision was rolled back."`
	Problems []RolloutProblem `json:"problems,omitempty" doc:"Up to 10 of the failed, conflicting and overridden nodes."`

	Restarts    int                 `json:"restarts,omitempty" doc:"The latest spec.restarts that was observed."`
	Accepts     int                 `json:"accepts,omitempty" doc:"The latest spec.accepts that was observed."`
	Halt        *RolloutProblem     `json:"halt,omitempty" doc:"Why the rollout neither continues nor rolls back."`
	Reverted    *RolloutProblem     `json:"reverted,omitempty" doc:"Why a node was set back to its earlier version. It halts the rollout until an acceptance, a retry or a new revision."`
	Accepted    []RolloutAcceptance `json:"accepted,omitempty" doc:"The halts that an operator accepted during this revision or restart."`
	Comparisons []RolloutComparison `json:"comparisons,omitempty" doc:"The messages of up to 10 nodes before and after their update, worst verdict first."`
}

// RolloutRevision is one attempt to roll out a config version.
type RolloutRevision struct {
	Revision      int64  `json:"revision" doc:"Starts at 1 and increases with each new config version, retry after a rollback, and resumption after a cancellation."`
	ConfigVersion string `json:"configVersion" doc:"The config version."`
}

// RolloutNodes counts the nodes of a rollout. Total is the sum of the other fields.
type RolloutNodes struct {
	Total       int `json:"total" doc:"Nodes that match the selector or, with spec.replicas, have a replica."`
	Updated     int `json:"updated" doc:"Nodes that have stayed healthy on the config version for the soak time."`
	Soaking     int `json:"soaking,omitempty" doc:"Nodes that are healthy, but not yet for the soak time."`
	Updating    int `json:"updating,omitempty" doc:"Nodes that are being updated or restored."`
	Pending     int `json:"pending,omitempty" doc:"Online nodes that wait for their turn."`
	Offline     int `json:"offline,omitempty" doc:"Nodes that catch up when they come online."`
	Failed      int `json:"failed,omitempty" doc:"Nodes whose stream is blocked, degraded or past the progress deadline, or that halt the rollout."`
	Restored    int `json:"restored,omitempty" doc:"After a rollback, nodes that are back at their earlier state or never left it."`
	Overridden  int `json:"overridden,omitempty" doc:"Nodes whose stream an operator changed after the rollout did."`
	Conflicting int `json:"conflicting,omitempty" doc:"Nodes whose stream belongs to another rollout."`
}

// RolloutProblem explains why a node does not run a rollout's config version.
type RolloutProblem struct {
	Node    string `json:"node" doc:"Name of the node."`
	Reason  string `json:"reason" doc:"The stream's failure code, or progress_deadline, errors_increased, throughput_dropped, no_baseline, outage, node_lost, node_restarting, conflict or overridden."`
	Message string `json:"message" doc:"Human-readable cause, such as the connector's error."`
}

// Values of [RolloutProblem.Reason] other than failure codes.
const (
	ReasonProgressDeadline = "progress_deadline"
	ReasonConflict         = "conflict"
	ReasonOverridden       = "overridden"
	ReasonNodeLost         = "node_lost"       // the node went offline after its update
	ReasonNodeRestarting   = "node_restarting" // its agent keeps starting since the update
	ReasonOutage           = "outage"          // an outage from before the update hides whether the version works
	ReasonNoBaseline       = "no_baseline"     // some messages fail, and there are no earlier ones to compare with
)

// Acceptable reports whether spec.accepts can end a halt that p caused.
func (p *RolloutProblem) Acceptable() bool {
	switch p.Reason {
	case ReasonNodeLost, ReasonOutage, ReasonNoBaseline, string(VerdictThroughputDropped):
		return true
	}
	return false
}

// Amount is a number of nodes, such as "3", or a percentage, such as "25%". It also decodes from a
// JSON number.
type Amount string

// UnmarshalJSON implements [json.Unmarshaler].
func (a *Amount) UnmarshalJSON(data []byte) error {
	if json.Unmarshal(data, (*string)(a)) == nil {
		return nil
	}
	var n json.Number
	if json.Unmarshal(data, &n) != nil {
		return errors.New("must be a number or a percentage")
	}
	*a = Amount(n)
	return nil
}

// Parse returns the amount's number and whether it is a percentage. ok is false if the number is not
// a non-negative integer, or is a percentage above 100.
func (a Amount) Parse() (n int, percent, ok bool) {
	digits, percent := strings.CutSuffix(string(a), "%")
	u, err := strconv.ParseUint(digits, 10, 31) // 31 bits fit in an int on every platform
	return int(u), percent, err == nil && (!percent || u <= 100)
}

// Of converts the amount to a number of nodes, at most total. Percentages are rounded up.
func (a Amount) Of(total int) int {
	n, percent, _ := a.Parse()
	if percent {
		n = (n*total + 99) / 100
	}
	return min(n, total)
}
