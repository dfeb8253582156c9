package rollout

import (
	"cmp"
	"slices"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
)

// rollBack restores every node that runs an unfinished revision. Nodes on which that revision still
// works are restored within the maxUnavailable limit; the others are restored at once. While the rollout
// may be out of date, only nodes that have a failure are restored.
func (d *decision) rollBack() {
	s := &d.status
	if s.Current == d.Status.Current {
		s.Wave, s.Waves = d.Status.Wave, d.Status.Waves // the wave that failed
	}
	var working []*member
	for _, m := range d.members {
		m.state, m.cause = d.assessRollback(m)
		switch {
		case m.state != pending || d.paused():
		case d.awaitsReport(m) || m.diverged(): // it may have left the failed version
		case d.frozen() && m.failure() == nil: // the rollback may have been called off after the backup
		case m.online() && m.working() && m.Name != s.Failure.Node:
			working = append(working, m)
		default:
			d.restore(m)
		}
	}
	budget := d.maxUnavailable() - d.count()[updating]
	for _, m := range working {
		if budget > 0 {
			d.restore(m)
			if m.state == updating {
				budget--
			}
		}
	}
	s.Phase = hubv1.RolloutRolledBack
	n := d.count()
	declared := slices.ContainsFunc(d.members, func(m *member) bool { return m.step.Verb != "" })
	switch {
	case n[pending]+n[updating] > 0 || declared:
		s.Phase = hubv1.RolloutRollingBack
	case s.Stable.Revision > 0:
		d.catchUp()
	}
}

// assessRollback is like assess, but the target is the state that the node had before the update.
func (d *decision) assessRollback(m *member) (nodeState, *hubv1.RolloutProblem) {
	c := m.step.Claim
	bad := d.status.Current
	switch {
	case d.unfinished(m):
		return pending, nil
	case c == nil && m.desires(bad.ConfigVersion) && m.baseline().ConfigVersion != bad.ConfigVersion:
		d.claim(m, bad) // the node has no claim, but is still declared to run the failed version
		return pending, nil
	case !m.online():
		return offline, nil
	case c == nil || c.ConfigVersion != "": // the node has nothing to roll back
		return passed, nil
	}
	c.Passed = c.Passed || m.working()
	switch f := m.failure(); {
	case f != nil && !m.working():
		return failed, f
	case c.Passed:
		return passed, nil
	}
	return d.await(m)
}

func (d *decision) restore(m *member) {
	previous := m.step.Claim.Previous
	restarts, unproved := d.carryRestart(m.step.Claim)
	m.step.Claim = &hub.Claim{
		Rollout: d.Name, UID: d.UID, Revision: previous.Revision, At: d.Now, Retries: d.Spec.Retries,
		Restarts: restarts, RestartUnproved: unproved, Previous: hub.Baseline{Traffic: previous.Traffic},
	}
	if previous.State == hubv1.StateRunning && m.desires(previous.ConfigVersion) {
		m.step.Claim.Passed = true
		m.state = passed
		return
	}
	if previous.State == hubv1.StateAbsent && meta.Protected(m.Stream.Annotations) {
		previous.State = hubv1.StateStopped
	}
	d.declare(m, hubv1.VerbConfigRollback, previous.State, cmp.Or(previous.ConfigVersion, m.Stream.Spec.Desired.ConfigVersion))
	m.step.Completed = previous.Completed
}
