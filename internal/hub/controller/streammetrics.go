package controller

import (
	"slices"

	"github.com/prometheus/client_golang/prometheus"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub/presence"
)

// maxExportedComponents limits how many components of each stream are exported as Prometheus series.
const maxExportedComponents = 16

// streamCollector exports the latest reports of online nodes. It keeps no state, so a series ends
// when its stream is deleted or its node goes offline.
type streamCollector struct {
	presence *presence.Registry
	all      []*prometheus.Desc
	flow     flowMetrics

	healthy, input, output, errors, restarts, cpu, memory *prometheus.Desc
	componentHealthy, componentErrors                     *prometheus.Desc
}

func newStreamCollector(p *presence.Registry) *streamCollector {
	c := &streamCollector{presence: p}
	desc := func(name, help string, labels ...string) *prometheus.Desc {
		d := prometheus.NewDesc("freehold_stream_"+name, help, append([]string{"node", "stream"}, labels...), nil)
		c.all = append(c.all, d)
		return d
	}
	c.flow = newFlowMetrics(desc)
	c.healthy = desc("healthy", "1 if the stream is running or completed and has no failure. Absent while it is stopped.")
	c.input = desc("input_messages_total", "Messages received since the engine started.")
	c.output = desc("output_messages_total", "Messages sent since the engine started.")
	c.errors = desc("errors_total", "Errors since the engine started.")
	c.restarts = desc("restarts_total", "Engine restarts since the agent started.")
	c.cpu = desc("cpu_seconds_total", "CPU time used since the engine started.")
	c.memory = desc("memory_bytes", "Memory used by the engine's processes.")
	c.componentHealthy = desc("component_healthy", "0 while the component is disconnected or its operations fail.", "path", "kind", "type")
	c.componentErrors = desc("component_errors_total", "Failed operations and connection attempts since the engine started.", "path", "kind", "type")
	return c
}

// Describe implements [prometheus.Collector].
func (c *streamCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range c.all {
		ch <- d
	}
}

// Collect implements [prometheus.Collector].
func (c *streamCollector) Collect(ch chan<- prometheus.Metric) {
	const counter, gauge = prometheus.CounterValue, prometheus.GaugeValue
	for _, s := range c.presence.Samples() {
		send := func(d *prometheus.Desc, t prometheus.ValueType, v float64, labels ...string) {
			ch <- prometheus.MustNewConstMetric(d, t, v, append([]string{s.Node, s.Stream}, labels...)...)
		}
		if s.State != hubv1.StateStopped && s.State != hubv1.StateAbsent {
			send(c.healthy, gauge, indicator(s.Healthy))
		}
		m := s.Metrics
		if m == nil {
			continue
		}
		c.flow.collect(send, m)
		send(c.input, counter, float64(m.InputMessages))
		send(c.output, counter, float64(m.OutputMessages))
		send(c.errors, counter, float64(m.Errors))
		send(c.restarts, counter, float64(m.Restarts))
		send(c.cpu, counter, m.CPUSeconds)
		send(c.memory, gauge, float64(m.MemoryBytes))
		for _, p := range exportedComponents(m.Components) {
			send(c.componentHealthy, gauge, indicator(p.Healthy), p.Path, p.Kind, p.Type)
			send(c.componentErrors, counter, float64(p.Errors), p.Path, p.Kind, p.Type)
		}
	}
}

// exportedComponents returns the inputs and outputs, then the processors that have had errors.
func exportedComponents(all []hubv1.ComponentHealth) []hubv1.ComponentHealth {
	var connectors, processors []hubv1.ComponentHealth
	for _, c := range all {
		if c.Kind != "processor" {
			connectors = append(connectors, c)
		} else if c.Errors > 0 {
			processors = append(processors, c)
		}
	}
	exported := slices.Concat(connectors, processors)
	return exported[:min(len(exported), maxExportedComponents)]
}

func indicator(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
