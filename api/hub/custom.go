package hub

import (
	"maps"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Limits on [CustomMetrics]. Sizes are measured by [Series.Size].
const (
	MaxStreamSeries     = 200
	MaxStreamSeriesSize = 48 << 10
	MaxNodeSeriesSize   = 512 << 10
	MaxSeriesLabels     = 10
	// MaxSeriesText is the length in bytes of a name or a label's value.
	MaxSeriesText = 128
)

// CustomMetrics are the values that a pipeline's metric processors have recorded since its engine started.
type CustomMetrics struct {
	Series         []Series `json:"series,omitempty" doc:"Up to 200 series, sorted by name and labels."`
	DroppedUpdates int64    `json:"dropped_updates,omitempty" doc:"Values that the stream did not record, because their series would have exceeded a limit."`
	OmittedSeries  int      `json:"omitted_series,omitempty" doc:"Series that the agent or the server left out, because they are invalid or exceed a limit."`
}

// SeriesType says how the values of a [Series] are combined.
type SeriesType string

// Values of [SeriesType].
const (
	SeriesCounter SeriesType = "counter"
	SeriesGauge   SeriesType = "gauge"
	SeriesTiming  SeriesType = "timing"
)

// Series is a metric with one combination of label values.
type Series struct {
	Name   string            `json:"name" doc:"Name of the metric."`
	Type   SeriesType        `json:"type" doc:"One of counter, gauge or timing."`
	Labels map[string]string `json:"labels,omitempty" doc:"The labels that have a value."`
	Value  float64           `json:"value" doc:"The total of a counter, the latest value of a gauge, or the sum of a timing in seconds."`
	Timing Timing            `json:"timing,omitzero" doc:"The distribution of a timing."`
}

// Timing summarizes durations.
type Timing struct {
	Count int64   `json:"count" doc:"Number of durations."`
	P50   float64 `json:"p50" doc:"Median of the latest 256 durations, in seconds."`
	P90   float64 `json:"p90" doc:"Their 90th percentile."`
	P99   float64 `json:"p99" doc:"Their 99th percentile."`
}

// Key identifies a valid series within its stream.
func (s *Series) Key() string {
	parts := []string{s.Name, string(s.Type)}
	for _, name := range slices.Sorted(maps.Keys(s.Labels)) {
		parts = append(parts, name, s.Labels[name])
	}
	return strings.Join(parts, "\x00")
}

// Size bounds the length of a valid series in JSON, whatever its numbers are.
func (s *Series) Size() int {
	const seriesSyntax, timingSyntax, labelSyntax, escape = 80, 140, len(`"":"",`), len(`u003c`)
	size := seriesSyntax + len(s.Name)
	if s.Type == SeriesTiming {
		size += timingSyntax
	}
	for name, value := range s.Labels {
		size += labelSyntax + len(name) + len(value)
		for _, r := range value {
			if strings.ContainsRune(`"\<>&`, r) {
				size += escape
			}
		}
	}
	return size
}

// SeriesName converts text to a valid name of a metric or label: ASCII letters, digits and underscores,
// without a leading digit.
func SeriesName(text string) string {
	name := strings.Map(func(r rune) rune {
		if r < utf8.RuneSelf && (unicode.IsLetter(r) || unicode.IsDigit(r)) {
			return r
		}
		return '_'
	}, text)
	if name == "" || unicode.IsDigit(rune(name[0])) {
		name = "_" + name
	}
	return name[:min(len(name), MaxSeriesText)]
}

// SeriesLabelValue converts text to a valid value of a label, which is short and printable.
func SeriesLabelValue(text string) string {
	return strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return ' '
	}, strings.ToValidUTF8(text[:min(len(text), MaxSeriesText)], ""))
}

func (s *Series) valid() bool {
	if s.Name != SeriesName(s.Name) || len(s.Labels) > MaxSeriesLabels {
		return false
	}
	for name, value := range s.Labels {
		// Prometheus does not distinguish an empty label from a missing one.
		if name != SeriesName(name) || value == "" || value != SeriesLabelValue(value) {
			return false
		}
	}
	switch s.Type {
	case SeriesCounter:
		return s.Value >= 0 && s.Timing == Timing{}
	case SeriesGauge:
		return s.Timing == Timing{}
	case SeriesTiming:
		return s.Value >= 0 && s.Timing.Count >= 0
	}
	return false
}

// Limit keeps the valid, distinct series that fit in maxSize and in the limits of a stream, and returns
// their size. It replaces m.Series without modifying its elements.
func (m *CustomMetrics) Limit(maxSize int) (size int) {
	var kept []Series
	seen := map[string]bool{}
	for _, s := range m.Series {
		fits := len(kept) < MaxStreamSeries && size+s.Size() <= min(maxSize, MaxStreamSeriesSize)
		if fits && s.valid() && !seen[s.Key()] {
			seen[s.Key()] = true
			size += s.Size()
			kept = append(kept, s)
		}
	}
	m.OmittedSeries += len(m.Series) - len(kept)
	m.Series = kept
	return size
}
