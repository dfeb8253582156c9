package agent

import (
	"cmp"
	"maps"
	"reflect"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

// reporting tracks unacknowledged attempt results and full reports.
type reporting struct {
	seq int64
	// fullRequested counts requests for a full report. fullAcked is the count covered by the last
	// acknowledged one.
	fullRequested, fullAcked int64
	attempts                 map[string]agentv1.AttemptReport
	order                    []string // the keys of attempts, oldest first
	// fullAt is when the last full report was acknowledged.
	fullAt time.Time
	// fullInFlight maps the sequence number of each unacknowledged full report to the value that
	// fullRequested had when the report was built.
	fullInFlight map[int64]int64
}

// maxOutbox limits queued attempt results. The hub recovers dropped ones from a full report.
const maxOutbox = 4096

func newReporting(now time.Time) reporting {
	return reporting{fullRequested: 1, fullAt: now, attempts: map[string]agentv1.AttemptReport{}, fullInFlight: map[int64]int64{}}
}

func (r *reporting) put(a agentv1.AttemptReport) {
	if _, queued := r.attempts[a.AttemptID]; !queued {
		r.order = append(r.order, a.AttemptID)
	}
	r.attempts[a.AttemptID] = a
	if len(r.order) > maxOutbox {
		delete(r.attempts, r.order[0])
		r.order = r.order[1:]
	}
}

func (r *reporting) reject(attempt string, cause *hubv1.Failure) {
	if attempt != "" {
		r.put(agentv1.AttemptReport{AttemptID: attempt, State: hubv1.AttemptFailed, Failure: cause})
	}
}

func (r *reporting) ack(a agentv1.AttemptReport) {
	if queued, ok := r.attempts[a.AttemptID]; ok && queued.State == a.State {
		delete(r.attempts, a.AttemptID)
		r.order = slices.DeleteFunc(r.order, func(id string) bool { return id == a.AttemptID })
	}
}

func (a *Attempt) report() agentv1.AttemptReport {
	return agentv1.AttemptReport{AttemptID: a.ID, State: a.State, Failure: cloneFailure(a.Failure)}
}

// queueAttempts queues the stream's saved attempts whose state changed.
func (c *Core) queueAttempts(s *stream) {
	known := map[string]hubv1.AttemptState{}
	for i := range s.saved.Attempts {
		a := &s.saved.Attempts[i]
		known[a.ID] = a.State
		if s.queuedAttempts[a.ID] != a.State {
			c.reporting.put(a.report())
		}
	}
	s.queuedAttempts = known
}

// report returns the stream's observed state.
func (s *stream) report() agentv1.StreamReport {
	target := &s.saved.Target
	out := agentv1.StreamReport{
		StreamID: s.id, State: observed(&s.rec, s.run, s.failures), Generation: target.Generation,
		Target:               hubv1.StreamTarget{State: target.State, ConfigVersion: target.ConfigVersion, ConfigDigest: target.Digest},
		CompletedActions:     s.saved.actions(ActionCompleted),
		InterruptedActions:   s.saved.actions(ActionInterrupted),
		HealthyConfigVersion: s.rec.HealthyVersion,
	}
	cause := cmp.Or(s.rec.Failure, s.lastFailure)
	config := cmp.Or(s.rec.desired(), &s.rec.Target)
	if s.run != nil {
		config = &s.run.target
		cause = cmp.Or(cause, s.run.unhealthy)
		out.Conditions = s.run.conditions
		out.Probation = s.run.target.ActionID != "" && !s.run.proved
	}
	if loop := s.rec.crashLoop(config); loop != nil && (cause == nil || !cause.Class.Blocks()) {
		cause = loop
	}
	out.ConfigVersion = config.ConfigVersion
	out.ConfigDigest = config.Digest
	out.Error = cloneFailure(cause)
	s.reportLease(&out)
	return out
}

// Dirty reports whether a report is needed before the next heartbeat.
func (c *Core) Dirty() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.reporting.fullRequested > c.reporting.fullAcked || len(c.reporting.order) > 0 {
		return true
	}
	for _, s := range c.streams {
		if s.changed(c.streamReport(s)) {
			return true
		}
	}
	return false
}

func (s *stream) changed(r agentv1.StreamReport) bool {
	return s.acked == nil || !reflect.DeepEqual(*s.acked, r)
}

