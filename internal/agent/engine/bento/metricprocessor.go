package bento

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/warpstreamlabs/bento/public/service"
	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
)

var seriesTypes = map[string]hubv1.SeriesType{
	"counter": hubv1.SeriesCounter, "counter_by": hubv1.SeriesCounter, "gauge": hubv1.SeriesGauge, "timing": hubv1.SeriesTiming,
}

// metricProcessor replaces Bento's metric processor. An exporter cannot tell the metrics of that one
// from Bento's own, so a counter named output_sent would falsify the stream's health.
type metricProcessor struct {
	name   string
	typ    hubv1.SeriesType
	labels map[string]*service.InterpolatedString
	// value is nil if each message counts as 1.
	value  *service.InterpolatedString
	set    *seriesSet
	redact func(string) string
	logger *service.Logger
}

func registerMetricProcessor(env *service.Environment, set *seriesSet, redact func(string) string) error {
	spec, err := copySpec(env.GetProcessorConfig, "metric")
	if err != nil {
		return err
	}
	return env.RegisterBatchProcessor("metric", spec, func(conf *service.ParsedConfig, res *service.Resources) (service.BatchProcessor, error) {
		p := &metricProcessor{set: set, redact: redact, logger: res.Logger(), labels: map[string]*service.InterpolatedString{}}
		return p, p.configure(conf)
	})
}

func (p *metricProcessor) configure(conf *service.ParsedConfig) (err error) {
	name := getField(&err, conf.FieldString, "name")
	typ := strings.ToLower(getField(&err, conf.FieldString, "type"))
	if typ != "counter" {
		p.value = getField(&err, conf.FieldInterpolatedString, "value")
	}
	var labels []string
	if conf.Contains("labels") {
		for label, value := range getField(&err, conf.FieldInterpolatedStringMap, "labels") {
			label = p.redact(label)
			labels = append(labels, label)
			p.labels[hubv1.SeriesName(label)] = value
		}
	}
	if err := errors.Join(err, oneOf(typ, slices.Sorted(maps.Keys(seriesTypes))), checkMetricNames(name, labels)); err != nil {
		return err
	}
	p.name = hubv1.SeriesName(p.redact(name))
	p.typ = seriesTypes[typ]
	if p.typ == hubv1.SeriesCounter && len(labels) == 0 {
		p.set.record(hubv1.Series{Name: p.name, Type: p.typ}) // Prometheus needs the 0 to see the first increase
	}
	return nil
}

// ProcessBatch passes every message on unchanged, even if its value is unusable.
func (p *metricProcessor) ProcessBatch(_ context.Context, batch service.MessageBatch) ([]service.MessageBatch, error) {
	labels := make(map[string]*service.MessageBatchInterpolationExecutor, len(p.labels))
	for name, label := range p.labels {
		labels[name] = batch.InterpolationExecutor(label)
	}
	var value *service.MessageBatchInterpolationExecutor
	if p.value != nil {
		value = batch.InterpolationExecutor(p.value)
	}
	for i := range batch {
		if err := p.record(i, value, labels); err != nil {
			p.logger.Errorf("record metric %s: %v", p.name, err)
		}
	}
	return []service.MessageBatch{batch}, nil
}

func (p *metricProcessor) record(i int, value *service.MessageBatchInterpolationExecutor, labels map[string]*service.MessageBatchInterpolationExecutor) error {
	update := hubv1.Series{Name: p.name, Type: p.typ, Value: 1, Labels: map[string]string{}}
	if value != nil {
		raw, err := value.TryString(i)
		if err == nil {
			update.Value, err = parseMetricValue(p.typ, raw)
		}
		if err != nil {
			return fmt.Errorf("value: %w", err)
		}
	}
	for name, label := range labels {
		raw, err := label.TryString(i)
		if err != nil {
			return fmt.Errorf("label %s: %w", name, err)
		}
		if clean := hubv1.SeriesLabelValue(p.redact(raw)); clean != "" {
			update.Labels[name] = strings.Clone(clean) // do not retain the rest of a long value
		}
	}
	p.set.record(update)
	return nil
}

func (*metricProcessor) Close(context.Context) error { return nil }

// parseMetricValue converts a timing from nanoseconds to seconds.
func parseMetricValue(typ hubv1.SeriesType, raw string) (float64, error) {
	v, err := strconv.ParseFloat(raw, 64)
	switch {
	case err != nil || math.IsNaN(v) || math.IsInf(v, 0):
		return 0, errors.New("not a finite number")
	case v < 0 && typ != hubv1.SeriesGauge:
		return 0, fmt.Errorf("a %s cannot be negative", typ)
	case typ == hubv1.SeriesTiming:
		return v / float64(time.Second), nil
	}
	return v, nil
}

func checkMetricNames(name string, labels []string) error {
	if name == "" || len(name) > hubv1.MaxSeriesText {
		return fmt.Errorf("name: must have 1 to %d bytes", hubv1.MaxSeriesText)
	}
	if len(labels) > hubv1.MaxSeriesLabels {
		return fmt.Errorf("labels: a metric can have at most %d", hubv1.MaxSeriesLabels)
	}
	seen := map[string]bool{}
	for _, label := range labels {
		exported := hubv1.SeriesName(label)
		if seen[exported] {
			return fmt.Errorf("labels: two of them would be exported as %s", exported)
		}
		seen[exported] = true
	}
	return nil
}

func (p *pipeline) checkMetric(c *instance) {
	var labels []string
	if n := lookup(c.config, "labels"); n != nil && n.Kind == yaml.MappingNode {
		for pair := range slices.Chunk(n.Content, 2) {
			if !p.unchecked[pair[0]] {
				labels = append(labels, pair[0].Value)
			}
		}
	}
	if err := checkMetricNames(text(c.config, "name"), labels); err != nil {
		p.errorf(c.key, "%v", err)
	}
}
