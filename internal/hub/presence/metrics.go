package presence

import (
	"maps"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/api"
)

// Limits on the streams and components of one node for which metrics are kept.
const (
	maxStreams    = 2000
	maxComponents = 8192
)

// samples holds the latest metrics of a stream and their history.
type samples struct {
	state   hubv1.State
	failing bool
	// metrics.ReportedAt is zero until the stream has reported metrics.
	metrics api.StreamMetrics
	// since is the end of the time that history accounts for. It is zero if the next counters
	// cannot be compared with the previous ones.
	since time.Time
	// ended means that the run that reported the metrics is over.
	ended   bool
	history history
	traffic traffic
	// seriesSize is the size of the custom metrics.
	seriesSize int
}

// recordMetrics stores a report's metrics. It drops those of absent streams without a backlog.
// interrupted means that the agent restarted or was offline since its previous report.
func (n *node) recordMetrics(in *agentv1.Report, now time.Time, interrupted bool) {
	if in.Full {
		listed := make(map[string]bool, len(in.Streams))
		for i := range in.Streams {
			listed[in.Streams[i].StreamID] = true
		}
		maps.DeleteFunc(n.streams, func(id string, _ *samples) bool { return !listed[id] })
	}
	components := 0
	seriesSize := 0
	for _, c := range n.streams {
		components += len(c.metrics.Counters.Components)
		seriesSize += c.seriesSize
		if interrupted {
			c.since = time.Time{}
		}
	}
	for i := range in.Streams {
		s := &in.Streams[i]
		c := n.streams[s.StreamID]
		switch {
		case (s.State == hubv1.StateAbsent && s.Backlog.Empty()) || s.StreamID == hubv1.NodeConfig:
			delete(n.streams, s.StreamID)
			continue
		case c == nil && len(n.streams) >= maxStreams:
			continue
		case c == nil:
			c = &samples{}
			n.streams[s.StreamID] = c
		}
		// record may replace the stream's components. Drop them if they take the node over its limit.
		kept := &c.metrics.Counters.Components
		components -= len(*kept)
		c.record(s, now)
		if components+len(*kept) > maxComponents {
			*kept = nil
		}
		components += len(*kept)
		seriesSize -= c.seriesSize
		c.seriesSize = c.metrics.Counters.Custom.Limit(hubv1.MaxNodeSeriesSize - seriesSize)
		seriesSize += c.seriesSize
	}
	for _, c := range n.streams {
		if c.ended {
			// Heartbeats omit a stream that is not running, so extend its history here.
			c.advance(now, &hubv1.Metrics{})
		}
	}
}

func (c *samples) record(s *agentv1.StreamReport, now time.Time) {
	c.traffic.record(s, now)
	c.state = s.State
	c.failing = s.Error != nil || s.State == hubv1.StateFailed
	m := &c.metrics
	switch {
	case s.Metrics != nil:
		m.Before, m.BeforeAt = m.Counters, c.since
		m.Before.Components = nil
		m.Before.Custom = hubv1.CustomMetrics{}
		if c.ended || restarted(&m.Before, s.Metrics) {
			m.Before = hubv1.Metrics{}
		}
		m.Counters = *s.Metrics
		m.ReportedAt = now
		c.ended = false
		c.advance(now, &m.Before)
	case s.State != hubv1.StateRunning:
		// The counters of the last run remain, but its gauges and components no longer apply.
		m.Counters.MemoryBytes = 0
		m.Counters.UptimeSeconds = 0
		m.Counters.LagMessages = -1
		m.Counters.Components = nil
		if f := m.Counters.Flow; f != nil {
			m.Counters.Flow = &hubv1.Flow{Received: f.Received, Delivered: f.Delivered, Filtered: f.Filtered, Failed: f.Failed}
		}
		m.Counters.Backlog = s.Backlog
		if !s.Backlog.Empty() {
			m.ReportedAt = now
		}
		m.Counters.Custom = hubv1.CustomMetrics{}
		m.BeforeAt = time.Time{}
		c.ended = true
	}
}

// restarted reports whether two samples belong to different runs. A new run's counters may already
// exceed the old ones.
func restarted(before, after *hubv1.Metrics) bool {
	return after.Restarts > before.Restarts || after.UptimeSeconds < before.UptimeSeconds ||
		after.InputMessages < before.InputMessages || after.OutputMessages < before.OutputMessages
}

// advance adds the period from c.since to now to the history, and sets c.since to now. before holds
// the counters at the start of the period.
func (c *samples) advance(now time.Time, before *hubv1.Metrics) {
	m := &c.metrics.Counters
	p := period{end: now.UnixMilli(), failing: c.failing, memoryKiB: float32(m.MemoryBytes) / 1024}
	if !c.since.IsZero() {
		p.seconds = float32(max(0, now.Sub(c.since).Seconds()))
		if !c.ended {
			p.input = float32(m.InputMessages - before.InputMessages)
			p.output = float32(m.OutputMessages - before.OutputMessages)
			p.errors = float32(max(0, m.Errors-before.Errors))
			p.cpu = float32(min(max(0, m.CPUSeconds-before.CPUSeconds), maxCPUSeconds))
		}
	}
	c.history.add(p)
	c.since = now
}

// Metrics implements [api.Live].
func (r *Registry) Metrics(name, stream string) (api.StreamMetrics, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[name]
	if n == nil || n.streams[stream] == nil {
		return api.StreamMetrics{}, false
	}
	m := n.streams[stream].metrics
	if !n.online(r.now()) {
		m.BeforeAt = time.Time{} // the rates are unknown
	}
	return m, !m.ReportedAt.IsZero()
}

// Backlog returns the latest backlog of a stream, or nil if its node has not reported it since the
// server started.
func (r *Registry) Backlog(name, stream string) *hubv1.Backlog {
	_, listed := r.FirstFullReport(name)
	m, ok := r.Metrics(name, stream)
	if !ok && !listed {
		return nil
	}
	return &m.Counters.Backlog
}

// History implements [api.Live].
func (r *Registry) History(name, stream string) []hubv1.MetricsPoint {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[name]
	if n == nil || n.streams[stream] == nil {
		return nil
	}
	return n.streams[stream].history.points(r.now())
}

func (n *node) online(now time.Time) bool {
	return !n.lastReport.IsZero() && now.Sub(n.lastReport) < hub.OfflineAfter
}

// Sample is the latest report about a stream.
type Sample struct {
	Node, Stream string
	State        hubv1.State
	// Healthy means that the stream is running or completed, and has no failure.
	Healthy bool
	// Metrics is nil if the stream has reported none. Its components must not be modified.
	Metrics *hubv1.Metrics
}

// Samples returns the streams of the nodes that are online, in no particular order.
func (r *Registry) Samples() []Sample {
	r.mu.Lock()
	defer r.mu.Unlock()
	var all []Sample
	now := r.now()
	for name, n := range r.nodes {
		if !n.online(now) {
			continue
		}
		for id, c := range n.streams {
			healthy := !c.failing && (c.state == hubv1.StateRunning || c.state == hubv1.StateCompleted)
			s := Sample{Node: name, Stream: id, State: c.state, Healthy: healthy}
			if !c.metrics.ReportedAt.IsZero() {
				s.Metrics = new(c.metrics.Counters)
			}
			all = append(all, s)
		}
	}
	return all
}
