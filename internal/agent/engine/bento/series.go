package bento

import (
	"maps"
	"math"
	"slices"
	"sync"

	hubv1 "freehold.dev/freehold/api/hub"
)

// recentTimings is the number of durations from which percentiles are computed.
const recentTimings = 256

// seriesSet holds the values of metric processors in bounded memory. The zero value is empty.
type seriesSet struct {
	mu      sync.Mutex
	byKey   map[string]*series
	total   seriesUsage
	byName  map[string]seriesUsage
	dropped int64
}

type series struct {
	hubv1.Series
	// recent is a ring of a timing's latest durations.
	recent []float64
}

type seriesUsage struct{ count, size int }

// record adds update.Value to its series, or counts it as dropped if there is no room for that.
func (s *seriesSet) record(update hubv1.Series) {
	key := update.Key()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byKey[key] == nil && !s.admit(key, update) {
		s.dropped++
		return
	}
	s.byKey[key].add(update.Value)
}

// admit creates a series if it fits. One metric can use only half of the stream's limits, so that a
// label with unbounded values leaves room for the others.
func (s *seriesSet) admit(key string, first hubv1.Series) bool {
	size := first.Size()
	total := seriesUsage{s.total.count + 1, s.total.size + size}
	own := seriesUsage{s.byName[first.Name].count + 1, s.byName[first.Name].size + size}
	if max(total.count, 2*own.count) > hubv1.MaxStreamSeries || max(total.size, 2*own.size) > hubv1.MaxStreamSeriesSize {
		return false
	}
	if s.byKey == nil {
		s.byKey = map[string]*series{}
		s.byName = map[string]seriesUsage{}
	}
	s.total = total
	s.byName[first.Name] = own
	first.Value = 0
	s.byKey[key] = &series{Series: first}
	return true
}

func (s *series) add(value float64) {
	if s.Type == hubv1.SeriesGauge {
		s.Value = value
		return
	}
	s.Value = min(s.Value+value, math.MaxFloat64) // JSON cannot encode infinity
	if s.Type != hubv1.SeriesTiming {
		return
	}
	if len(s.recent) < recentTimings {
		s.recent = append(s.recent, value)
	} else {
		s.recent[s.Timing.Count%recentTimings] = value
	}
	s.Timing.Count++
}

func (s *seriesSet) read() hubv1.CustomMetrics {
	s.mu.Lock()
	defer s.mu.Unlock()
	m := hubv1.CustomMetrics{DroppedUpdates: s.dropped}
	for _, key := range slices.Sorted(maps.Keys(s.byKey)) {
		out := s.byKey[key].Series
		if sorted := slices.Sorted(slices.Values(s.byKey[key].recent)); len(sorted) > 0 {
			percentile := func(p int) float64 { return sorted[(len(sorted)*p-1)/100] }
			out.Timing = hubv1.Timing{Count: out.Timing.Count, P50: percentile(50), P90: percentile(90), P99: percentile(99)}
		}
		m.Series = append(m.Series, out)
	}
	return m
}
