package presence

import (
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

const (
	// maxFlowPeriods covers about 10 minutes of heartbeats.
	maxFlowPeriods = 40
	// measureFor limits the wait for a usable profile. It includes at least one heartbeat.
	measureFor = agentv1.HeartbeatInterval + 5*time.Second
	// coarseSeconds is the length above which a period hides how its messages were spaced.
	coarseSeconds = 60
	// fewMessages is the count below which a rate means little.
	fewMessages = 10
	// maxFlowValue keeps absurd reports from overflowing a sum.
	maxFlowValue = 1 << 50
)

// flowPeriod counts the messages of one interval. Like period, it is compact.
type flowPeriod struct{ seconds, received, delivered, filtered, failed float32 }

func (p *flowPeriod) add(q flowPeriod) {
	p.seconds += q.seconds
	p.received += q.received
	p.delivered += q.delivered
	p.filtered += q.filtered
	p.failed += q.failed
}

// traffic tracks the messages of one config version across its runs. It measures time by the
// engine's uptime, so the first report accounts for the time before the server started.
type traffic struct {
	latest    hub.Traffic
	restarts  int64
	firstSeen time.Time
	uncaught  bool
	// outage means that the latest report had a failure that distorts the counts.
	outage  bool
	periods []flowPeriod
}

func (t *traffic) record(s *agentv1.StreamReport, now time.Time) {
	m := s.Metrics
	if m == nil || (s.State != hubv1.StateRunning && s.State != hubv1.StateCompleted) {
		return // between runs, the metrics may belong to either
	}
	if t.latest.ConfigVersion != s.ConfigVersion {
		*t = traffic{firstSeen: now}
	}
	t.latest.ConfigVersion, t.latest.Generation = s.ConfigVersion, s.Generation
	t.latest.Completed = s.State == hubv1.StateCompleted
	t.latest.Buffered = m.Backlog.Buffer.LimitBytes > 0
	if n := len(s.CompletedActions); n > 0 {
		t.latest.ActionID = s.CompletedActions[n-1]
	}
	if m.Flow == nil {
		return
	}
	before, run := t.latest.Run, runTotals(m)
	if m.Restarts > t.restarts || run.Seconds < before.Seconds || run.Received < before.Received {
		before = hubv1.FlowFigures{}
	}
	t.latest.Counted, t.latest.Run = true, run
	t.latest.InFlight = min(m.Flow.InFlight, maxFlowValue)
	t.restarts = m.Restarts
	t.latest.QuietSeconds = min(run.Seconds, t.latest.QuietSeconds+run.Seconds-before.Seconds)
	if run.Received > before.Received {
		t.latest.QuietSeconds = 0
	}

	t.uncaught = t.uncaught || (s.Error != nil && s.Error.Code == hubv1.CodeMessagesFailing)
	outage := s.Error != nil && s.Error.Code != hubv1.CodeMessagesFailing && !s.Error.Class.Blocks()
	switch {
	case outage && !t.outage:
		t.dropOnset()
	case !outage && !t.outage && run != before:
		t.add(flowPeriod{
			seconds:   float32(run.Seconds - before.Seconds),
			received:  float32(run.Received - before.Received),
			delivered: float32(max(0, run.Delivered-before.Delivered)),
			filtered:  float32(max(0, run.Filtered-before.Filtered)),
			failed:    float32(max(0, run.Failed-before.Failed)),
		})
	}
	t.outage = outage
}

// dropOnset removes the latest periods if they show the outage that has just been reported, which began earlier.
func (t *traffic) dropOnset() {
	const onsetSeconds = 20
	var dropped float32
	for i, p := range slices.Backward(t.periods) {
		normal := p.failed == 0 && p.received > 0
		if normal || dropped >= onsetSeconds || p.seconds > coarseSeconds {
			return
		}
		dropped += p.seconds
		t.periods = t.periods[:i]
	}
}

func runTotals(m *hubv1.Metrics) hubv1.FlowFigures {
	clamp := func(n int64) int64 { return min(max(n, 0), maxFlowValue) }
	run := hubv1.FlowFigures{
		Seconds:  min(m.UptimeSeconds, maxFlowValue),
		Received: clamp(m.Flow.Received), Delivered: clamp(m.Flow.Delivered), Filtered: clamp(m.Flow.Filtered), Failed: clamp(m.Flow.Failed),
	}
	run.ReceivedPerSecond = float64(run.Received) / max(run.Seconds, 1)
	return run
}

func (t *traffic) add(p flowPeriod) {
	n := len(t.periods)
	if n > 0 && t.periods[n-1].seconds+p.seconds < minPeriodSeconds {
		t.periods[n-1].add(p)
		return
	}
	if n == maxFlowPeriods {
		t.periods = slices.Delete(t.periods, 0, 1)
	}
	t.periods = append(t.periods, p)
}

// profile summarizes periods, which are sorted oldest first.
func profile(periods []flowPeriod) hub.TrafficProfile {
	var sum flowPeriod
	var gap, silence float32
	for _, p := range periods {
		sum.add(p)
		if p.received == 0 {
			silence += p.seconds
			continue
		}
		gap = max(gap, silence)
		silence = 0
	}
	if silence > 0 && periods[0].seconds > coarseSeconds {
		gap = max(gap, coarseSeconds) // pauses like this one may be normal
	}
	out := hub.TrafficProfile{GapSeconds: float64(max(gap, silence)),
		Seconds:  float64(sum.seconds),
		Received: int64(sum.received), Delivered: int64(sum.delivered), Filtered: int64(sum.filtered), Failed: int64(sum.failed)}
	mean := sum.received / max(sum.seconds, 1)
	stopped := silence >= minPeriodSeconds && silence > 2*gap && silence*mean >= fewMessages
	if !stopped && sum.received > 1 {
		out.ReceivedPerSecond = float64(sustainedRate(periods, mean, max(gap, silence, minPeriodSeconds)))
	}
	return out
}

// sustainedRate divides the periods into windows that are longer than the given seconds. It returns the
// lowest of the mean, the latest and the median rate, so that draining a backlog raises no expectations.
func sustainedRate(periods []flowPeriod, mean, seconds float32) float32 {
	var rates []float32
	var window flowPeriod
	for _, p := range slices.Backward(periods) {
		window.add(p)
		if window.seconds > seconds && window.received > 0 {
			rates = append(rates, window.received/window.seconds)
			window = flowPeriod{}
		}
	}
	if len(rates) == 0 {
		return mean
	}
	latest := rates[0]
	slices.Sort(rates)
	return min(mean, latest, rates[(len(rates)-1)/2])
}

// Traffic returns what is known about a stream's messages, or the zero value if the stream has
// reported no metrics since the server started.
func (r *Registry) Traffic(name, stream string) hub.Traffic {
	r.mu.Lock()
	defer r.mu.Unlock()
	n := r.nodes[name]
	if n == nil || n.streams[stream] == nil {
		return hub.Traffic{}
	}
	s := n.streams[stream]
	out := s.traffic.summary()
	var latest time.Time
	for _, c := range s.metrics.Counters.Components {
		if c.LastErrorAt != nil && c.LastErrorAt.After(latest) {
			latest = *c.LastErrorAt
			out.LastError = c.Path + ": " + c.LastError
		}
	}
	return out
}

func (t *traffic) summary() hub.Traffic {
	out := t.latest
	out.Usual = profile(t.periods)
	out.Usual.Uncaught = t.uncaught
	if out.Completed {
		out.Usual.ReceivedPerSecond = 0
	}
	if out.Completed || t.outage || len(t.periods) == 0 {
		return out
	}
	first := t.periods[0]
	young := out.Usual.Seconds < minPeriodSeconds && out.Usual.Received < fewMessages
	onlyTotals := first.seconds > coarseSeconds && first.received > 0 && out.Usual.Seconds-float64(first.seconds) <= minPeriodSeconds
	if young || onlyTotals {
		out.MeasuringUntil = t.firstSeen.Add(measureFor)
	}
	if first.seconds > coarseSeconds && !onlyTotals {
		// The totals from before the server started may include outages, so prefer what it has seen itself.
		seen := profile(t.periods[1:])
		if seen.Finished() >= 10*fewMessages && seen.GapSeconds == 0 {
			out.Usual.FlowFigures = seen.FlowFigures
		}
	}
	return out
}
