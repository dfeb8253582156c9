package summary

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// maxNamed limits the unhealthy objects of each kind that have a series of their own.
	maxNamed       = 100
	collectTimeout = 5 * time.Second
)

var (
	objectsDesc = prometheus.NewDesc("freehold_objects",
		"Objects by kind and health.", []string{"kind", "health"}, nil)
	unhealthyDesc = prometheus.NewDesc("freehold_object_unhealthy",
		"1 for an object that is failing or has a warning. Limited to 100 objects of each kind.",
		[]string{"kind", "parent", "name", "health", "reason"}, nil)
)

// Describe implements [prometheus.Collector].
func (s *server) Describe(descs chan<- *prometheus.Desc) {
	descs <- objectsDesc
	descs <- unhealthyDesc
}

// Collect implements [prometheus.Collector]. If the store fails, it reports nothing: an error would
// fail the whole scrape, including the metric that shows the store's health.
func (s *server) Collect(metrics chan<- prometheus.Metric) {
	counts, unhealthy, err := s.count()
	if err != nil {
		s.Logger.Warn("cannot collect the health of objects", slog.String("error", err.Error()))
		return
	}
	for kind, byHealth := range counts {
		for _, health := range byUrgency {
			metrics <- prometheus.MustNewConstMetric(objectsDesc, prometheus.GaugeValue, float64(byHealth[health]), kind, string(health))
		}
	}
	slices.SortFunc(unhealthy, order("health"))
	named := map[string]int{}
	for _, e := range unhealthy {
		named[e.Kind]++
		if named[e.Kind] <= maxNamed {
			metrics <- prometheus.MustNewConstMetric(unhealthyDesc, prometheus.GaugeValue, 1, e.Kind, e.Parent, e.Name, string(e.Health), e.Reason)
		}
	}
}

// count returns the number of objects by kind and health, and those that are failing or have a
// warning. It omits the kinds that viewers may not read, because viewers can read the metrics.
func (s *server) count() (counts map[string]map[meta.Health]int, unhealthy []*entry, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), collectTimeout)
	defer cancel()
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.Store.View(ctx, func(r store.Reader) error { return s.index.update(r) }); err != nil {
		return nil, nil, err
	}
	counts = map[string]map[meta.Health]int{}
	for _, source := range s.Sources {
		if source.Access == rest.View {
			counts[source.Kind] = map[meta.Health]int{}
		}
	}
	for _, e := range s.index.entries {
		if counts[e.Kind] == nil {
			continue
		}
		counts[e.Kind][e.Health]++
		if e.Health == meta.HealthFailing || e.Health == meta.HealthWarning {
			unhealthy = append(unhealthy, e)
		}
	}
	return counts, unhealthy, nil
}
