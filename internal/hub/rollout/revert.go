package rollout

import (
	"cmp"
	"slices"

	hubv1 "freehold.dev/freehold/api/hub"
)

// revertHarmed gives the earlier version back to the nodes that may lose messages under the new one, so
// that they do not while the rollout waits for an operator. They become pending again. Since that removes
// the evidence, status.reverted keeps the rollout halted.
func (d *decision) revertHarmed() {
	if d.frozen() {
		return
	}
	s := &d.status
	for _, m := range d.members {
		if m.revertible() && d.harmed(m) {
			s.Reverted = cmp.Or(s.Reverted, m.cause)
			d.revert(m)
		}
	}
	proved := slices.ContainsFunc(d.members, func(m *member) bool { return m.comparison.Verdict == hubv1.VerdictPassed })
	if s.Reverted == nil || proved {
		return
	}
	// Nodes that passed only for lack of messages would lose their next ones.
	for _, m := range d.members {
		if m.state == passed && m.revertible() && d.unfinished(m) {
			d.revert(m)
		}
	}
}

// revertible reports whether the node's update replaced a version that was at work. A completed job
// would handle no messages, and its successor would have to start over.
func (m *member) revertible() bool {
	c := m.step.Claim
	if c == nil || c.Restarted || !m.changed() {
		return false
	}
	// During an outage, the earlier version at least kept its messages on disk.
	repaired := c.Previous.Unhealthy && !c.Previous.Outage && m.Traffic.Run.Delivered > 0
	return c.Previous.State == hubv1.StateRunning && !c.Previous.Completed && !repaired
}

// harmed reports whether the node's messages speak against the new version, and no rollback will follow.
func (d *decision) harmed(m *member) bool {
	c := m.step.Claim
	switch {
	case m.state == halted && m.cause.Reason == string(hubv1.VerdictThroughputDropped):
		// The average rate needs time to recover from an outage.
		mayCatchUp := c.Tolerated && !d.reached(m.Stream.Status.Convergence.Since.Add(d.maxWait()))
		// The server may have stopped between storing the status and changing the node.
		announced := d.status.Reverted != nil && d.status.Reverted.Node == m.Name
		return announced || m.discards || (m.starved && !mayCatchUp)
	case m.state == halted:
		return m.cause.Reason == hubv1.ReasonNoBaseline
	case m.state != failed || !c.LateCanary || !d.onTrial(m):
		return false
	}
	newlyDegraded := !c.Previous.Unhealthy && (m.messagesFailing() || m.inOutage())
	return newlyDegraded || m.comparison.Verdict == hubv1.VerdictErrorsIncreased
}

func (d *decision) revert(m *member) {
	revision := m.step.Claim.Revision
	d.restore(m)
	// A node that was updated by a retry had the same revision before, and would look overridden.
	m.step.Claim.Requeued = m.step.Claim.Revision == revision
	m.state, m.cause = pending, nil
}

// revertResolved reports whether the operator has answered the halt in status.reverted, which must be set.
func (d *decision) revertResolved() bool {
	reason := d.status.Reverted.Reason
	minThroughput := d.Spec.Analysis.MinThroughputPercent
	dropAllowed := reason == string(hubv1.VerdictThroughputDropped) && minThroughput != nil && *minThroughput == 0
	accepted := dropAllowed || d.Spec.Analysis.Disabled || !d.acceptedAt(reason).IsZero()
	newAttempt := d.status.Current != d.Status.Current || d.Spec.Retries > d.Status.Retries
	return accepted || newAttempt || d.Spec.State == hubv1.RolloutStateCanceled
}
