package console

import (
	"github.com/prometheus/client_golang/prometheus"

	metalv1 "freehold.dev/freehold/api/metal"
)

type metrics struct {
	ports         prometheus.Gauge
	viewers       *prometheus.GaugeVec
	sessions      *prometheus.CounterVec
	dropped       prometheus.Counter
	output, input prometheus.Counter
}

func newMetrics(reg prometheus.Registerer) *metrics {
	gauge := func(name, help string) prometheus.GaugeOpts { return prometheus.GaugeOpts{Name: name, Help: help} }
	count := func(name, help string) prometheus.CounterOpts { return prometheus.CounterOpts{Name: name, Help: help} }
	m := &metrics{
		ports:    prometheus.NewGauge(gauge("freehold_console_ports", "Number of serial ports tracked by the broker.")),
		viewers:  prometheus.NewGaugeVec(gauge("freehold_console_viewers", "Number of open consoles, by mode."), []string{"mode"}),
		sessions: prometheus.NewCounterVec(count("freehold_console_sessions_total", "Total consoles opened, by mode."), []string{"mode"}),
		dropped:  prometheus.NewCounter(count("freehold_console_viewers_dropped_total", "Total viewers disconnected for reading too slowly.")),
		output:   prometheus.NewCounter(count("freehold_console_output_bytes_total", "Total bytes read from serial ports.")),
		input:    prometheus.NewCounter(count("freehold_console_input_bytes_total", "Total bytes written to serial ports.")),
	}
	for _, mode := range []metalv1.ConsoleMode{metalv1.ConsoleTTY, metalv1.ConsoleSSH, metalv1.ConsoleExec, metalv1.ConsoleVNC} {
		m.viewers.WithLabelValues(string(mode))
		m.sessions.WithLabelValues(string(mode))
	}
	if reg != nil {
		reg.MustRegister(m.ports, m.viewers, m.sessions, m.dropped, m.output, m.input)
	}
	return m
}

func (m *metrics) opened(mode metalv1.ConsoleMode) {
	m.sessions.WithLabelValues(string(mode)).Inc()
	m.viewers.WithLabelValues(string(mode)).Inc()
}

func (m *metrics) closed(mode metalv1.ConsoleMode, slow bool) {
	m.viewers.WithLabelValues(string(mode)).Dec()
	if slow {
		m.dropped.Inc()
	}
}
