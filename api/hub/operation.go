package hub

import "time"

// Operation tracks the progress of an intent, which is one accepted mutation of a stream.
type Operation struct {
	OperationID       string            `json:"operation_id" doc:"Same as intent_id."`
	IntentID          string            `json:"intent_id" doc:"Unique ID of the operation."`
	NodeID            string            `json:"node_id" doc:"Name of the node."`
	ResourceID        string            `json:"resource_id" doc:"Name of the stream, or __configuration__ for the node configuration."`
	StreamID          string            `json:"stream_id,omitempty" doc:"Name of the stream. Unset for the node configuration."`
	Operation         Verb              `json:"operation" enum:"set_state,restart,config_apply,config_rollback" doc:"The kind of change."`
	State             IntentState       `json:"state" enum:"accepted,converging,converged,retrying,blocked,superseded,canceled" doc:"The operation's progress."`
	Generation        int64             `json:"generation" doc:"The stream generation that this operation created."`
	DesiredState      State             `json:"desired_state" enum:"running,stopped,absent" doc:"Target state."`
	ConfigVersion     string            `json:"config_version,omitempty" doc:"Target config version."`
	ActionID          string            `json:"action_id,omitempty" doc:"The requested restart, if any."`
	Convergence       ConvergenceState  `json:"convergence" enum:"unknown,pending,applying,in_sync,degraded,blocked" doc:"Convergence of the stream. No longer updated once there is a newer operation."`
	ConvergenceReason string            `json:"convergence_reason,omitempty" doc:"Machine-readable reason, such as node_offline or a failure code."`
	AttemptID         string            `json:"attempt_id,omitempty" doc:"ID of the latest attempt."`
	Attempt           *OperationAttempt `json:"attempt" doc:"The latest attempt. Null before the first dispatch."`
	Attempts          int               `json:"attempts" doc:"Number of attempts so far."`
	Retry             RetryState        `json:"retry" doc:"Retry budget and schedule."`
	Failure           *Failure          `json:"failure" doc:"Why the operation has not converged."`
	Observed          *Observed         `json:"observed" doc:"The last state reported while this was the stream's latest operation."`
	CorrelationID     string            `json:"correlation_id" doc:"Correlation ID of the request that created the operation."`
	Principal         string            `json:"principal" doc:"The user who made the request."`
	CreatedAt         time.Time         `json:"created_at" doc:"When the mutation was accepted."`
	UpdatedAt         time.Time         `json:"updated_at" doc:"When the operation last changed."`
	FinishedAt        *time.Time        `json:"finished_at" doc:"When the operation converged, was superseded or was canceled."`
}

// Verb is the type of an operation.
type Verb string

// Values of [Verb].
const (
	VerbSetState       Verb = "set_state"
	VerbRestart        Verb = "restart"
	VerbConfigApply    Verb = "config_apply"
	VerbConfigRollback Verb = "config_rollback"
)

// IntentState is the lifecycle state of an operation.
type IntentState string

// Values of [IntentState].
const (
	IntentAccepted   IntentState = "accepted"
	IntentConverging IntentState = "converging"
	IntentConverged  IntentState = "converged" // final, unless the node loses its state
	IntentRetrying   IntentState = "retrying"
	IntentBlocked    IntentState = "blocked"    // needs operator action
	IntentSuperseded IntentState = "superseded" // final
	IntentCanceled   IntentState = "canceled"   // final
)

// Ended reports whether an operation in state s has finished and can no longer be canceled.
func (s IntentState) Ended() bool {
	return s == IntentConverged || s == IntentSuperseded || s == IntentCanceled
}

// OperationAttempt is one attempt to apply an operation on its node.
type OperationAttempt struct {
	State          AttemptState `json:"state" doc:"One of dispatched, acknowledged, succeeded, failed or ambiguous."`
	DispatchedAt   *time.Time   `json:"dispatched_at" doc:"When the command was sent to the node."`
	AcknowledgedAt *time.Time   `json:"acknowledged_at" doc:"When the node confirmed that it had stored the command."`
	FinishedAt     *time.Time   `json:"finished_at" doc:"When the attempt ended."`
	LeaseExpiresAt time.Time    `json:"lease_expires_at" doc:"When the attempt becomes ambiguous unless the node responds."`
	Result         *Failure     `json:"result" doc:"Why the attempt did not succeed."`
}

// AttemptState is the lifecycle state of an attempt.
type AttemptState string

// Values of [AttemptState].
const (
	AttemptDispatched   AttemptState = "dispatched"
	AttemptAcknowledged AttemptState = "acknowledged"
	AttemptSucceeded    AttemptState = "succeeded"
	AttemptFailed       AttemptState = "failed"
	AttemptAmbiguous    AttemptState = "ambiguous"
)

// RetryState is the retry budget and schedule of an operation.
type RetryState struct {
	Count  int        `json:"count" doc:"Failures counted against the budget."`
	Budget int        `json:"budget" doc:"Number of failures at which the operation is blocked."`
	NextAt *time.Time `json:"next_retry_at,omitempty" doc:"When the next attempt is due."`
}

// Failure describes why an attempt or a stream failed.
type Failure struct {
	Class   FailureClass `json:"class" doc:"Determines the retry policy. permanent, incompatible and config_rejected are not retried."`
	Code    string       `json:"code" doc:"Machine-readable cause, such as invalid_config, start_failed or secret_missing."`
	Message string       `json:"message" doc:"Human-readable cause."`
}

// FailureClass determines how a failure is retried.
type FailureClass string

// Values of [FailureClass].
const (
	// Retried indefinitely, without using the retry budget.
	ClassNodeUnavailable FailureClass = "node_unavailable"
	// Retried with backoff until the budget is exhausted.
	ClassTimeout   FailureClass = "timeout"
	ClassTransient FailureClass = "transient"
	ClassCapacity  FailureClass = "capacity"
	// Not retried.
	ClassPermanent      FailureClass = "permanent"
	ClassIncompatible   FailureClass = "incompatible"
	ClassConfigRejected FailureClass = "config_rejected"
	// Resolved by the node's next full report.
	ClassAmbiguous FailureClass = "ambiguous"
)

// Blocks reports whether failures of class c need operator action. Unknown classes are retried.
func (c FailureClass) Blocks() bool {
	return c == ClassPermanent || c == ClassIncompatible || c == ClassConfigRejected
}
