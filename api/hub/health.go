package hub

import "time"

// Failure codes that describe the health of a stream.
const (
	// CodeDisconnected means that an input or output is not connected.
	CodeDisconnected = "disconnected"
	// CodeComponentFailing means that an input or output is connected, but its operations fail.
	CodeComponentFailing = "component_failing"
	// CodeStalled means that messages wait at a stage of the pipeline, and none gets past it.
	CodeStalled = "stalled"
	// CodeMessagesFailing means that messages fail with errors that the pipeline does not catch.
	CodeMessagesFailing = "messages_failing"
	// CodeBufferFull means that the disk buffer is at its limit, so the inputs are paused.
	CodeBufferFull = "buffer_full"
	// CodeCrashLoop means that the stream has crashed repeatedly, and has not been stable since.
	CodeCrashLoop = "crash_loop"
	// CodeOutOfMemory means that the stream was killed at its memory limit.
	CodeOutOfMemory = "out_of_memory"
	// CodeExited means that a process that should keep running exited with status 0.
	CodeExited = "exited"
	// CodeFellBack means that the desired version did not become or stay healthy, and the node runs the
	// last healthy one instead.
	CodeFellBack = "fell_back"
	// CodeVariableMissing means that the config refers to a variable that the node does not define.
	CodeVariableMissing = "variable_missing"
	// CodeSecretMissing means that the config refers to a secret that the node cannot read.
	CodeSecretMissing = "secret_missing"
	// CodeCommandNotFound means that the node lacks the program that the config names.
	CodeCommandNotFound = "command_not_found"
	// CodeStartFailed means that the stream could not start for another reason.
	CodeStartFailed = "start_failed"
)

// ComponentHealth is the health of one input, processor or output of a pipeline.
type ComponentHealth struct {
	Path        string     `json:"path" doc:"Location in the config, such as output.broker.outputs.0."`
	Label       string     `json:"label,omitempty" doc:"The component's label, if it has one."`
	Kind        string     `json:"kind" doc:"One of input, processor or output."`
	Type        string     `json:"type,omitempty" doc:"Name of the component, such as kafka_franz."`
	Connected   *bool      `json:"connected,omitempty" doc:"Connection state. Unset for components without a connection."`
	Healthy     bool       `json:"healthy" doc:"False while the component is disconnected or its operations fail."`
	Messages    int64      `json:"messages" doc:"Messages received by an input, or sent by a processor or output."`
	Errors      int64      `json:"errors" doc:"Failed operations and connection attempts since the engine started."`
	LastError   string     `json:"last_error,omitempty" doc:"Text of the latest error. It remains after recovery."`
	LastErrorAt *time.Time `json:"last_error_at,omitempty" doc:"Time of the latest error, by the node's clock."`
}

// StreamCondition is a problem that does not prevent a stream from running.
type StreamCondition struct {
	Type    string `json:"type" doc:"One of RestartRequired, WaitingForLease, LimitsNotEnforced, BufferStranded, DeadLetters or BacklogUnreadable."`
	Message string `json:"message" doc:"Human-readable description."`
}

// Values of [StreamCondition.Type].
const (
	// ConditionRestartRequired means that a secret or variable changed after the stream started.
	ConditionRestartRequired = "RestartRequired"
	// ConditionLimitsNotEnforced means that the node cannot enforce the stream's CPU or memory limit.
	ConditionLimitsNotEnforced = "LimitsNotEnforced"
)
