package hub

import (
	"slices"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// StreamSpec is the stored desired state. Desired is nil for a stream that was never declared.
type StreamSpec struct {
	Desired *hubv1.Desired `json:"desired,omitempty"`
	// IntentID identifies the current intent, which created the desired generation.
	IntentID string `json:"intent_id,omitempty"`
	// LastHealthy and PreviousHealthy are the last two distinct config versions that proved healthy.
	LastHealthy     string `json:"last_healthy,omitempty"`
	PreviousHealthy string `json:"previous_healthy,omitempty"`
	// RecentVersions holds up to maxRecentVersions config versions that were desired before, oldest first.
	RecentVersions []string `json:"recent_versions,omitempty"`
	// RolledBackFrom is the version that the latest rollback replaced. The node may still run it, and
	// may not have noticed yet that it does not work.
	RolledBackFrom string `json:"rolled_back_from,omitempty"`
	// Claim is set while a rollout manages the stream.
	Claim *Claim `json:"claim,omitempty"`
	// Replica is set if the stream is or was a replica of a rollout.
	Replica *Replica `json:"replica,omitempty"`
	// Foreign is set if the node got its streams under an enrollment that the database lacks. It may have
	// been created again and counted generations from the start, so a lower one does not mean that it is
	// behind. A report that is not behind clears the field, as does a write after the node has reported.
	Foreign bool `json:"foreign,omitempty"`
	Job     Job  `json:"job,omitzero"`
}

const maxRecentVersions = 16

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
	// LabelDiverged is "true" while [Diverged] holds.
	LabelDiverged = "diverged"
)

// StreamLabels returns the labels to store with a stream.
func StreamLabels(spec *StreamSpec, status *StreamStatus) map[string]string {
	l := map[string]string{LabelConvergence: string(status.Convergence.State)}
	if hubv1.Removed(spec.Desired, status.Convergence.State, status.Convergence.Reason) {
		l[LabelRemoved] = "true"
	}
	if spec.Claim != nil {
		l[LabelRollout] = spec.Claim.Rollout
	}
	if spec.Replica != nil {
		l[LabelReplica] = spec.Replica.Stream
	}
	if Diverged(spec, status) {
		l[LabelDiverged] = "true"
	}
	return l
}

// Diverged reports whether the stream was changed on its node in a way that the database has no
// record of, typically because it was restored from a backup.
func Diverged(spec *StreamSpec, status *StreamStatus) bool {
	d, o := spec.Desired, status.Observed
	switch {
	case o == nil:
		return false
	case d != nil && spec.Foreign:
		return true
	case !o.Target.State.ValidDesired():
		return false
	case d == nil:
		return o.Target.State != hubv1.StateAbsent
	}
	return o.Generation > d.Generation || (o.Generation == d.Generation && hasOtherTarget(d, o))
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

// SetDesired records d as the desired state, which an operation of type verb requested.
func (s *StreamSpec) SetDesired(d *hubv1.Desired, verb hubv1.Verb) {
	if old := s.Desired; old != nil && old.ConfigVersion != d.ConfigVersion {
		earlier := slices.DeleteFunc(slices.Clone(s.RecentVersions), func(v string) bool { return v == old.ConfigVersion })
		excess := max(0, len(earlier)+1-maxRecentVersions)
		s.RecentVersions = append(earlier[excess:], old.ConfigVersion)
		if verb == hubv1.VerbConfigRollback {
			s.RolledBackFrom = old.ConfigVersion
		}
	}
	if s.RolledBackFrom == d.ConfigVersion {
		s.RolledBackFrom = ""
	}
	if startsOver(s.Desired, d) {
		s.Job = Job{Since: d.Generation}
	}
	s.Desired = d
}

// Assigned reports whether version is or recently was desired. A version that a node reports is
// used only if it was assigned; otherwise, the node could obtain any config version by naming it.
func (s *StreamSpec) Assigned(version string) bool {
	if version == "" || s.Desired == nil {
		return false
	}
	provedHealthy := version == s.LastHealthy || version == s.PreviousHealthy
	return version == s.Desired.ConfigVersion || provedHealthy || slices.Contains(s.RecentVersions, version)
}

// MarkHealthy records version as the last healthy one, unless it was never assigned. It reports
// whether s changed.
func (s *StreamSpec) MarkHealthy(version string) bool {
	if version == s.LastHealthy || !s.Assigned(version) {
		return false
	}
	s.PreviousHealthy, s.LastHealthy = s.LastHealthy, version
	return true
}

// RollbackTarget returns the config version to roll back to, or "" if there is none. It is the
// first of these that is not the desired one: the version that o shows working, the last healthy
// version, and the one before that. o may be nil.
func (s *StreamSpec) RollbackTarget(o *hubv1.Observed) string {
	working := ""
	ran := o != nil && (o.State == hubv1.StateRunning || o.State == hubv1.StateCompleted)
	if ran && o.Failure == nil && o.ConfigVersion != s.RolledBackFrom {
		working = o.ConfigVersion
	}
	for _, version := range []string{working, s.LastHealthy, s.PreviousHealthy} {
		if s.Assigned(version) && version != s.Desired.ConfigVersion {
			return version
		}
	}
	return ""
}
