// Package rollout updates a stream on many nodes, wave by wave. [Decide] holds the logic and
// [Controller] applies its decisions.
package rollout

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

// Clock is the time of a decision.
type Clock struct {
	Now time.Time
	// Started is when the server started. Nodes were not observed before, so earlier time counts
	// toward neither a soak nor a deadline.
	Started time.Time
}

// Plan is the result of [Decide]. The statuses must be stored before the steps are taken.
type Plan struct {
	// Statuses has one element for each rollout.
	Statuses []hubv1.RolloutStatus
	Steps    []Step
	// After is the time until a soak or deadline ends, or 0 if there is none.
	After time.Duration
}

// Step is a write to the stream of one node.
type Step struct {
	Node *Node
	// Claim replaces the stream's claim. If it is nil, the stream is released.
	Claim *hub.Claim
	// Replica replaces the stream's replica record. Places means that the node gets a new replica.
	Replica *hub.Replica
	Places  bool
	// Rollout is the name of the rollout that declares.
	Rollout string
	// Verb, if set, declares State and ConfigVersion.
	Verb          hubv1.Verb
	State         hubv1.State
	ConfigVersion string
}

// Decide returns the next steps of all the rollouts of one stream name. rollouts must be sorted oldest
// first. Decide does not modify its arguments.
func Decide(rollouts []*hub.Rollout, nodes []*Node, clock Clock) Plan {
	decisions := make([]*decision, len(rollouts))
	for i, r := range rollouts {
		decisions[i] = newDecision(r, clock)
	}
	var members []*member
	for _, n := range nodes {
		members = append(members, assign(n, decisions))
	}
	var plan Plan
	for _, d := range decisions {
		d.decide()
		plan.Statuses = append(plan.Statuses, d.status)
		plan.After = reconcile.Sooner(plan.After, d.after)
	}
	for _, m := range members {
		if m.step.Verb != "" || !same(m.Stream.Spec.Claim, m.step.Claim) || !same(m.Stream.Spec.Replica, m.step.Replica) {
			plan.Steps = append(plan.Steps, m.step)
		}
	}
	return plan
}

func same[T comparable](a, b *T) bool {
	if a == nil || b == nil {
		return a == b
	}
	return *a == *b
}

// assign gives a node to the rollout that has already claimed its stream, or else to the oldest
// one that selects it. The others only report the conflict, so rollouts never fight.
func assign(n *Node, decisions []*decision) *member {
	m := &member{Node: n, step: Step{Node: n}}
	if r := n.Stream.Spec.Replica; r != nil {
		m.step.Replica = new(*r)
	}
	var owner *decision
	var matching []*decision
	for _, d := range decisions {
		if n.Deleting() || (!d.selects(n) && !d.holds(n)) {
			continue
		}
		matching = append(matching, d)
		if d.holds(n) {
			owner = d
		}
		if c := n.Stream.Spec.Claim; c != nil && c.UID == d.UID {
			owner = d
			m.step.Claim = new(*c)
		}
	}
	if len(matching) == 0 {
		for _, d := range decisions {
			if r := m.step.Replica; r != nil && r.Rollout == d.Name {
				d.placement.former = append(d.placement.former, m)
			}
		}
		return m
	}
	owner = cmp.Or(owner, matching[0])
	owner.members = append(owner.members, m)
	for _, d := range matching {
		if d != owner {
			d.lost = append(d.lost, *n.problem(hubv1.ReasonConflict, fmt.Sprintf("stream %s belongs to rollout %s", d.Spec.Stream, owner.Name)))
			owner.contested = cmp.Or(owner.contested, fmt.Sprintf("rollout %s also selects stream %s on node %s", d.Name, d.Spec.Stream, n.Name))
		}
	}
	return m
}

func (d *decision) selects(n *Node) bool {
	return d.selector.Matches(labels.Set(hub.NodeLabels(n.Node)))
}

type nodeState int

const (
	pending    nodeState = iota // waiting to be updated or rolled back
	updating                    // changed by the rollout, but not healthy yet
	soaking                     // healthy, but not yet confirmed for the whole soak time
	passed                      // stayed healthy for the soak time, or needs no further rollback
	failed                      // has a failure or missed the progress deadline
	recovering                  // passed, but has a problem that is still within the tolerance
	halted                      // may have been harmed by the rollout, which only time or an operator can tell
	overridden                  // the stream was changed outside the rollout
	offline
	numStates
)

