package rollout

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

// shortProfileSeconds is the length below which the profile of a restored version is not worth more
// than the one from before the failed update.
const shortProfileSeconds = 60

// degradedBy reports whether the desired version runs, with a problem that has one of the codes.
func (n *Node) degradedBy(codes ...string) bool {
	f, o := n.failure(), n.Stream.Status.Observed
	return f != nil && o != nil && slices.Contains(codes, f.Reason) && o.State == hubv1.StateRunning && n.desires(o.ConfigVersion)
}

func (n *Node) messagesFailing() bool { return n.degradedBy(hubv1.CodeMessagesFailing) }

func (n *Node) inOutage() bool {
	return n.degradedBy(hubv1.CodeDisconnected, hubv1.CodeComponentFailing, hubv1.CodeStalled, hubv1.CodeBufferFull)
}

// working reports whether the stream does its job, except perhaps for some bad messages.
func (n *Node) working() bool {
	return n.inSync() || (n.messagesFailing() && n.Traffic.Counted && !mostlyFailed(n.Traffic.Usual.FlowFigures))
}

// trafficIsCurrent reports whether n.Traffic describes the run that the desired generation asks for.
func (n *Node) trafficIsCurrent() bool {
	t, d := &n.Traffic, n.Stream.Spec.Desired
	return t.Generation == d.Generation && t.ConfigVersion == d.ConfigVersion && (d.ActionID == "" || t.ActionID == d.ActionID)
}

// trialFigures returns the messages of the new run, without the failed writes of an outage that it inherited.
func (m *member) trialFigures() hubv1.FlowFigures {
	run := m.Traffic.Run
	switch {
	case !m.step.Claim.Previous.Outage:
	case m.messagesFailing():
		return m.Traffic.Usual.FlowFigures
	default:
		run.Failed = 0
	}
	return run
}

// onTrial reports whether the node's messages must be compared before it passes.
func (d *decision) onTrial(m *member) bool {
	c := m.step.Claim
	lateWithTraffic := c.LateCanary && c.Previous.Traffic.ReceivedPerSecond > 0
	return !d.Spec.Analysis.Disabled && !c.Passed && m.changed() && (d.underWay(m) || lateWithTraffic)
}

// compare sets m.comparison. It also stores a bad verdict in the claim, where it stands until there is
// evidence against it, even if the server or the engine loses its counts.
func (d *decision) compare(m *member) {
	c := m.step.Claim
	m.comparison = c.Comparison
	if !d.onTrial(m) {
		if !c.Passed {
			m.comparison = hubv1.RolloutComparison{}
		}
		return
	}
	next := hubv1.RolloutComparison{
		Node: m.Name, Before: c.Previous.Traffic.FlowFigures, Verdict: hubv1.VerdictPending, Message: "waiting for the new run's metrics",
	}
	dropAccepted := !d.acceptedAt(string(hubv1.VerdictThroughputDropped)).IsZero()
	switch current := m.trafficIsCurrent(); {
	case c.Previous.Outage && m.inOutage():
		next.Verdict, next.Message = hubv1.VerdictInconclusive, "the outage from before the update continues"
	case current && d.resumesAfterOutage(m):
		next.Message = "waiting for the first messages to finish after the outage"
	case current && m.Traffic.Counted:
		in := comparison{RolloutAnalysis: d.Spec.Analysis, before: c.Previous.Traffic, after: m.trialFigures(), final: m.Traffic.Completed}
		in.quietSeconds, in.inFlight = m.Traffic.QuietSeconds, m.Traffic.InFlight
		if dropAccepted {
			in.MinThroughputPercent = new(0)
		}
		if dropAccepted || c.Previous.Outage {
			in.before.ReceivedPerSecond = 0
		}
		c.Tolerated = c.Tolerated || (in.starved() && d.producersPaused(m))
		in.interrupted = c.Tolerated
		next.After = in.after
		next.Verdict, next.Message = in.verdict()
		m.starved, m.discards = in.starved(), in.discards()
		if next.Verdict == hubv1.VerdictErrorsIncreased && m.Traffic.LastError != "" {
			next.Message += "; " + m.Traffic.LastError
		}
	case current || (next.Before.Finished() == 0 && !m.messagesFailing()):
		m.comparison = hubv1.RolloutComparison{} // there is nothing to compare
		return
	}
	stored := c.Comparison.Verdict
	stillDropped := stored == hubv1.VerdictThroughputDropped && next.Verdict == hubv1.VerdictPending && !dropAccepted
	if next.Verdict != stored && !stillDropped {
		m.comparison = next
	}
	if v := m.comparison.Verdict; v == hubv1.VerdictErrorsIncreased || v == hubv1.VerdictThroughputDropped {
		c.Comparison = m.comparison
	}
	switch {
	case !m.online():
	case m.comparison.Verdict == hubv1.VerdictPending:
		d.after = reconcile.Sooner(d.after, silentRecheck)
	default:
		d.after = reconcile.Sooner(d.after, agentv1.HeartbeatInterval)
	}
}

