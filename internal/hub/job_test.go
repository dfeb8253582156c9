package hub_test

import (
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

func TestJobCompletion(t *testing.T) {
	completed := &hubv1.Observed{State: hubv1.StateCompleted, Generation: 1, ConfigVersion: "cfg-1"}
	for name, tc := range map[string]struct {
		next hubv1.Desired
		want bool
	}{
		"same state":  {hubv1.Desired{State: hubv1.StateRunning, ConfigVersion: "cfg-1"}, true},
		"stop":        {hubv1.Desired{State: hubv1.StateStopped, ConfigVersion: "cfg-1"}, true},
		"restart":     {hubv1.Desired{State: hubv1.StateRunning, ConfigVersion: "cfg-1", ActionID: "a"}, false},
		"new version": {hubv1.Desired{State: hubv1.StateRunning, ConfigVersion: "cfg-2"}, false},
		"deletion":    {hubv1.Desired{State: hubv1.StateAbsent, ConfigVersion: "cfg-1"}, false},
	} {
		for _, reportedLate := range []bool{false, true} {
			var s hub.StreamSpec
			s.SetDesired(&hubv1.Desired{State: hubv1.StateRunning, ConfigVersion: "cfg-1", Generation: 1}, hubv1.VerbSetState)
			if !reportedLate {
				s.ObserveJob(completed)
			}
			tc.next.Generation = 2
			s.SetDesired(&tc.next, hubv1.VerbSetState)
			if reportedLate {
				s.ObserveJob(completed)
			}
			s.ObserveJob(&hubv1.Observed{State: hubv1.StateAbsent}) // an empty data directory
			if s.Job.Completed != tc.want {
				t.Errorf("%s, reported late %t: completed = %t", name, reportedLate, s.Job.Completed)
			}
			s.ObserveJob(&hubv1.Observed{State: hubv1.StateStopped, Generation: 9, ConfigVersion: "cfg-1"})
			if s.Job.Completed {
				t.Errorf("%s: an outdated database keeps the completion", name)
			}
		}
	}
}
