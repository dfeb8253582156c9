package hub

import (
	"slices"
	"strconv"
	"time"
)

// NodeConfig is the reserved resource ID of a node's own configuration.
const NodeConfig = "__configuration__"

// StreamName returns the qualified name of a stream, "NODE/STREAM".
func StreamName(node, stream string) string { return node + "/" + stream }

// ETag returns the quoted entity tag of a stream generation, for use in If-Match.
func ETag(generation int64) string { return `"generation-` + strconv.FormatInt(generation, 10) + `"` }

// Stream is a workload on a node, with its desired and observed state.
type Stream struct {
	NodeID               string            `json:"node_id" doc:"The node that runs the stream."`
	StreamID             string            `json:"stream_id" doc:"Name of the stream, unique on its node."`
	Desired              *Desired          `json:"desired" doc:"Target state. Null if the node reported a stream that was never declared."`
	Observed             *Observed         `json:"observed" doc:"State last reported by the node. Null before the first report."`
	Convergence          ConvergenceState  `json:"convergence" enum:"unknown,pending,applying,in_sync,degraded,blocked" doc:"How the observed state compares with the desired state."`
	ConvergenceReason    string            `json:"convergence_reason,omitempty" doc:"Machine-readable reason, such as node_offline or a failure code."`
	ConvergenceSince     time.Time         `json:"convergence_since" doc:"When the stream entered this convergence state."`
	HealthyConfigVersion string            `json:"healthy_config_version,omitempty" doc:"The last config version that proved healthy."`
	IntentID             string            `json:"intent_id,omitempty" doc:"The operation that created the desired generation."`
	OperationID          string            `json:"operation_id,omitempty" doc:"Same as intent_id."`
	AttemptID            string            `json:"attempt_id,omitempty" doc:"The attempt in progress, if any."`
	Rollout              string            `json:"rollout,omitempty" doc:"The rollout that manages the stream, if any."`
	Annotations          map[string]string `json:"annotations,omitempty" doc:"Notes from operators. With freehold.dev/protected set to true, the server refuses to delete the stream."`
	CreatedAt            time.Time         `json:"created_at" doc:"When the stream was created."`
	UpdatedAt            time.Time         `json:"updated_at" doc:"When the stream last changed."`
}

// Labels that the CLI and summaries show.
const (
	LabelNode    = "freehold.dev/node"    // the node of a stream, variable or operation
	LabelRollout = "freehold.dev/rollout" // the rollout that manages a stream
)

// Labels returns the stream's public labels.
func (s *Stream) Labels() map[string]string {
	labels := map[string]string{LabelNode: s.NodeID}
	if s.Rollout != "" {
		labels[LabelRollout] = s.Rollout
	}
	return labels
}

// State is the desired or observed run state of a stream.
type State string

// Values of [State]. Only the first three can be desired.
const (
	StateRunning  State = "running"
	StateStopped  State = "stopped"
	StateAbsent   State = "absent" // removed from the node, which keeps only the generation
	StateStarting State = "starting"
	StateStopping State = "stopping"
	StateFailed   State = "failed" // the engine exited or did not start; the agent retries
	// StateCompleted means that a finite job reached its end. It satisfies the desired state running.
	StateCompleted State = "completed"
)

// ValidDesired reports whether an operator may request s.
func (s State) ValidDesired() bool { return s == StateRunning || s == StateStopped || s == StateAbsent }

// ValidObserved reports whether a node may report s.
func (s State) ValidObserved() bool {
	switch s {
	case StateStarting, StateStopping, StateFailed, StateCompleted:
		return true
	}
	return s.ValidDesired()
}

// Desired is the target state of a stream.
type Desired struct {
	State         State  `json:"state" enum:"running,stopped,absent" doc:"Target state."`
	Generation    int64  `json:"generation" doc:"Starts at 1 and increases with every accepted mutation."`
	ConfigVersion string `json:"config_version,omitempty" doc:"The config version to run, such as cfg-17."`
	ConfigDigest  string `json:"config_digest,omitempty" doc:"Digest of the config version's content."`
	ActionID      string `json:"action_id,omitempty" doc:"The restart that this generation requests, if any."`
	Leased        bool   `json:"leased,omitempty" doc:"Whether the stream is a replica, which runs only while the server renews its lease."`
}

// StreamTarget is the desired state that a node has accepted.
type StreamTarget struct {
	State         State  `json:"state" doc:"One of running, stopped or absent."`
	ConfigVersion string `json:"config_version,omitempty" doc:"The config version to run."`
	ConfigDigest  string `json:"config_digest,omitempty" doc:"Digest of the config version's content."`
}

