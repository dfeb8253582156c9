package controller

import (
	"fmt"

	"github.com/prometheus/client_golang/prometheus"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// metrics records how intents and attempts end. Only [Set.Run] updates it.
type metrics struct {
	intents, attempts *prometheus.CounterVec
	converged         prometheus.Histogram
	command           prometheus.Histogram

	// counted maps each open intent to its last counted attempt.
	counted map[string]string
}

func newMetrics(c Config) (*metrics, error) {
	latencies := prometheus.ExponentialBuckets(0.005, 3, 12)
	m := &metrics{
		counted: map[string]string{},
		intents: prometheus.NewCounterVec(prometheus.CounterOpts{Name: "freehold_hub_intents_ended_total",
			Help: "Intents that ended or became blocked, by state."}, []string{"state"}),
		attempts: prometheus.NewCounterVec(prometheus.CounterOpts{Name: "freehold_hub_attempts_total",
			Help: "Attempts that ended, by outcome."}, []string{"outcome"}),
		converged: prometheus.NewHistogram(prometheus.HistogramOpts{Name: "freehold_hub_convergence_seconds",
			Help: "Time from accepting an intent to its convergence.", Buckets: latencies}),
		command: prometheus.NewHistogram(prometheus.HistogramOpts{Name: "freehold_hub_command_seconds",
			Help: "Time from the dispatch of a command to its outcome.", Buckets: latencies}),
	}
	if c.Registry == nil {
		return m, nil
	}
	for _, collector := range []prometheus.Collector{m.intents, m.attempts, m.converged, m.command, newCollector(c), newStreamCollector(c.Presence), customCollector{c.Presence}} {
		if err := c.Registry.Register(collector); err != nil {
			return nil, fmt.Errorf("register hub metrics: %w", err)
		}
	}
	return m, nil
}

// observe records an event from the watch of open intents, where Deleted means no longer open.
func (m *metrics) observe(e store.Event) {
	closed := e.Type == store.Deleted
	if !closed && e.Object.Labels[hub.LabelState] != string(hubv1.IntentRetrying) {
		return
	}
	o, err := hub.Operations.Decode(e.Object)
	if err != nil {
		return
	}
	i := &o.Status
	m.observeAttempt(o.Name, i.Attempt)
	if !closed {
		return
	}
	delete(m.counted, o.Name)
	m.intents.WithLabelValues(string(i.State)).Inc()
	if i.State == hubv1.IntentConverged && i.FinishedAt != nil {
		m.converged.Observe(i.FinishedAt.Sub(i.CreatedAt).Seconds())
	}
}

// observeAttempt counts a finished attempt once.
func (m *metrics) observeAttempt(intent string, a *hub.Attempt) {
	if a == nil || a.Active() || m.counted[intent] == a.ID {
		return
	}
	m.counted[intent] = a.ID
	m.attempts.WithLabelValues(string(a.State)).Inc()
	if a.DispatchedAt != nil && a.FinishedAt != nil {
		m.command.Observe(a.FinishedAt.Sub(*a.DispatchedAt).Seconds())
	}
}