// member is a node that belongs to a rollout.
type member struct {
	*Node
	// step.Claim is a copy of the stored claim that the decision may change. It is nil until the
	// rollout has updated the node.
	step  Step
	state nodeState
	// cause is set if the node is failed, recovering, halted or overridden.
	cause *hubv1.RolloutProblem
	// comparison is the zero value if the node's messages are not compared.
	comparison hubv1.RolloutComparison
	// move says what the move of the node's replica waits for.
	move string
}

// decision is the evaluation of one rollout.
type decision struct {
	*hub.Rollout
	Clock
	selector labels.Selector
	members  []*member
	// lost describes the matching nodes that belong to other rollouts. contested describes one of
	// the members that another rollout selects.
	lost      []hubv1.RolloutProblem
	contested string
	// diverged and unverified name a member that is, or may be, ahead of the database. The rollout
	// itself may then be out of date, so it updates no node.
	diverged, unverified string
	// waiting describes a temporary reason to change no further node.
	waiting string

	placement placement

	status hubv1.RolloutStatus
	after  time.Duration
}

func newDecision(r *hub.Rollout, clock Clock) *decision {
	d := &decision{Rollout: r, Clock: clock, status: r.Status, selector: labels.Nothing()}
	s := &d.status
	if r.Spec.State == hubv1.RolloutStateCanceled {
		s.Stable = hubv1.RolloutRevision{} // the nodes are released, so there is nothing to maintain
		return d
	}
	if selector, err := labels.Parse(r.Spec.Selector); err == nil { // the API has validated it
		d.selector = selector
	}
	retried := s.Failure != nil && r.Spec.Retries > s.Retries
	if s.Current.ConfigVersion != r.Spec.ConfigVersion || s.Phase == hubv1.RolloutCanceled || retried {
		s.Current = hubv1.RolloutRevision{Revision: s.Current.Revision + 1, ConfigVersion: r.Spec.ConfigVersion}
		s.Failure = nil
	}
	s.Retries = r.Spec.Retries
	return d
}

func (d *decision) decide() {
	s := &d.status
	d.observeRequests()
	s.Halt = nil
	s.Wave, s.Waves = 0, 0
	for _, m := range d.members {
		if m.diverged() {
			d.diverged = cmp.Or(d.diverged, m.Name)
		}
		if d.awaitsReport(m) {
			d.unverified = cmp.Or(d.unverified, m.Name)
			d.after = reconcile.Sooner(d.after, silentRecheck)
		}
	}
	d.selectReplicas()
	switch {
	case d.Spec.State == hubv1.RolloutStateCanceled:
		s.Phase = hubv1.RolloutCanceled
	case s.Failure != nil:
		d.rollBack()
	case s.Stable == s.Current:
		s.Phase = hubv1.RolloutCompleted
		d.catchUp()
	default:
		d.progress()
	}
	d.placeReplicas()
	d.report()
}

func (d *decision) paused() bool { return d.Spec.State == hubv1.RolloutStatePaused }

// awaitsReport reports whether m may still show that it is ahead of the database.
func (d *decision) awaitsReport(m *member) bool {
	return m.Unverified && m.online() && d.Now.Before(d.Started.Add(hub.OfflineAfter))
}

// frozen reports whether the rollout must not update any node.
func (d *decision) frozen() bool { return d.paused() || d.diverged != "" || d.unverified != "" }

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
			d.rollBack()
			return
		}
	}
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
	restarts := d.Spec.Restarts
	if c := m.step.Claim; c != nil {
		restarts = c.Restarts // a restart stays due, because an update may leave the old run in place
	}
	m.step.Claim = &hub.Claim{
		Rollout: d.Name, UID: d.UID, Revision: target.Revision, ConfigVersion: target.ConfigVersion,
		At: d.Now, Retries: d.Spec.Retries, Previous: d.baseline(m), Restarts: restarts, Boot: m.Status.Boot.Seq,
	}
}

func (d *decision) declare(m *member, verb hubv1.Verb, state hubv1.State, version string) {
	m.step.Rollout = d.Name
	m.step.Verb = verb
	m.step.State = state
	m.step.ConfigVersion = version
	m.state = updating
	if !m.online() {
		m.state = offline
	}
	d.after = reconcile.Sooner(d.after, d.deadline())
}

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
	m.step.Claim = &hub.Claim{
		Rollout: d.Name, UID: d.UID, Revision: previous.Revision, At: d.Now, Retries: d.Spec.Retries,
		Restarts: m.step.Claim.Restarts, Previous: hub.Baseline{Traffic: previous.Traffic},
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
}
