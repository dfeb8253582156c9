package rollout

import (
	"fmt"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

// assessAll sets the state and cause of every member. It also requeues failed and overridden nodes if
// spec.retries has increased, and claims pending nodes that are already healthy on the target.
func (d *decision) assessAll(target hubv1.RolloutRevision) {
	for _, m := range d.members {
		m.state, m.cause = d.assess(m, target)
		if c := m.step.Claim; c != nil && c.Retries < d.Spec.Retries {
			c.Retries = d.Spec.Retries
			d.requeue(m)
			m.state, m.cause = d.assess(m, target)
		}
		if m.state == pending && m.healthy(target.ConfigVersion) {
			d.claim(m, target) // the node already runs the version
			m.state, m.cause = d.assess(m, target)
		}
	}
}

// assess compares a node with the target. If the node has finished its soak, assess also marks its
// claim as passed.
func (d *decision) assess(m *member, target hubv1.RolloutRevision) (nodeState, *hubv1.RolloutProblem) {
	c := m.step.Claim
	if c == nil || c.Revision < target.Revision || c.Requeued {
		if !m.online() {
			return offline, nil
		}
		return pending, nil
	}
	if !m.desires(target.ConfigVersion) || (m.interrupted() && !m.restartInterrupted()) {
		return overridden, m.problem(hubv1.ReasonOverridden, "the stream was changed outside the rollout")
	}
	if d.returned(m) && m.returnedAt().After(c.PassedAt) {
		c.Passed = false
	}
	return d.assessUpdated(m, target)
}

// assessUpdated is the part of assess for a node that is declared to run the target.
func (d *decision) assessUpdated(m *member, target hubv1.RolloutRevision) (nodeState, *hubv1.RolloutProblem) {
	c := m.step.Claim
	d.compare(m)
	f := m.failure()
	excused := d.excused(m)
	if excused {
		f = nil
	}
	objection := d.objection(m)
	switch {
	case f != nil && d.mayRecover(m, f):
		c.Tolerated = true
		return recovering, f
	case f != nil:
		return failed, f
	case m.comparison.Verdict == hubv1.VerdictErrorsIncreased:
		return failed, m.problem(string(m.comparison.Verdict), m.comparison.Message)
	case d.rebootsInLoop(m):
		return failed, m.problem(hubv1.ReasonNodeRestarting, "the node or its agent has restarted repeatedly since the update")
	case d.vanished(m):
		return halted, m.problem(hubv1.ReasonNodeLost, "it went offline after its update")
	case c.Passed:
		return passed, nil
	case !m.online():
		return offline, nil
	case objection != nil:
		return halted, objection
	case !excused && !m.healthy(target.ConfigVersion):
		return d.await(m)
	case m.comparison.Verdict == hubv1.VerdictPending:
		return d.awaitVerdict(m)
	case !d.soaked(m, d.healthySince(m)):
		return soaking, nil
	}
	c.Passed, c.PassedAt = true, d.Now
	c.Comparison = m.comparison
	return passed, nil
}

// soaked reports whether a node that has been healthy since the given time has finished its soak, and
// has reported since.
func (d *decision) soaked(m *member, since time.Time) bool {
	soak := d.soak()
	if d.returned(m) {
		soak = max(soak, soakAfterReturn)
	}
	end := latest(since, m.returnedAt(), d.Started).Add(soak)
	if !d.reached(end) {
		return false
	}
	unconfirmed := soak > 0 && d.Now.Add(-m.ReportAge).Before(end)
	if m.Silent || unconfirmed {
		d.after = reconcile.Sooner(d.after, silentRecheck)
		return false
	}
	return true
}

// silentRecheck is how often to look for a silent node's next heartbeat. Heartbeats are not stored, so
// they do not trigger a reconcile.
const silentRecheck = time.Second

func (d *decision) soak() time.Duration {
	if d.Spec.SoakSeconds == nil {
		return 0
	}
	return time.Duration(*d.Spec.SoakSeconds) * time.Second
}

func (d *decision) deadline() time.Duration {
	return time.Duration(d.Spec.ProgressDeadlineSeconds) * time.Second
}

// await applies the progress deadline to a node that is not healthy yet. A change in the stream's
// convergence extends the deadline, by at most the soak time in total.
func (d *decision) await(m *member) (nodeState, *hubv1.RolloutProblem) {
	began := latest(m.step.Claim.At, m.Status.Since, d.Started, m.Hosting.Lease.WaitedAt)
	c := m.Stream.Status.Convergence
	if m.step.Claim.Previous.Outage && m.inSync() {
		began = latest(began, c.Since) // the outage may have outlasted the deadline
	}
	extension := min(max(c.Since.Sub(began), 0), d.soak())
	if !d.reached(began.Add(extension + d.deadline())) {
		return updating, nil
	}
	return failed, m.problem(hubv1.ReasonProgressDeadline, fmt.Sprintf("not healthy after %s; the stream is %s", d.deadline(), c.State))
}

// reached reports whether t has passed. If not, it schedules another decision for that time.
func (d *decision) reached(t time.Time) bool {
	remaining := t.Sub(d.Now)
	if remaining > 0 {
		d.after = reconcile.Sooner(d.after, remaining)
	}
	return remaining <= 0
}