// Observed is the state of a stream as last reported by its node.
type Observed struct {
	State                State             `json:"state" doc:"One of running, completed, stopped, absent, starting, stopping or failed."`
	Generation           int64             `json:"generation" doc:"The latest generation that the node has accepted."`
	Target               StreamTarget      `json:"target,omitzero" doc:"What the node accepted as that generation, if reported."`
	ConfigVersion        string            `json:"config_version,omitempty" doc:"The config version in use."`
	ConfigDigest         string            `json:"config_digest,omitempty" doc:"Digest of the content in use, if reported."`
	Leased               bool              `json:"leased,omitempty" doc:"Whether the node runs the stream only under a lease."`
	CompletedActions     []string          `json:"completed_actions,omitempty" doc:"Recently completed restarts, oldest first."`
	InterruptedActions   []string          `json:"interrupted_actions,omitempty" doc:"Restarts that began but whose outcome is unknown."`
	Failure              *Failure          `json:"failure,omitempty" doc:"Why the stream is not in the desired state, or is running but unhealthy."`
	HealthyConfigVersion string            `json:"healthy_config_version,omitempty" doc:"The latest config version that has proved healthy on the node."`
	Probation            bool              `json:"probation,omitempty" doc:"Set after a restart, until the new run has proved healthy."`
	Conditions           []StreamCondition `json:"conditions,omitempty" doc:"Problems that do not prevent the stream from running."`
	ReportedAt           time.Time         `json:"reported_at" doc:"When this state was first reported."`
}

// Settled reports whether the stream is neither starting nor stopping. Only then does Failure explain
// a difference from the desired state.
func (o *Observed) Settled() bool { return o.State != StateStarting && o.State != StateStopping }

// Same reports whether o and p are equal, ignoring ReportedAt.
func (o *Observed) Same(p *Observed) bool {
	if o.State != p.State || o.Leased != p.Leased || o.Generation != p.Generation || o.ConfigVersion != p.ConfigVersion || o.ConfigDigest != p.ConfigDigest {
		return false
	}
	if !slices.Equal(o.CompletedActions, p.CompletedActions) || !slices.Equal(o.InterruptedActions, p.InterruptedActions) {
		return false
	}
	if o.Target != p.Target || o.HealthyConfigVersion != p.HealthyConfigVersion || !slices.Equal(o.Conditions, p.Conditions) {
		return false
	}
	if o.Probation != p.Probation {
		return false
	}
	if o.Failure == nil || p.Failure == nil {
		return o.Failure == p.Failure
	}
	return *o.Failure == *p.Failure
}

// ConvergenceState is the result of comparing observed with desired state.
type ConvergenceState string

// Values of [ConvergenceState].
const (
	ConvergenceUnknown  ConvergenceState = "unknown"
	ConvergencePending  ConvergenceState = "pending"
	ConvergenceApplying ConvergenceState = "applying"
	ConvergenceInSync   ConvergenceState = "in_sync"
	ConvergenceDegraded ConvergenceState = "degraded"
	ConvergenceBlocked  ConvergenceState = "blocked" // needs operator action
)

// Values of [Stream.ConvergenceReason], which may also be a failure code or an observed [State].
const (
	ReasonNoDesired     = "no_desired_state"
	ReasonNeverObserved = "never_observed"
	ReasonNodeOffline   = "node_offline"
	ReasonCanceled      = "canceled"
	ReasonAmbiguous     = "ambiguous"
)

// Removed reports whether a stream is a tombstone: its desired state is absent, and it is not known
// to exist on its node.
func Removed(d *Desired, c ConvergenceState, reason string) bool {
	if d == nil || d.State != StateAbsent {
		return false
	}
	return c == ConvergenceInSync || c == ConvergenceUnknown || reason == ReasonNeverObserved
}

// StreamPatch is a request to change the annotations of a stream.
type StreamPatch struct {
	Annotations map[string]*string `json:"annotations,omitempty" doc:"The annotations to set. A null value removes the annotation. Others are kept."`
}

// DesiredState is a request to create or update a stream.
type DesiredState struct {
	State         State  `json:"state" enum:"running,stopped,absent" doc:"Target state."`
	ConfigVersion string `json:"config_version,omitempty" doc:"The config version to run. Defaults to the desired one or, after a canceled operation, to the one on the node."`
}

// RestartAction is a request to restart a stream.
type RestartAction struct {
	ActionID string `json:"action_id,omitempty" doc:"Identifies the restart, which runs at most once. Generated if omitted."`
}