// resumesAfterOutage reports whether an inherited outage has ended too recently for a message to have finished.
func (d *decision) resumesAfterOutage(m *member) bool {
	noneFinished := m.Traffic.Run.Received > 0 && m.trialFigures().Finished() == 0
	return m.step.Claim.Previous.Outage && noneFinished && !d.reached(m.Stream.Status.Convergence.Since.Add(d.maxWait()))
}

// producersPaused reports whether the nodes that wait for their update have lost their traffic along with
// the canary. Nodes that were quiet long before its update do not count.
func (d *decision) producersPaused(canary *member) bool {
	usualGap := canary.step.Claim.Previous.Traffic.GapSeconds
	var paused bool
	for _, m := range d.members {
		t := &m.Traffic
		waits := m.online() && m.desiresRun() && !m.desires(canary.step.Claim.ConfigVersion)
		if !waits || t.Usual.Received == 0 || t.QuietSeconds > canary.Traffic.Run.Seconds+warmUpSeconds {
			continue
		}
		missed := (t.QuietSeconds - usualGap) * float64(t.Usual.Received) / max(t.Usual.Seconds, 1)
		if missed < fewestExpected {
			return false
		}
		paused = true
	}
	return paused
}

// excused reports whether the node has a problem that does not fail it by itself, because the
// earlier version may have had it too.
func (d *decision) excused(m *member) bool {
	c := m.step.Claim
	switch {
	case c.Previous.Outage && m.inOutage():
		return d.underWay(m) && !d.acceptedAt(hubv1.ReasonOutage).IsZero()
	case d.Spec.Analysis.Disabled || !m.messagesFailing():
		return false
	}
	d.after = reconcile.Sooner(d.after, agentv1.HeartbeatInterval)
	if !m.trafficIsCurrent() {
		// The next report has the figures. Until then, keep the stored judgment.
		return d.onTrial(m) || !slices.ContainsFunc(d.Status.Problems, func(p hubv1.RolloutProblem) bool { return p.Node == m.Name })
	}
	in := comparison{RolloutAnalysis: d.Spec.Analysis, before: c.Previous.Traffic, after: m.Traffic.Usual.FlowFigures}
	if d.onTrial(m) {
		in.after = m.trialFigures()
		allowed := in.after.Failed > 0 && in.excessFailures() <= 0
		// The same number of failures is worse if the earlier version handled them, as with dead letters.
		handledBefore := in.before.Failed >= fewestMessages && !in.before.Uncaught && in.before.Seconds >= warmUpSeconds
		measurable := in.before.Finished() > 0 || m.working()
		return allowed || (measurable && !handledBefore)
	}
	if in.before.Finished() == 0 {
		in.before.FlowFigures = d.passedFigures()
	}
	return in.before.Finished() > 0 && !in.errorsIncreased()
}

// passedFigures returns the largest sample with which a node has passed. It stands in for the baseline
// of nodes that have none.
func (d *decision) passedFigures() (largest hubv1.FlowFigures) {
	for _, m := range d.members {
		if c := m.step.Claim; c != nil && c.Passed && c.Comparison.After.Finished() > largest.Finished() {
			largest = c.Comparison.After
		}
	}
	return largest
}

// objection returns the reason for which the node's messages halt the rollout, or nil.
func (d *decision) objection(m *member) *hubv1.RolloutProblem {
	result := &m.comparison
	if result.Verdict == hubv1.VerdictThroughputDropped {
		return m.problem(string(result.Verdict), result.Message)
	}
	in := comparison{RolloutAnalysis: d.Spec.Analysis, after: result.After}
	unexplained := result.Before.Finished() == 0 && in.excessFailures() > 0 && m.messagesFailing()
	if unexplained && d.acceptedAt(hubv1.ReasonNoBaseline).IsZero() {
		return m.problem(hubv1.ReasonNoBaseline, m.failure().Message)
	}
	return nil
}

// healthySince returns when the node's soak began. Occasional bad messages make a stream alternate
// between in sync and degraded, so its soak covers the whole run.
func (d *decision) healthySince(m *member) time.Time {
	run := m.Traffic.Run
	if d.Spec.Analysis.Disabled || !m.trafficIsCurrent() || run.Failed == 0 || m.Traffic.Completed {
		return m.unchangedSince()
	}
	uptime := time.Duration(min(run.Seconds, d.Now.Sub(m.step.Claim.At).Seconds()) * float64(time.Second))
	return d.Now.Add(-m.ReportAge - uptime)
}

