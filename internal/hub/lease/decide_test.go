package lease

import (
	"strings"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

func TestDecide(t *testing.T) {
	type edits []func(*situation)
	heldBy := func(node, id, rollout string) func(*situation) {
		return func(s *situation) { s.holders = append(s.holders, holder{node, id, rollout}) }
	}
	listed, rival := heldBy("a", "x", "r"), heldBy("b", "y", "r")
	held := func(s *situation) { s.request.Held = true }
	behind := func(s *situation) { s.request.Generation-- }
	stopped := func(s *situation) { s.stream.Spec.Desired.State = hubv1.StateStopped }
	two := func(s *situation) { s.limit = 2 }
	recovering := func(s *situation) { s.recovering = true }
	ahead := func(s *situation) {
		s.request.Generation = 9
		s.stream.Status.Observed = &hubv1.Observed{Generation: 9, Target: hubv1.StreamTarget{State: hubv1.StateRunning}}
	}
	for name, c := range map[string]struct {
		edits   edits
		granted bool
		holders string
	}{
		"free":                       {nil, true, "x"},
		"taken":                      {edits{rival}, false, "y"},
		"second of two":              {edits{rival, two}, true, "yx"},
		"another rollout":            {edits{heldBy("b", "y", "other")}, true, "yx"},
		"unknown rollout":            {edits{heldBy("b", "y", "")}, false, "y"},
		"clone":                      {edits{heldBy("a", "y", "r"), two}, false, "y"},
		"stale generation":           {edits{behind}, false, ""},
		"renewal before an update":   {edits{listed, held, behind}, true, "x"},
		"renewal before a stop":      {edits{listed, held, behind, stopped}, false, "x"},
		"renewal while draining":     {edits{listed, held, stopped}, true, "x"},
		"release":                    {edits{listed, rival, func(s *situation) { s.request.Release = true }}, false, "y"},
		"start after a restart":      {edits{listed, recovering}, false, "x"},
		"renewal after a restart":    {edits{listed, held, recovering}, true, "x"},
		"renewal after a restore":    {edits{rival, held, stopped, ahead, recovering}, true, "yx"},
		"claim long after a restore": {edits{rival, held, stopped, ahead}, false, "y"},
		"resumption after a restore": {edits{stopped, ahead}, true, "x"},
	} {
		s := &situation{request: agentv1.Lease{ID: "x", Generation: 2}, self: holder{"a", "x", "r"}, limit: 1}
		s.stream.Spec.Desired = &hubv1.Desired{State: hubv1.StateRunning, Generation: 2, Leased: true}
		for _, edit := range c.edits {
			edit(s)
		}
		result, holders := s.decide()
		var ids strings.Builder
		for _, h := range holders {
			ids.WriteString(h.ID)
		}
		if result.Granted != c.granted || ids.String() != c.holders {
			t.Errorf("%s: got %+v and holders %q, want %t and %q", name, result, &ids, c.granted, c.holders)
		}
	}
}
