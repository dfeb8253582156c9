package hub

import (
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// StreamSpec is the stored desired state. Desired is nil for a stream that was never declared.
type StreamSpec struct {
	Desired *hubv1.Desired `json:"desired,omitempty"`
	// IntentID identifies the current intent, which created the desired generation.
	IntentID string `json:"intent_id,omitempty"`
	// LastConverged and PreviousConverged are the last two distinct config versions that converged
	// in the running state. They are the rollback targets.
	LastConverged     string `json:"last_converged,omitempty"`
	PreviousConverged string `json:"previous_converged,omitempty"`
}

// StreamStatus is the observed state of a stream and the fields derived from its current intent.
type StreamStatus struct {
	Observed    *hubv1.Observed `json:"observed,omitempty"`
	Convergence Convergence     `json:"convergence"`
	// AttemptID identifies the active attempt, if any.
	AttemptID   string            `json:"attempt_id,omitempty"`
	IntentState hubv1.IntentState `json:"intent_state,omitempty"`
}

// Streams is the store type of streams, which are named by [hubv1.StreamName].
var Streams = store.Type[StreamSpec, StreamStatus]{Kind: store.Kind{Name: "stream", Version: 1}}

// Labels of a stored stream.
const (
	// LabelConvergence holds the convergence state.
	LabelConvergence = "convergence"
	// LabelRemoved is "true" on tombstones; see [hubv1.Removed].
	LabelRemoved = "removed"
)

// StreamLabels returns the labels to store with a stream.
func StreamLabels(spec *StreamSpec, status *StreamStatus) map[string]string {
	l := map[string]string{LabelConvergence: string(status.Convergence.State)}
	if hubv1.Removed(spec.Desired, status.Convergence.State) {
		l[LabelRemoved] = "true"
	}
	return l
}

// Stream is a stored stream.
type Stream = store.Resource[StreamSpec, StreamStatus]

// Generation returns the desired generation, or 0 if the stream was never declared.
func (s *StreamSpec) Generation() int64 {
	if s.Desired == nil {
		return 0
	}
	return s.Desired.Generation
}

// RollbackTarget returns the most recently converged config version other than the desired one, or
// "" if there is none.
func (s *StreamSpec) RollbackTarget() string {
	if s.Desired != nil && s.Desired.ConfigVersion != s.LastConverged {
		return s.LastConverged
	}
	return s.PreviousConverged
}
