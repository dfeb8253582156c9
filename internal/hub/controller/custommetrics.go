package controller

import (
	"slices"
	"strings"

	"github.com/prometheus/client_golang/prometheus"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub/presence"
)

// customCollector exports the series of metric processors, which the registry has validated.
type customCollector struct{ presence *presence.Registry }

// Describe implements [prometheus.Collector]. The names are not known in advance.
func (customCollector) Describe(chan<- *prometheus.Desc) {}

// Collect implements [prometheus.Collector].
func (c customCollector) Collect(ch chan<- prometheus.Metric) {
	labels := []string{"node", "stream"}
	dropped := prometheus.NewDesc("freehold_pipeline_dropped_updates_total", "Values of metric processors that exceeded the stream's limits.", labels, nil)
	omitted := prometheus.NewDesc("freehold_pipeline_omitted_series", "Series of metric processors that the agent or the server left out.", labels, nil)
	for _, sample := range c.presence.Samples() {
		if sample.Metrics == nil {
			continue
		}
		m := sample.Metrics.Custom
		if len(m.Series) == 0 && m.DroppedUpdates == 0 && m.OmittedSeries == 0 {
			continue
		}
		for _, s := range m.Series {
			metric, err := customMetric(sample.Node, sample.Stream, s)
			if err != nil {
				m.OmittedSeries++
				continue
			}
			ch <- metric
		}
		ch <- prometheus.MustNewConstMetric(dropped, prometheus.CounterValue, float64(m.DroppedUpdates), sample.Node, sample.Stream)
		ch <- prometheus.MustNewConstMetric(omitted, prometheus.GaugeValue, float64(m.OmittedSeries), sample.Node, sample.Stream)
	}
}

// customMetric puts the type in the name, because a scrape fails if two streams use one name for
// different types.
func customMetric(node, stream string, s hubv1.Series) (prometheus.Metric, error) {
	const help = "Recorded by a metric processor."
	name := "freehold_pipeline_" + string(s.Type) + "_" + s.Name
	labels := prometheus.Labels{"node": node, "stream": stream}
	for label, value := range s.Labels {
		labels[exportedLabel(label)] = value
	}
	switch s.Type {
	case hubv1.SeriesTiming:
		// The suffix also keeps a timing named x_sum apart from the sum of x.
		quantiles := map[float64]float64{0.5: s.Timing.P50, 0.9: s.Timing.P90, 0.99: s.Timing.P99}
		return prometheus.NewConstSummary(prometheus.NewDesc(name+"_seconds", help, nil, labels), uint64(s.Timing.Count), s.Value, quantiles)
	case hubv1.SeriesCounter:
		return prometheus.NewConstMetric(prometheus.NewDesc(name, help, nil, labels), prometheus.CounterValue, s.Value)
	}
	return prometheus.NewConstMetric(prometheus.NewDesc(name, help, nil, labels), prometheus.GaugeValue, s.Value)
}

// exportedLabel renames a label that has a meaning to us or to Prometheus. Distinct names stay distinct.
func exportedLabel(name string) string {
	const prefix = "exported_"
	reserved := slices.Contains([]string{"node", "stream", "job", "instance", "le", "quantile"}, name)
	if reserved || strings.HasPrefix(name, "__") || strings.HasPrefix(name, prefix) {
		return prefix + name
	}
	return name
}
