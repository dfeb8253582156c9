package backups

import (
	"maps"

	"github.com/prometheus/client_golang/prometheus"
)

var lastSuccessDesc = prometheus.NewDesc("freehold_vm_backup_last_success_timestamp_seconds",
	"Time of the latest good backup of a VM that a policy selects, or 0 if it has none.", []string{"vm"}, nil)

func (s *Service) updateMetrics(plans []*plan) {
	lastSuccess := map[string]int64{}
	for _, p := range plans {
		maps.Copy(lastSuccess, p.lastSuccess)
	}
	s.lastSuccess.Store(&lastSuccess)
}

// Describe implements [prometheus.Collector].
func (s *Service) Describe(descs chan<- *prometheus.Desc) { descs <- lastSuccessDesc }

// Collect implements [prometheus.Collector]. It reports nothing until the controllers run.
func (s *Service) Collect(metrics chan<- prometheus.Metric) {
	if lastSuccess := s.lastSuccess.Load(); lastSuccess != nil {
		for vm, at := range *lastSuccess {
			metrics <- prometheus.MustNewConstMetric(lastSuccessDesc, prometheus.GaugeValue, float64(at), vm)
		}
	}
}
