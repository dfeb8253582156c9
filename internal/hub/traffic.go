package hub

import (
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// Traffic is what the server knows about the messages of the version that a stream last ran.
type Traffic struct {
	// ConfigVersion, Generation and ActionID identify the run. ActionID is the latest completed restart.
	ConfigVersion string
	Generation    int64
	ActionID      string
	// Counted is false if the engine does not count messages.
	Counted bool
	// Buffered means that the stream has a disk buffer.
	Buffered bool
	// Completed means that the run was a job, and that its totals are final.
	Completed bool
	// Run holds the totals of the latest run.
	Run hubv1.FlowFigures
	// InFlight is the number of messages that the run is processing, batching or writing.
	InFlight int64
	// QuietSeconds is how long the run is known to have received nothing.
	QuietSeconds float64
	// LastError is the latest error of one of its components, if any.
	LastError string
	// Usual describes the version's recent runs.
	Usual TrafficProfile
	// MeasuringUntil is set while Usual rests on too little observation. It is when to stop waiting for more.
	MeasuringUntil time.Time
}

// TrafficProfile describes the recent traffic of a stream, apart from outages. Its rate is 0 if no
// further messages are expected.
type TrafficProfile struct {
	hubv1.FlowFigures
	// Uncaught means that the version has reported failures that its config does not provide for.
	Uncaught bool `json:"uncaught,omitempty"`
	// GapSeconds is the longest time without a message.
	GapSeconds float64 `json:"gap_seconds,omitempty"`
}
