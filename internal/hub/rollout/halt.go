package rollout

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

const (
	// suspectFor is how long after a node has passed its loss or reboot is still blamed on the rollout.
	suspectFor = 5 * time.Minute
	// soakAfterReturn is the least soak time of a node that rebooted or was offline after its update.
	soakAfterReturn = time.Minute
	// rebootLoop is the number of agent starts after an update at which a node fails.
	rebootLoop = 2
	// For the first newRunPeriod of a run, agents report at least every 4 seconds, so newRunSilentAfter
	// replaces silentAfter.
	newRunPeriod      = 35 * time.Second
	newRunSilentAfter = 5 * time.Second
)

// observeRequests applies spec.accepts to the stored halt. Acceptances end with the next revision or restart.
func (d *decision) observeRequests() {
	s := &d.status
	switch {
	case s.Current != d.Status.Current || d.Spec.Restarts != s.Restarts:
		s.Accepted = nil
	case d.Spec.Accepts > s.Accepts && s.Halt != nil && s.Halt.Acceptable():
		others := slices.DeleteFunc(slices.Clone(s.Accepted), func(a hubv1.RolloutAcceptance) bool { return a.Reason == s.Halt.Reason })
		s.Accepted = append(others, hubv1.RolloutAcceptance{Reason: s.Halt.Reason, Time: d.Now})
	}
	s.Accepts, s.Restarts = d.Spec.Accepts, d.Spec.Restarts
	if s.Reverted != nil && d.revertResolved() {
		s.Reverted = nil
	}
}

// acceptedAt returns when an operator last accepted a halt with the reason, or the zero time.
func (d *decision) acceptedAt(reason string) time.Time {
	for _, a := range d.status.Accepted {
		if a.Reason == reason {
			return a.Time
		}
	}
	return time.Time{}
}

// hold reports whether one of the members keeps the rollout from changing further nodes, and records why.
func (d *decision) hold(members []*member) bool {
	s := &d.status
	s.Halt = cmp.Or(s.Halt, s.Reverted, d.placement.halt)
	for _, m := range members {
		switch {
		case m.state == halted:
			s.Halt = cmp.Or(s.Halt, m.cause)
		case m.state == recovering:
			d.waiting = cmp.Or(d.waiting, fmt.Sprintf("waiting up to %s for the recovery of %s", d.tolerance(), describe([]hubv1.RolloutProblem{*m.cause})))
		case m.state != passed && m.state != soaking && m.state != updating:
		case m.state != passed && d.returned(m):
			d.waiting = cmp.Or(d.waiting, fmt.Sprintf("waiting for node %s to stay healthy, because it restarted or was offline after its update", m.Name))
		case m.online() && d.overdue(m) && d.suspect(m, d.Now):
			d.waiting = cmp.Or(d.waiting, fmt.Sprintf("waiting for node %s, which has missed a heartbeat since its update", m.Name))
			d.after = reconcile.Sooner(d.after, silentRecheck)
		}
	}
	return s.Halt != nil || d.waiting != ""
}

// changed reports whether the rollout started a new run on the node, as opposed to adopting or restoring one.
func (m *member) changed() bool {
	c := m.step.Claim
	adopted := c.Previous.State == hubv1.StateRunning && c.Previous.ConfigVersion == c.ConfigVersion
	return c.Restarted || (c.ConfigVersion != "" && !adopted)
}

// underWay reports whether the node is part of an update or a restart that has not ended.
func (d *decision) underWay(m *member) bool {
	c := m.step.Claim
	if !c.Restarted {
		return c.Revision > d.status.Stable.Revision
	}
	restarting := d.Status.Phase == hubv1.RolloutRestarting || d.Status.Phase == hubv1.RolloutPaused
	return c.Restarts == d.Spec.Restarts && (restarting || !c.Passed)
}

// suspect reports whether the rollout may have caused what happened to the node at time t.
func (d *decision) suspect(m *member, t time.Time) bool {
	c := m.step.Claim
	recent := !c.Passed || t.Before(c.PassedAt.Add(suspectFor))
	return m.changed() && recent && (d.underWay(m) || c.LateCanary)
}

// overdue reports whether an updated node has missed a report. Those of a new run are frequent, so a
// hang shows before a short soak lets the version reach many nodes.
func (d *decision) overdue(m *member) bool {
	reportedAt := d.Now.Add(-m.ReportAge)
	running := m.state != updating && m.trafficIsCurrent() && !m.completed()
	if running && reportedAt.Before(m.step.Claim.At.Add(newRunPeriod)) {
		return m.ReportAge > newRunSilentAfter
	}
	return m.ReportAge > silentAfter
}

