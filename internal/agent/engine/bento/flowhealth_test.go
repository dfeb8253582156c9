package bento

import (
	"cmp"
	"testing"
	"time"

	"freehold.dev/freehold/internal/agent/engine/bento/flow"
)

func TestFindStall(t *testing.T) {
	now := time.Now()
	minuteAgo, hourAgo := now.Add(-time.Minute), now.Add(-time.Hour)
	busy := func(kind, typ string) progress {
		return progress{path: kind, kind: kind, typ: typ, busySince: minuteAgo}
	}
	writing := progress{kind: kindOutput, succeededAt: now}
	for name, c := range map[string]struct {
		gate       flow.Status
		components []progress
		want       string
	}{
		"idle":                     {gate: flow.Status{FinishedAt: hourAgo}},
		"first message in an hour": {gate: flow.Status{FinishedAt: hourAgo, WaitingSince: now}},
		"slow queue":               {gate: flow.Status{FinishedAt: now, WaitingSince: minuteAgo}},
		"large batch":              {gate: flow.Status{WaitingSince: minuteAgo}, components: []progress{writing}},
		"branch that failed":       {components: []progress{busy(kindProcessor, "branch")}},
		"output":                   {gate: flow.Status{WaitingSince: minuteAgo, WaitingAt: "sink"}, want: "sink"},
		"batch of an input":        {components: []progress{busy(kindInput, "mqtt")}, want: "input (mqtt)"},
		"one hung thread": {
			gate: flow.Status{FinishedAt: now, WaitingSince: hourAgo}, components: []progress{busy(kindProcessor, "http")}, want: "processor (http)",
		},
	} {
		if got := cmp.Or(findStall(now, defaultStallTimeout, c.gate, c.components), &flow.Fault{}).Stage; got != c.want {
			t.Errorf("%s: stalled at %q, want %q", name, got, c.want)
		}
	}
}
