package rollout

import (
	"slices"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
)

// restart carries out spec.restarts on the nodes that run the stable revision, which must have been
// assessed. A restart cannot be undone, so a failure halts it for as long as the failure lasts.
func (d *decision) restart() {
	var due, begun []*member
	var n [numStates]int
	var interrupted *member
	for _, m := range d.members {
		switch c := m.step.Claim; {
		case c == nil || m.state == pending:
		case c.Restarts >= d.Spec.Restarts:
			if c.Restarted && m.state != offline && m.state != overridden {
				begun = append(begun, m)
				n[m.state]++
			}
			if m.state == overridden && !c.Passed && m.harmedByRestart() {
				interrupted = m
			}
		case m.state == overridden || m.completed() || m.Stream.Spec.Job.Completed:
			c.Restarts, c.Restarted, c.RestartUnproved = d.Spec.Restarts, false, false
		case m.online() && m.step.Verb == "":
			due = append(due, m)
		}
	}
	if len(due)+n[updating]+n[soaking]+n[recovering]+n[halted] == 0 {
		return
	}
	s := &d.status
	s.Phase = hubv1.RolloutRestarting
	d.sortForRestart(due)
	for _, m := range due {
		m.state, m.cause = pending, nil
		m.comparison = hubv1.RolloutComparison{}
	}

	done := n[passed]
	for _, m := range begun {
		switch {
		case m.state != failed:
		case m.step.Claim.Previous.Unhealthy && n[passed] > 0:
			done++
		case s.Halt == nil:
			s.Halt = m.cause
		}
	}
	if s.Halt == nil && interrupted != nil && len(due) > 0 {
		s.Halt = interrupted.problem(hubv1.ReasonOverridden, "the stream was stopped or changed before its restart had passed")
	}
	limits := d.waveLimits(len(due) + len(begun))
	wave := slices.IndexFunc(limits, func(limit int) bool { return done < limit })
	s.Wave, s.Waves = wave+1, len(limits)
	if d.hold(begun) || d.frozen() {
		return
	}
	limit := min(limits[wave]-len(begun), d.maxUnavailable()-d.count()[updating])
	for _, m := range d.admit(due, begun, limit) {
		d.restartNode(m)
	}
}

// sortForRestart puts the nodes that an earlier restart left unproved or broken first, so that another
// bad attempt harms no further node. Nodes that are unhealthy for other reasons come last.
func (d *decision) sortForRestart(due []*member) {
	rank := func(m *member) int {
		switch {
		case m.harmedByRestart() || m.step.Claim.RestartUnproved:
			return 0
		case m.baseline().Unhealthy:
			return 2
		}
		return 1
	}
	d.sortByTraffic(due)
	slices.SortStableFunc(due, func(a, b *member) int { return rank(a) - rank(b) })
}

// harmedByRestart reports whether the stream worked before its latest restart, and is not known to work now.
func (m *member) harmedByRestart() bool {
	c := m.step.Claim
	return c.Restarted && !c.Previous.Unhealthy && (!c.Passed || m.baseline().Unhealthy)
}

// carryRestart returns Restarts and RestartUnproved for the claim that replaces c. A restart stays due,
// because an update may leave the old run in place.
func (d *decision) carryRestart(c *hub.Claim) (restarts int, unproved bool) {
	if c.Restarted && !c.Passed && !c.Previous.Unhealthy {
		return min(c.Restarts, d.Spec.Restarts-1), true
	}
	return c.Restarts, c.RestartUnproved
}

func (d *decision) restartNode(m *member) {
	earlier := m.step.Claim
	repeated := m.harmedByRestart() && !earlier.Passed
	d.claim(m, d.status.Stable)
	c := m.step.Claim
	c.Restarts, c.Restarted, c.RestartUnproved = d.Spec.Restarts, true, false
	c.Previous.Unhealthy = c.Previous.Unhealthy && !earlier.RestartUnproved
	if repeated {
		c.Previous = earlier.Previous
	}
	d.declare(m, hubv1.VerbRestart, hubv1.StateRunning, c.ConfigVersion)
}

// requeue makes the rollout repeat its latest change of a node, unless that change is going well.
func (d *decision) requeue(m *member) {
	c := m.step.Claim
	troubled := m.state == failed || m.state == halted
	switch {
	case troubled && c.Restarted:
		c.Restarts = d.Spec.Restarts - 1
	case troubled || m.state == overridden:
		c.Requeued = true
	}
}