// StreamAccepted is the response to a stream mutation. The mutation is durable but not yet applied.
type StreamAccepted struct {
	OperationID   string           `json:"operation_id" doc:"Same as intent_id."`
	IntentID      string           `json:"intent_id" doc:"The operation that tracks this mutation."`
	NodeID        string           `json:"node_id" doc:"Name of the node."`
	StreamID      string           `json:"stream_id" doc:"Name of the stream."`
	Generation    int64            `json:"generation" doc:"The new desired generation."`
	DesiredState  State            `json:"desired_state" enum:"running,stopped,absent" doc:"Target state."`
	ConfigVersion string           `json:"config_version,omitempty" doc:"Target config version."`
	ActionID      string           `json:"action_id,omitempty" doc:"The requested restart, if any."`
	Convergence   ConvergenceState `json:"convergence" enum:"unknown,pending,applying,in_sync,degraded,blocked" doc:"Convergence of the stream when the mutation was accepted."`
}

// StreamLogs is a range of a stream's log, fetched from its node.
type StreamLogs struct {
	Items []LogLine `json:"items" doc:"Log lines, oldest first."`
	Next  int64     `json:"next" doc:"Cursor to pass as the after parameter of the next request."`
}

// LogLine is one line of a stream's log.
type LogLine struct {
	Time   time.Time `json:"time" doc:"When the line was logged."`
	Source string    `json:"source" doc:"One of stdout, stderr, engine or agent."`
	Text   string    `json:"text" doc:"Content of the line."`
}

// Metrics are the counters and gauges that a node reports for a stream.
type Metrics struct {
	InputMessages  int64             `json:"input_messages" doc:"Messages received since the engine started."`
	OutputMessages int64             `json:"output_messages" doc:"Messages sent since the engine started."`
	Errors         int64             `json:"errors" doc:"Errors since the engine started."`
	LagMessages    int64             `json:"lag_messages" doc:"Messages waiting at the input, or -1 if unknown. Current agents always report -1."`
	Restarts       int64             `json:"restarts" doc:"Engine restarts since the agent started."`
	UptimeSeconds  float64           `json:"uptime_seconds" doc:"Time since the engine started."`
	CPUSeconds     float64           `json:"cpu_seconds" doc:"CPU time used by the engine's processes."`
	MemoryBytes    int64             `json:"memory_bytes" doc:"Memory used by the engine's processes."`
	Flow           *Flow             `json:"flow,omitempty" doc:"What became of a pipeline's messages. Unset for other engines."`
	Backlog        Backlog           `json:"backlog,omitzero" doc:"The messages that the node stores on disk for the stream."`
	Components     []ComponentHealth `json:"components,omitempty" doc:"Health of each component of a pipeline, sorted by path."`
	Custom         CustomMetrics     `json:"custom,omitzero" doc:"The values of the pipeline's metric processors."`
}

// StreamMetrics are the latest metrics of a stream and the rates derived from them.
type StreamMetrics struct {
	NodeID     string     `json:"node_id" doc:"Name of the node."`
	StreamID   string     `json:"stream_id" doc:"Name of the stream."`
	ReportedAt *time.Time `json:"reported_at" doc:"When the node last reported metrics for the stream. Null if it has not since the server started."`
	Metrics
	InputPerSecond  float64 `json:"input_per_second" doc:"Input rate between the last two reports."`
	OutputPerSecond float64 `json:"output_per_second" doc:"Output rate between the last two reports."`
	ErrorsPerSecond float64 `json:"errors_per_second" doc:"Error rate between the last two reports."`
}

// MetricsHistory is the recent activity of a stream. The server keeps it only in memory.
type MetricsHistory struct {
	NodeID   string         `json:"node_id" doc:"Name of the node."`
	StreamID string         `json:"stream_id" doc:"Name of the stream."`
	Items    []MetricsPoint `json:"items" doc:"Up to 64 periods, oldest first. There are none for times when the node did not report."`
}

// MetricsPoint is the activity of a stream during one period, usually of 15 seconds.
type MetricsPoint struct {
	Time            time.Time `json:"time" doc:"End of the period."`
	Seconds         float64   `json:"seconds" doc:"Length of the period."`
	InputPerSecond  float64   `json:"input_per_second" doc:"Average input rate."`
	OutputPerSecond float64   `json:"output_per_second" doc:"Average output rate."`
	ErrorsPerSecond float64   `json:"errors_per_second" doc:"Average error rate."`
	CPUCores        float64   `json:"cpu_cores" doc:"Average CPU use, where 1 is one core."`
	MemoryBytes     int64     `json:"memory_bytes" doc:"Memory in use at the end of the period."`
	Failing         bool      `json:"failing" doc:"Whether the node reported a failure of the stream during the period."`
}
