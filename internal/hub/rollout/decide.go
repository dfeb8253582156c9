// Package rollout updates a stream on many nodes, wave by wave. [Decide] holds the logic and
// [Controller] applies its decisions.
package rollout

import (
	"cmp"
	"fmt"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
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
	// Completed means that ConfigVersion is a job that the node has already completed.
	Completed bool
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
			} else if n.mayKeepRunning() {
				d.placement.strays = append(d.placement.strays, m)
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
	// starved and discards mean that the current run receives too little, or drops too much of it.
	starved, discards bool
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
	s.Halt = s.Reverted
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
