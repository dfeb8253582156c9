package hub

import (
	"testing"

	hubv1 "freehold.dev/freehold/api/hub"
)

func TestPossibleBacklog(t *testing.T) {
	running := &hubv1.Observed{State: hubv1.StateRunning}
	stopped := &hubv1.Observed{State: hubv1.StateStopped}
	stranded := &hubv1.Observed{State: hubv1.StateAbsent, Conditions: []hubv1.StreamCondition{{Type: hubv1.ConditionBufferStranded}}}
	emptyBuffer := &hubv1.Backlog{Buffer: hubv1.QueueDepth{LimitBytes: 1000}}
	counted := &hubv1.Backlog{Buffer: hubv1.QueueDepth{Messages: 3}, DeadLetters: hubv1.QueueDepth{Messages: 2}}
	for name, c := range map[string]struct {
		observed *hubv1.Observed
		counts   *hubv1.Backlog
		want     string
	}{
		"never ran":                         {nil, nil, ""},
		"no buffer":                         {running, &hubv1.Backlog{}, ""},
		"drained":                           {stopped, emptyBuffer, ""},
		"stopped before the server started": {stopped, nil, ""},
		"counted":                           {running, counted, "has 3 buffered messages and 2 dead letters"},
		"stranded":                          {stranded, nil, "has buffered messages or dead letters"},
		"still receiving":                   {running, emptyBuffer, "stores messages on disk and has not stopped"},
		"unknown":                           {running, nil, "has not reported its backlog since the server started"},
	} {
		if got := PossibleBacklog(&Stream{Status: StreamStatus{Observed: c.observed}}, c.counts); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
