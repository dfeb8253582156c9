package controller_test

import (
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus/promhttp"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

func (p *fixture) scrape(want ...string) string {
	p.t.Helper()
	response := httptest.NewRecorder()
	promhttp.HandlerFor(p.registry, promhttp.HandlerOpts{}).ServeHTTP(response, httptest.NewRequest("GET", "/", nil))
	body := response.Body.String()
	for _, line := range want {
		if !strings.Contains(body, "\nfreehold_pipeline_"+line+"\n") {
			p.t.Fatalf("no line %s in:\n%.9000s", line, body)
		}
	}
	return body
}

func TestHostileSeriesDoNotBreakScrape(t *testing.T) {
	p := newFixture(t)
	p.online("a").report(orders(&hubv1.Metrics{Custom: hubv1.CustomMetrics{DroppedUpdates: 7, Series: []hubv1.Series{
		{Name: "x", Type: "counter", Value: 1},
		{Name: "x", Type: "counter", Value: 2, Labels: map[string]string{"node": "b", "exported_node": `"`, "__name__": "up"}},
		{Name: "x", Type: "gauge", Value: -3},
		{Name: "x", Type: "timing", Value: 4, Timing: hubv1.Timing{Count: 2, P50: 1}, Labels: map[string]string{"quantile": "q"}},
		{Name: "x_seconds_sum", Type: "timing"},
		// These are left out.
		{Name: "x", Type: "counter", Value: 9},
		{Name: "x", Type: "counter", Labels: map[string]string{"a": ""}},
		{Name: "x", Type: "counter", Labels: map[string]string{"a": "\xff\n"}},
		{Name: "x", Type: "counter", Labels: map[string]string{"a b": "c"}},
		{Name: "x 1\nup", Type: "counter"},
		{Name: "series", Type: "omitted"},
	}}}))
	p.scrape(
		`counter_x{node="a",stream="orders"} 1`,
		`counter_x{exported___name__="up",exported_exported_node="\"",exported_node="b",node="a",stream="orders"} 2`,
		`gauge_x{node="a",stream="orders"} -3`,
		`timing_x_seconds{exported_quantile="q",node="a",stream="orders",quantile="0.5"} 1`,
		`dropped_updates_total{node="a",stream="orders"} 7`,
		`omitted_series{node="a",stream="orders"} 6`)
}

func TestSeriesAreLimitedForStreamAndNode(t *testing.T) {
	p := newFixture(t)
	a := p.online("a")
	m := &hubv1.Metrics{}
	for i := range 300 {
		m.Custom.Series = append(m.Custom.Series, hubv1.Series{Name: fmt.Sprintf("x%03d", i), Type: "gauge"})
	}
	for i := range 80 {
		a.report(agentv1.Report{Streams: []agentv1.StreamReport{{StreamID: fmt.Sprint("s", i%40), State: hubv1.StateRunning, Generation: 1, Metrics: m}}})
	}
	body := p.scrape(`omitted_series{node="a",stream="s0"} 100`, `omitted_series{node="a",stream="s39"} 300`)
	if got, want := strings.Count(body, "\nfreehold_pipeline_gauge"), hubv1.MaxNodeSeriesSize/m.Custom.Series[0].Size(); got != want {
		t.Errorf("%d series, want %d", got, want)
	}
}