// Report builds the next report: a full one if due, and otherwise the unacknowledged changes. A
// heartbeat also includes open attempts and the metrics of running and completed streams.
func (c *Core) Report(heartbeat bool, metrics func(stream string) *hubv1.Metrics) agentv1.Report {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := &c.reporting
	if heartbeat && r.fullRequested == r.fullAcked && c.config.Now().Sub(r.fullAt) >= agentv1.FullReportInterval {
		r.fullRequested++
	}
	r.seq++
	out := agentv1.Report{BootID: c.boot.ID, BootSeq: c.boot.Seq, ReportSeq: r.seq, Full: r.fullRequested > r.fullAcked}
	if out.Full {
		r.fullInFlight[r.seq] = r.fullRequested
	}
	for _, id := range r.order {
		out.Attempts = append(out.Attempts, r.attempts[id])
	}
	seriesRoom := hubv1.MaxNodeSeriesSize // keeps the report within the size that the hub accepts
	for _, id := range c.streamIDs() {
		s := c.streams[id]
		a := s.saved.attempt()
		renewLease := heartbeat && a.open()
		if a != nil && (out.Full || renewLease) {
			if _, queued := r.attempts[a.ID]; !queued {
				out.Attempts = append(out.Attempts, a.report())
			}
		}
		current := c.streamReport(s)
		changed := s.changed(current)
		if current.State == hubv1.StateCompleted {
			current.Metrics = new(s.rec.Completed.Metrics)
		} else if metrics != nil && s.run != nil {
			current.Metrics = metrics(id)
		}
		if current.Metrics != nil {
			current.Metrics.Restarts = max(0, s.starts-1)
			seriesRoom -= current.Metrics.Custom.Limit(seriesRoom)
		}
		c.addBacklog(s, &current)
		metricsDue := heartbeat && (current.Metrics != nil || !current.Backlog.Empty())
		if out.Full || changed || metricsDue {
			out.Streams = append(out.Streams, current)
		}
	}
	if out.Full || heartbeat {
		out.Streams = append(out.Streams, c.orphanReports()...)
	}
	return out
}

// NextMetrics returns how soon metrics should be reported again, which is at most limit. Those of a new
// run are due sooner, because a rollout may be waiting for them, and takes their absence for a hang.
func (c *Core) NextMetrics(limit time.Duration) time.Duration {
	const newFor = 40 * time.Second
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.streams {
		if s.id == hubv1.NodeConfig || s.run == nil || s.run.phase != ready {
			continue
		}
		if age := c.config.Now().Sub(s.run.readyAt); age < newFor {
			limit = min(limit, max(time.Second, age/10))
		}
	}
	return limit
}

// RequireFull makes the next report a full one.
func (c *Core) RequireFull() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.reporting.fullRequested++
}

// Reported records that the hub acknowledged a report. Until then, its contents are resent.
func (c *Core) Reported(in agentv1.Report, resp agentv1.ReportResponse) {
	c.mu.Lock()
	defer c.mu.Unlock()
	r := &c.reporting
	if in.BootID != c.boot.ID {
		return
	}
	for i := range in.Attempts {
		r.ack(in.Attempts[i])
	}
	for i := range in.Streams {
		if s := c.streams[in.Streams[i].StreamID]; s != nil {
			current := in.Streams[i]
			current.Metrics = nil
			current.Backlog = hubv1.Backlog{}
			s.acked = &current
		}
	}
	if in.Full {
		r.fullAt = c.config.Now()
		r.fullAcked = max(r.fullAcked, r.fullInFlight[in.ReportSeq])
	}
	maps.DeleteFunc(r.fullInFlight, func(seq, _ int64) bool { return seq <= in.ReportSeq })
	if resp.FullRequired {
		r.fullRequested++
	}
}

// Stale handles a stale-report error by skipping past the hub's cursor and requiring a full report.
// It returns true if the hub has seen a newer boot, which means that the data directory was copied
// or restored.
func (c *Core) Stale(bootSeq, reportSeq int64) (newerBoot bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if bootSeq > c.boot.Seq {
		return true
	}
	if bootSeq == c.boot.Seq {
		c.reporting.seq = max(c.reporting.seq, reportSeq)
	}
	c.reporting.fullRequested++
	return false
}

// StreamStatus is the local status of a stream.
type StreamStatus struct {
	agentv1.StreamReport
	// Accepted is the full record of the generation that StreamReport.Target summarizes.
	Accepted Target       `json:"accepted"`
	Engine   hubv1.Engine `json:"engine,omitempty"`
	Attempt  *Attempt     `json:"attempt,omitempty"`
	Restarts int64        `json:"restarts"`
}

// Streams returns all streams, including deleted ones, sorted by ID. Those of which only messages remain
// come last.
func (c *Core) Streams() []StreamStatus {
	c.mu.Lock()
	defer c.mu.Unlock()
	out := make([]StreamStatus, 0, len(c.streams))
	for _, id := range c.streamIDs() {
		s := c.streams[id]
		st := StreamStatus{StreamReport: c.streamReport(s), Accepted: s.saved.Target, Restarts: max(0, s.starts-1)}
		if c.retired && s.run == nil && (st.State == hubv1.StateStarting || st.State == hubv1.StateFailed) {
			st.State = hubv1.StateStopped
		}
		st.Engine = c.contents[s.saved.Target.content()]
		if a := s.saved.attempt(); a != nil {
			st.Attempt = new(*a)
		}
		c.addBacklog(s, &st.StreamReport)
		out = append(out, st)
	}
	for _, r := range c.orphanReports() {
		out = append(out, StreamStatus{StreamReport: r})
	}
	return out
}

// Known reports whether the stream exists and is not deleted.
func (c *Core) Known(stream string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.streams[stream]
	return s != nil && s.saved.Target.State != hubv1.StateAbsent
}
