package rollout

import (
	"cmp"
	"fmt"
	"slices"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

// progress works on the first wave whose nodes have not all passed, or begins the rollback.
func (d *decision) progress() {
	s := &d.status
	s.Phase = hubv1.RolloutProgressing
	d.assessAll(s.Current)
	n := d.count()
	// A failure on a node that was unhealthy before the update causes a rollback only if no other
	// node has passed or may still pass.
	unproved := n[passed]+n[soaking]+n[updating]+n[recovering] == 0
	for _, m := range d.members {
		if m.state == failed && !d.paused() && (unproved || !m.step.Claim.Previous.Unhealthy) {
			if m.step.Claim.Previous.Outage && m.inOutage() {
				m.state, m.cause = halted, m.problem(hubv1.ReasonOutage, m.cause.Message)
				continue
			}
			s.Failure = m.cause
			s.Halt, s.Reverted = nil, nil
			d.rollBack()
			return
		}
	}
	d.revertHarmed()
	n = d.count()
	// Failed nodes count as done if another node has passed and the rollout is not paused. Otherwise
	// they count as unavailable.
	done, unavailable := n[passed]+n[failed], n[updating]
	if n[passed] == 0 || d.paused() {
		done, unavailable = n[passed], n[updating]+n[failed]
	}
	done += n[recovering]
	total := n[pending] + n[updating] + n[soaking] + n[passed] + n[failed] + n[recovering] + n[halted]
	limits := d.waveLimits(total)
	wave := slices.IndexFunc(limits, func(limit int) bool { return done < limit })
	if wave >= 0 {
		s.Wave, s.Waves = wave+1, len(limits)
	}
	switch {
	case d.hold(d.members):
	case wave >= 0:
		started := total - n[pending]
		leftInWave := limits[wave] - started
		d.start(s.Current, min(leftInWave, d.maxUnavailable()-unavailable))
	case n[passed] > 0:
		s.Phase, s.Stable = hubv1.RolloutCompleted, s.Current
		d.catchUp()
	}
}

// waveLimits returns the cumulative sizes of the waves that are not empty.
func (d *decision) waveLimits(total int) (limits []int) {
	last := 0
	for _, amount := range slices.Concat([]hubv1.Amount{d.Spec.Canary}, d.Spec.Waves, []hubv1.Amount{"100%"}) {
		if n := amount.Of(total); n > last {
			limits = append(limits, n)
			last = n
		}
	}
	return limits
}

// maxUnavailable returns spec.maxUnavailable as a number of nodes. A percentage is relative to the
// online nodes, because the others are unavailable already.
func (d *decision) maxUnavailable() int {
	online := 0
	for _, m := range d.members {
		if m.online() {
			online++
		}
	}
	return d.Spec.MaxUnavailable.Of(online)
}

func (d *decision) count() (n [numStates]int) {
	for _, m := range d.members {
		n[m.state]++
	}
	return n
}

// start updates up to limit pending nodes, and returns them. It takes them in this order:
//  1. Nodes that are unhealthy on an unfinished revision.
//  2. Other nodes on an unfinished revision.
//  3. Nodes that the rollout has not changed since the stable revision.
//  4. Nodes that were unhealthy before the rollout, which make poor canaries.
func (d *decision) start(target hubv1.RolloutRevision, limit int) []*member {
	if d.frozen() || limit <= 0 {
		return nil
	}
	var unavailable, first, next, last, begun []*member
	for _, m := range d.members {
		switch {
		case m.state == updating || m.state == soaking || m.state == passed:
			begun = append(begun, m)
		case m.state != pending:
		case d.settling(m):
			d.waiting = cmp.Or(d.waiting, fmt.Sprintf("the new replica on node %s runs the stable version for %s before its update", m.Name, settleTime))
		case d.baseline(m).Unhealthy:
			last = append(last, m)
		case d.unfinished(m) && !m.healthy(m.step.Claim.ConfigVersion):
			unavailable = append(unavailable, m)
		case d.unfinished(m):
			first = append(first, m)
		default:
			next = append(next, m)
		}
	}
	d.sortByTraffic(next)
	d.sortByTraffic(last)
	queue := slices.Concat(unavailable, first, next, last)
	admitted := d.admit(queue, begun, limit)
	for _, m := range admitted {
		d.claim(m, target)
		d.declare(m, hubv1.VerbSetState, hubv1.StateRunning, target.ConfigVersion)
	}
	return admitted
}

// unfinished reports whether the node is declared to run a revision that has not completed.
func (d *decision) unfinished(m *member) bool {
	c := m.step.Claim
	return c != nil && c.Revision > d.status.Stable.Revision && c.ConfigVersion != "" && m.desires(c.ConfigVersion)
}

// baseline returns what a rollback would restore. That is never an unfinished revision.
func (d *decision) baseline(m *member) hub.Baseline {
	if d.unfinished(m) {
		return m.step.Claim.Previous
	}
	b := m.baseline()
	if c := m.step.Claim; c != nil {
		b.Revision = c.Revision
		justRestored := c.ConfigVersion == "" && d.Now.Sub(c.At).Seconds() < shortProfileSeconds
		if justRestored && c.Previous.Traffic.Finished() > 0 {
			b.Traffic = c.Previous.Traffic
		}
	}
	return b
}

func (d *decision) claim(m *member, target hubv1.RolloutRevision) {
	restarts, unproved := d.Spec.Restarts, false
	if c := m.step.Claim; c != nil {
		restarts, unproved = d.carryRestart(c)
	}
	m.step.Claim = &hub.Claim{
		Rollout: d.Name, UID: d.UID, Revision: target.Revision, ConfigVersion: target.ConfigVersion,
		At: d.Now, Retries: d.Spec.Retries, Previous: d.baseline(m), Restarts: restarts, RestartUnproved: unproved, Boot: m.Status.Boot.Seq,
	}
}

func (d *decision) declare(m *member, verb hubv1.Verb, state hubv1.State, version string) {
	m.step.Rollout = d.Name
	m.step.Verb = verb
	m.step.State = state
	m.step.ConfigVersion = version
	m.step.Completed = false
	m.state = updating
	if !m.online() {
		m.state = offline
	}
	d.after = reconcile.Sooner(d.after, d.deadline())
}
