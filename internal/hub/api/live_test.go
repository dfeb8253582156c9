package api_test

import (
	"context"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub/api"
)

func TestGetStreamLogs(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fx.get(orders+"/logs").WantHubError(404, "not_found")
	fx.run("node-a", "orders", fx.config("command: one"))
	a := fx.get(orders+"/logs").WantHubError(503, "node_unavailable")
	if a.Text("details.node_id") != "node-a" {
		t.Errorf("%s", a.Body)
	}
	var queries []api.LogQuery
	at := time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC)
	fx.live.logs = func(_ context.Context, node, stream string, q api.LogQuery) (agentv1.Response, error) {
		queries = append(queries, q)
		switch {
		case node != "node-a" || stream != "orders":
			t.Errorf("asked for %s/%s", node, stream)
		case q.After == 9:
			return agentv1.Response{Next: 9}, nil
		case q.After == 10:
			return agentv1.Response{}, api.ErrNoLog
		}
		return agentv1.Response{Lines: []hubv1.LogLine{{Time: at, Source: "stdout", Text: "<hello>"}}, Next: 9}, nil
	}
	want := `{"items":[{"time":"2026-05-01T12:00:00Z","source":"stdout","text":"<hello>"}],"next":9}` + "\n"
	if diff := cmp.Diff(want, string(fx.get(orders+"/logs").Want(200).Body)); diff != "" {
		t.Error(diff)
	}
	if diff := cmp.Diff(`{"items":[],"next":9}`+"\n", string(fx.get(orders+"/logs?after=9&limit=5000&wait=10s").Want(200).Body)); diff != "" {
		t.Error(diff)
	}
	fx.get(orders+"/logs?after=10&limit=7").WantHubError(404, "not_found")
	if diff := cmp.Diff([]api.LogQuery{{Limit: 100}, {After: 9, Limit: 1000, Wait: 10 * time.Second}, {After: 10, Limit: 7}}, queries); diff != "" {
		t.Error(diff)
	}
	for _, wait := range []string{"x", "-1s", "31s", "5"} {
		fx.get(orders+"/logs?wait="+wait).WantHubError(422, "validation_failed", "wait")
	}
	fx.get(orders+"/logs?after=-1").WantHubError(400, "bad_request", "after")
	fx.get(orders+"/logs?limit=0").WantHubError(400, "bad_request", "limit")
	fx.get("/nodes/none/streams/orders/logs").WantHubError(404, "not_found")
}

func TestGetStreamMetrics(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fx.get(orders+"/metrics").WantHubError(404, "not_found")
	fx.run("node-a", "orders", fx.config("command: one"))
	a := fx.get(orders + "/metrics").Want(200)
	if a.Field("reported_at") != nil || a.Field("lag_messages") != -1.0 || a.Field("input_per_second") != 0.0 || a.Text("stream_id") != "orders" {
		t.Errorf("%s", a.Body)
	}
	at := time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC)
	m := api.StreamMetrics{
		ReportedAt: at, Counters: hubv1.Metrics{InputMessages: 300, OutputMessages: 20, Errors: 7, LagMessages: 4},
		BeforeAt: at.Add(-10 * time.Second), Before: hubv1.Metrics{InputMessages: 200, OutputMessages: 70, Errors: 7},
	}
	fx.live.metrics["node-a/orders"] = m
	a = fx.get(orders + "/metrics").Want(200)
	// The output counter was reset by an engine restart.
	for field, want := range map[string]any{
		"input_per_second": 10.0, "output_per_second": 2.0, "errors_per_second": 0.0, "input_messages": 300.0, "lag_messages": 4.0,
		"reported_at": "2026-05-01T12:00:00Z", "node_id": "node-a",
	} {
		if got := a.Field(field); got != want {
			t.Errorf("%s: %v, want %v", field, got, want)
		}
	}
	m.BeforeAt = time.Time{}
	fx.live.metrics["node-a/orders"] = m
	if a := fx.get(orders + "/metrics"); a.Field("input_per_second") != 0.0 {
		t.Errorf("%s", a.Body)
	}
}

func TestGetStreamMetricsHistory(t *testing.T) {
	fx := newFixture(t)
	fx.node("node-a")
	fx.get(orders+"/metrics/history").WantHubError(404, "not_found")
	fx.run("node-a", "orders", fx.config("command: one"))
	if a := fx.get(orders + "/metrics/history").Want(200); string(mustField(t, a, "items")) != "[]" {
		t.Errorf("%s", a.Body)
	}
	fx.live.history = map[string][]hubv1.MetricsPoint{"node-a/orders": {{Time: time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC)}}}
	if got := fx.get(orders + "/metrics/history").Want(200).Column("time"); len(got) != 1 || got[0] != "2026-05-01T12:00:00Z" {
		t.Errorf("got times %q", got)
	}
}
