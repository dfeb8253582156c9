package hub

import hubv1 "freehold.dev/freehold/api/hub"

// Job records whether a stream's desired version has run to its end, so that a node that has lost its
// state does not run it again.
type Job struct {
	// Since is the latest generation that asked for a new run.
	Since     int64 `json:"since,omitempty"`
	Completed bool  `json:"completed,omitempty"`
}

// startsOver reports whether the change from old, which may be nil, to d discards a completion.
func startsOver(old, d *hubv1.Desired) bool {
	return old == nil || old.ConfigVersion != d.ConfigVersion || d.ActionID != "" || d.State == hubv1.StateAbsent
}

// ObserveJob updates s.Job from what the node has reported. The stream must be declared.
func (s *StreamSpec) ObserveJob(o *hubv1.Observed) {
	describesJob := o.Generation >= s.Job.Since && sameConfig(s.Desired, o)
	switch {
	case o.Generation > s.Generation():
		// The database is outdated, and may lack a restart.
		s.Job.Completed = describesJob && o.State == hubv1.StateCompleted
	case describesJob && o.State == hubv1.StateCompleted && o.Failure == nil:
		s.Job.Completed = true
	case describesJob && o.State == hubv1.StateRunning:
		s.Job.Completed = false
	}
}
