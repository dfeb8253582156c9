package controller_test

import (
	"fmt"
	"testing"

	"github.com/google/go-cmp/cmp"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

// streamSeries returns the values of the stream metrics by name and label values.
func (p *fixture) streamSeries() map[string]float64 {
	p.t.Helper()
	return testkit.Metrics(p.t, p.registry, "freehold_stream_")
}

func orders(m *hubv1.Metrics) agentv1.Report {
	return agentv1.Report{Streams: []agentv1.StreamReport{{StreamID: "orders", State: hubv1.StateRunning, Generation: 1, Metrics: m}}}
}

func TestStreamMetrics(t *testing.T) {
	p := newFixture(t)
	r := orders(&hubv1.Metrics{
		InputMessages: 9, OutputMessages: 7, Errors: 5, Restarts: 1, CPUSeconds: 2, MemoryBytes: 1024, LagMessages: -1,
		Components: []hubv1.ComponentHealth{
			{Path: "output", Kind: "output", Type: "nats", Errors: 5},
			{Path: "pipeline.processors.0", Kind: "processor", Type: "mapping", Healthy: true},
		},
	})
	r.Streams[0].Error = &hubv1.Failure{Class: hubv1.ClassTransient, Code: hubv1.CodeDisconnected}
	r.Streams = append(r.Streams,
		agentv1.StreamReport{StreamID: "job", State: hubv1.StateCompleted, Generation: 1},
		agentv1.StreamReport{StreamID: "idle", State: hubv1.StateStopped, Generation: 1},
		agentv1.StreamReport{StreamID: hubv1.NodeConfig, State: hubv1.StateRunning, Generation: 1})
	p.online("a").report(r)
	want := map[string]float64{
		"healthy a job": 1, "healthy a orders": 0, "input_messages_total a orders": 9, "output_messages_total a orders": 7,
		"errors_total a orders": 5, "restarts_total a orders": 1, "cpu_seconds_total a orders": 2, "memory_bytes a orders": 1024,
		"component_healthy output a output orders nats": 0, "component_errors_total output a output orders nats": 5,
	}
	if diff := cmp.Diff(want, p.streamSeries()); diff != "" {
		t.Errorf("series (-want +got):\n%s", diff)
	}
}

func TestStreamSeriesEnd(t *testing.T) {
	for name, end := range map[string]func(*fixture, *agent){
		"stream deleted": func(_ *fixture, a *agent) {
			a.report(agentv1.Report{Streams: []agentv1.StreamReport{{StreamID: "orders", State: hubv1.StateAbsent, Generation: 2}}})
		},
		"stream lost":  func(_ *fixture, a *agent) { a.report(agentv1.Report{Full: true}) },
		"node offline": func(p *fixture, _ *agent) { p.clock.Advance(hub.OfflineAfter) },
		"node deleted": func(p *fixture, _ *agent) {
			p.update(func(tx store.Tx) error {
				_, err := p.ledger.DeleteNode(tx, ledger.Deletion{Node: "a", Force: true})
				return err
			})
			if _, err := p.Nodes.Reconcile(p.t.Context(), "a"); err != nil {
				p.t.Fatal(err)
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := newFixture(t)
			a := p.online("a")
			m := &hubv1.Metrics{}
			for i := range 100 {
				m.Components = append(m.Components, hubv1.ComponentHealth{Path: fmt.Sprint("output.broker.outputs.", i), Kind: "output"})
			}
			a.report(orders(m))
			if got, want := len(p.streamSeries()), 7+2*16; got != want {
				t.Errorf("got %d series, want %d", got, want)
			}
			end(p, a)
			if got := p.streamSeries(); len(got) > 0 {
				t.Errorf("series remain: %v", got)
			}
		})
	}
}
