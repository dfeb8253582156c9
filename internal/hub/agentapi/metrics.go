package agentapi

import (
	"errors"
	"fmt"

	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/internal/hub"
)

// Values of the outcome label.
const (
	outcomeAccepted  = "accepted"
	outcomeRefused   = "refused"
	outcomeLimited   = "rate_limited"
	outcomeConflict  = "identity_conflict"
	outcomeChanged   = "changed"
	outcomeHeartbeat = "heartbeat"
	outcomeStale     = "stale"
)

type metrics struct {
	enrollments, sessions, reports *prometheus.CounterVec
	commands                       prometheus.Counter
}

func newMetrics(r prometheus.Registerer) (*metrics, error) {
	vec := func(name, help string) *prometheus.CounterVec {
		return prometheus.NewCounterVec(prometheus.CounterOpts{Name: name, Help: help}, []string{"outcome"})
	}
	m := &metrics{
		enrollments: vec("freehold_hub_enrollments_total", "Agent enrollments, by outcome."),
		sessions:    vec("freehold_hub_sessions_total", "Agent session requests, by outcome."),
		reports:     vec("freehold_hub_reports_total", "Agent reports, by outcome. A heartbeat is a report that changed nothing."),
		commands: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "freehold_hub_commands_total", Help: "Commands sent to agents, including redeliveries."}),
	}
	if r == nil {
		return m, nil
	}
	for _, c := range []prometheus.Collector{m.enrollments, m.sessions, m.reports, m.commands} {
		if err := r.Register(c); err != nil {
			return nil, fmt.Errorf("register agent API metrics: %w", err)
		}
	}
	return m, nil
}

func (m *metrics) enrollment(outcome string) { m.enrollments.WithLabelValues(outcome).Inc() }
func (m *metrics) session(outcome string)    { m.sessions.WithLabelValues(outcome).Inc() }

func (m *metrics) report(changed bool, err error) {
	var stale *hub.StaleReportError
	outcome := outcomeHeartbeat
	switch {
	case errors.As(err, &stale):
		outcome = outcomeStale
	case err != nil:
		outcome = outcomeRefused
	case changed:
		outcome = outcomeChanged
	}
	m.reports.WithLabelValues(outcome).Inc()
}