func (d *decision) maxWait() time.Duration {
	return time.Duration(maxWaitSeconds(d.Spec.Analysis)) * time.Second
}

// awaitVerdict applies a deadline to a healthy node whose comparison is pending. The comparison ends
// by itself unless the node fails to report the figures.
func (d *decision) awaitVerdict(m *member) (nodeState, *hubv1.RolloutProblem) {
	began := latest(m.unchangedSince(), m.returnedAt(), d.Started)
	limit := d.maxWait() + d.deadline() + hub.OfflineAfter
	if d.reached(began.Add(limit)) {
		return failed, m.problem(hubv1.ReasonProgressDeadline, fmt.Sprintf("it has reported no usable metrics for %s", limit))
	}
	return soaking, nil
}

// awaitsVerdict reports whether a node is healthy, but has not had enough messages yet.
func (d *decision) awaitsVerdict() bool {
	return slices.ContainsFunc(d.members, func(m *member) bool { return m.state == soaking && m.comparison.Verdict == hubv1.VerdictPending })
}

// sortByTraffic puts the best canaries first: nodes that report on time, and whose traffic gives a
// verdict soonest. Among nodes with plenty of traffic it keeps the order, so as not to risk the busiest.
func (d *decision) sortByTraffic(members []*member) {
	rank := func(m *member) int {
		switch rate := d.baseline(m).Traffic.ReceivedPerSecond; {
		case m.ReportAge > silentAfter:
			return 3
		case rate == 0:
			return 2
		case rate*warmUpSeconds < fewestExpected:
			return 1
		}
		return 0
	}
	slices.SortStableFunc(members, func(a, b *member) int { return rank(a) - rank(b) })
}

// admit returns the nodes to change now, which are at most the first limit of the queue. It waits for
// their baselines. Idle nodes prove little, so until a node with traffic has passed, no more nodes
// with traffic are on trial than there are canaries. begun holds the nodes that were changed already.
func (d *decision) admit(queue, begun []*member, limit int) []*member {
	if d.addsReplica() {
		return nil // the next decision counts it as unavailable
	}
	canaries := d.Spec.Canary.Of(len(queue) + len(begun))
	queue = queue[:max(0, min(limit, len(queue)))]
	if d.Spec.Analysis.Disabled || d.status.Phase == hubv1.RolloutCompleted || d.status.Phase == hubv1.RolloutRolledBack {
		return queue
	}
	proved := canaries == 0
	for _, m := range begun {
		switch {
		case !m.changed() || m.step.Claim.Previous.Traffic.ReceivedPerSecond == 0:
		case m.state == passed:
			proved = true
		case m.state == updating || m.state == soaking:
			canaries--
		}
	}
	for i, m := range queue {
		before := d.baseline(m).Traffic
		if before == m.Traffic.Usual && d.Now.Before(m.Traffic.MeasuringUntil) {
			d.waiting = fmt.Sprintf("measuring the traffic on node %s before changing it", m.Name)
			d.after = reconcile.Sooner(d.after, silentRecheck)
			return queue[:i]
		}
		if before.ReceivedPerSecond > 0 && !proved {
			if canaries <= 0 {
				return queue[:i]
			}
			canaries--
		}
	}
	return queue
}

// reportComparisons lists the comparisons in the status. Those that led to a rollback or a revert remain.
func (d *decision) reportComparisons() {
	s := &d.status
	if s.Failure != nil && d.Status.Failure != nil && s.Current == d.Status.Current && s.Phase != hubv1.RolloutRestarting {
		return
	}
	var all []hubv1.RolloutComparison
	for _, m := range d.members {
		abandoned := s.Failure != nil && m.comparison.Verdict == hubv1.VerdictPending
		if m.comparison.Verdict != "" && !abandoned {
			all = append(all, m.comparison)
		}
	}
	if s.Reverted != nil {
		ofReverted := func(c hubv1.RolloutComparison) bool { return c.Node == s.Reverted.Node }
		stored := slices.IndexFunc(d.Status.Comparisons, ofReverted)
		if stored >= 0 && !slices.ContainsFunc(all, ofReverted) {
			all = append(all, d.Status.Comparisons[stored])
		}
	}
	order := []hubv1.Verdict{
		hubv1.VerdictErrorsIncreased, hubv1.VerdictThroughputDropped, hubv1.VerdictPending, hubv1.VerdictInconclusive, hubv1.VerdictPassed,
	}
	slices.SortStableFunc(all, func(a, b hubv1.RolloutComparison) int {
		return cmp.Compare(slices.Index(order, a.Verdict), slices.Index(order, b.Verdict))
	})
	s.Comparisons = all[:min(len(all), maxProblems)]
}