// vanished reports whether the node went offline after its update, and no operator has accepted that.
func (d *decision) vanished(m *member) bool {
	since := m.Status.Since
	return !m.online() && d.suspect(m, since) && since.After(d.acceptedAt(hubv1.ReasonNodeLost))
}

// returnedAt returns when the node last came online or its agent started.
func (n *Node) returnedAt() time.Time { return latest(n.Status.Since, n.Status.BootFirstSeenAt) }

// returned reports whether the node has restarted or come back online since its update.
func (d *decision) returned(m *member) bool {
	at := m.returnedAt()
	return m.online() && at.After(m.step.Claim.At) && d.underWay(m) && d.suspect(m, at)
}

// rebootsInLoop reports whether the node's agent keeps starting since the update.
func (d *decision) rebootsInLoop(m *member) bool {
	c := m.step.Claim
	booted := m.Status.BootFirstSeenAt
	repeated := !c.Passed && c.Boot > 0 && m.Status.Boot.Seq-c.Boot >= rebootLoop
	return repeated && d.suspect(m, booted) && !d.reached(booted.Add(suspectFor))
}

func (d *decision) tolerance() time.Duration {
	if d.Spec.ToleranceSeconds == nil {
		return 0
	}
	return time.Duration(*d.Spec.ToleranceSeconds) * time.Second
}

// mayRecover reports whether f is the problem of a node on which the version has worked, may be an
// outage, and has not outlasted the tolerance.
func (d *decision) mayRecover(m *member, f *hubv1.RolloutProblem) bool {
	c := m.Stream.Status.Convergence
	transient := c.State == hubv1.ConvergenceDegraded && f.Reason != hubv1.CodeCrashLoop && f.Reason != hubv1.CodeOutOfMemory
	worked := m.step.Claim.Passed || (f.Reason == hubv1.CodeDisconnected && d.soaksAfterCanary(m))
	judged := d.underWay(m) || d.onTrial(m)
	return transient && worked && judged && !d.reached(latest(c.Since, d.Started).Add(d.tolerance()))
}

// soaksAfterCanary reports whether the node's update has proved healthy there and passed elsewhere. That
// ends with the progress deadline, so that a connection that keeps breaking fails the node.
func (d *decision) soaksAfterCanary(m *member) bool {
	c := m.step.Claim
	if c.Restarted || m.Stream.Spec.LastHealthy != c.ConfigVersion || d.reached(c.At.Add(d.soak()+d.deadline())) {
		return false
	}
	return slices.ContainsFunc(d.members, func(other *member) bool {
		o := other.step.Claim
		return o != nil && o.Passed && o.Revision == c.Revision
	})
}

// restartInterrupted reports whether the agent exited during the rollout's restart of the stream.
func (m *member) restartInterrupted() bool {
	return m.step.Claim.Restarted && m.Stream.Status.Convergence.Reason == hub.CodeActionInterrupted
}

// describeHalt says why the rollout has halted, and how it can continue.
func (d *decision) describeHalt() string {
	const reverted = "the node is set back to its earlier version"
	halt := d.status.Halt
	var remedy string
	switch {
	case halt == d.status.Reverted && d.status.Failure != nil: // a retry would repeat the version that failed
		remedy = reverted + "; roll out a corrected config: freehold rollout start "
		if halt.Acceptable() {
			remedy = reverted + "; correct the config or, if this is intended: freehold rollout accept "
		}
	case halt == d.status.Reverted && halt.Acceptable():
		remedy = fmt.Sprintf(`%s; correct the config, try it again with "freehold rollout retry %s" or, if this is intended: freehold rollout accept `, reverted, d.Name)
	case halt == d.status.Reverted:
		remedy = reverted + "; correct the config or, if it was not the cause: freehold rollout retry "
	case halt == d.placement.halt:
		remedy = "correct the config or, if it was not the cause: freehold rollout accept "
	case halt.Reason == hubv1.ReasonNodeLost:
		remedy = "bring the node back, delete it, or continue without it: freehold rollout accept "
	case halt.Reason == hubv1.ReasonOutage:
		remedy = "wait for the outage to end, or continue now: freehold rollout accept "
	case halt.Acceptable():
		remedy = "correct the config or, if this is intended: freehold rollout accept "
	case d.status.Phase != hubv1.RolloutRestarting:
		remedy = "correct the config or, if it was not the cause: freehold rollout retry "
	default:
		remedy = "fix the cause, then: freehold rollout restart "
	}
	return fmt.Sprintf("halted at %s; %s%s", describe([]hubv1.RolloutProblem{*halt}), remedy, d.Name)
}
