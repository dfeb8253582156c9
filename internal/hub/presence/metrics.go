package presence

import (
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub/api"
)

// maxStreams limits the streams per node for which metrics are kept.
const maxStreams = 2000

// samples holds the last two metric samples of a stream.
type samples struct {
	at, beforeAt   time.Time
	latest, before hubv1.Metrics
}

// recordMetrics stores a report's metrics. A full report drops those of unlisted streams.
func (n *node) recordMetrics(in *agentv1.Report, now time.Time) {
	old := n.streams
	if in.Full {
		n.streams = nil
	}
	for i := range in.Streams {
		s := &in.Streams[i]
		if s.Metrics == nil {
			continue
		}
		c := old[s.StreamID]
		if c == nil {
			c = &samples{}
		} else {
			c.before, c.beforeAt = c.latest, c.at
		}
		c.latest, c.at = *s.Metrics, now
		if n.streams == nil {
			n.streams = make(map[string]*samples, len(in.Streams))
		}
		if _, ok := n.streams[s.StreamID]; ok || len(n.streams) < maxStreams {
			n.streams[s.StreamID] = c
		}
	}
}

// Metrics implements [api.Live].
func (r *Registry) Metrics(name, stream string) (api.StreamMetrics, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[name]
	if n == nil || n.streams[stream] == nil {
		return api.StreamMetrics{}, false
	}
	c := n.streams[stream]
	return api.StreamMetrics{ReportedAt: c.at, Counters: c.latest, BeforeAt: c.beforeAt, Before: c.before}, true
}
