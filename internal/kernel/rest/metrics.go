package rest

import (
	"fmt"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Metrics holds the HTTP metrics. Labels are limited to operation IDs and status classes.
type Metrics struct {
	requests *prometheus.CounterVec
	duration *prometheus.HistogramVec
	inflight prometheus.Gauge
	streams  prometheus.Gauge
}

// NewMetrics registers the collectors.
func NewMetrics(reg prometheus.Registerer) (*Metrics, error) {
	m := &Metrics{
		requests: prometheus.NewCounterVec(prometheus.CounterOpts{Name: "freehold_http_requests_total",
			Help: "Requests served, by operation and status class."}, []string{"operation", "class"}),
		duration: prometheus.NewHistogramVec(prometheus.HistogramOpts{Name: "freehold_http_request_duration_seconds",
			Help: "Request latency, excluding watches.", Buckets: prometheus.ExponentialBuckets(0.0005, 2.5, 12)},
			[]string{"operation"}),
		inflight: prometheus.NewGauge(prometheus.GaugeOpts{Name: "freehold_http_requests_in_flight",
			Help: "Requests in flight, including watches."}),
		streams: prometheus.NewGauge(prometheus.GaugeOpts{Name: "freehold_http_watches",
			Help: "Open watches."}),
	}
	for _, c := range []prometheus.Collector{m.requests, m.duration, m.inflight, m.streams} {
		if err := reg.Register(c); err != nil {
			return nil, fmt.Errorf("register HTTP metrics: %w", err)
		}
	}
	return m, nil
}

// operationMetrics holds the series of one operation. The zero value records nothing.
type operationMetrics struct {
	m        *Metrics
	classes  [6]prometheus.Counter // indexed by status/100; only 2xx through 5xx are counted
	duration prometheus.Observer
}

func (m *Metrics) operation(id string) operationMetrics {
	if m == nil {
		return operationMetrics{}
	}
	om := operationMetrics{m: m, duration: m.duration.WithLabelValues(id)}
	for class := 2; class < len(om.classes); class++ {
		om.classes[class] = m.requests.WithLabelValues(id, fmt.Sprintf("%dxx", class))
	}
	return om
}

func (om operationMetrics) begin() {
	if om.m != nil {
		om.m.inflight.Inc()
	}
}

func (om operationMetrics) end(status int, elapsed time.Duration, streamed bool) {
	if om.m == nil {
		return
	}
	om.m.inflight.Dec()
	if class := status / 100; class >= 2 && class < len(om.classes) {
		om.classes[class].Inc()
	}
	if !streamed {
		om.duration.Observe(elapsed.Seconds())
	}
}
