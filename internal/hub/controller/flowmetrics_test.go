package controller_test

import (
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

func TestFlowMetrics(t *testing.T) {
	p := newFixture(t)
	a := p.online("a")
	check := func(want map[string]float64) {
		t.Helper()
		got := p.streamSeries()
		for name, value := range want {
			if v, ok := got[name]; !ok || v != value {
				t.Errorf("want %s = %v in %v", name, value, got)
			}
		}
	}
	a.report(orders(&hubv1.Metrics{
		Flow:    &hubv1.Flow{Received: 9, Failed: 2, OldestSeconds: 30},
		Backlog: hubv1.Backlog{Buffer: hubv1.QueueDepth{Messages: 4, LimitBytes: 100}},
	}))
	check(map[string]float64{"oldest_message_age_seconds a orders": 30, "backlog_messages a buffer orders": 4, "backlog_limit_bytes a buffer orders": 100})
	a.report(agentv1.Report{Streams: []agentv1.StreamReport{{
		StreamID: "orders", State: hubv1.StateAbsent, Generation: 2, Backlog: hubv1.Backlog{Buffer: hubv1.QueueDepth{Messages: 5}},
	}}})
	check(map[string]float64{"oldest_message_age_seconds a orders": 0, "backlog_messages a buffer orders": 5, "finished_messages_total a failed orders": 2})
	if _, ok := p.streamSeries()["healthy a orders"]; ok {
		t.Error("a removed stream has a health series")
	}
}
