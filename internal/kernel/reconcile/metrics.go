package reconcile

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Values of the outcome label of freehold_reconcile_runs_total.
const (
	outcomeOK    = "ok"
	outcomeError = "error"
	outcomeRetry = "retry_after"
	outcomePanic = "panic"
)

// metrics holds the metrics of one controller.
type metrics struct {
	duration    prometheus.Histogram
	runs        *prometheus.CounterVec
	retries     prometheus.Counter
	lastSuccess prometheus.Gauge
	running     prometheus.Gauge
	depth       prometheus.GaugeFunc
	failing     prometheus.GaugeFunc
}

func newMetrics(controller string, depth, failing func() float64) *metrics {
	labels := prometheus.Labels{"controller": controller}
	return &metrics{
		duration: prometheus.NewHistogram(prometheus.HistogramOpts{
			Name: "freehold_reconcile_duration_seconds", Help: "Duration of reconciles.",
			ConstLabels: labels, Buckets: prometheus.ExponentialBuckets(0.001, 4, 10),
		}),
		runs: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "freehold_reconcile_runs_total", Help: "Completed reconciles, by outcome.", ConstLabels: labels,
		}, []string{"outcome"}),
		retries: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "freehold_reconcile_retries_total", Help: "Keys requeued after a failed reconcile.", ConstLabels: labels,
		}),
		lastSuccess: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "freehold_reconcile_last_success_timestamp_seconds", Help: "Time of the last successful reconcile.", ConstLabels: labels,
		}),
		running: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "freehold_reconcile_running", Help: "Reconciles in progress.", ConstLabels: labels,
		}),
		depth: prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "freehold_reconcile_queue_depth", Help: "Keys waiting in the work queue.", ConstLabels: labels,
		}, depth),
		failing: prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "freehold_reconcile_failing_keys", Help: "Keys that panicked or keep failing with an unexpected error.", ConstLabels: labels,
		}, failing),
	}
}

func (m *metrics) collectors() []prometheus.Collector {
	return []prometheus.Collector{m.duration, m.runs, m.retries, m.lastSuccess, m.running, m.depth, m.failing}
}

// register registers all collectors or none.
func (m *metrics) register(r prometheus.Registerer) error {
	if r == nil {
		return nil
	}
	for i, c := range m.collectors() {
		if err := r.Register(c); err != nil {
			for _, done := range m.collectors()[:i] {
				r.Unregister(done)
			}
			return err
		}
	}
	return nil
}

func (m *metrics) unregister(r prometheus.Registerer) {
	if r == nil {
		return
	}
	for _, c := range m.collectors() {
		r.Unregister(c)
	}
}

func (m *metrics) observe(outcome string, took time.Duration) {
	m.duration.Observe(took.Seconds())
	m.runs.WithLabelValues(outcome).Inc()
	if outcome == outcomeOK {
		m.lastSuccess.SetToCurrentTime()
	}
}
