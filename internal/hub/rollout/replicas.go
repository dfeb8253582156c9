package rollout

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/lease"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

const (
	// failoverDelay is how long a failover must be possible before it happens. After an outage of the
	// server or its network, that lets a replica's own node reconnect even if another is faster.
	failoverDelay = 10 * time.Second
	// lapseAfter is how long a node may go without asking for its lease. With failoverDelay, the replica
	// moves when the lease expires.
	lapseAfter = lease.Expiry - failoverDelay
	// unreachableAfter is how long a node may go without asking for its lease and still count as running.
	unreachableAfter = 3 * agentv1.LeaseRenewInterval
	// settleTime is how long a new replica runs the stable version before it is updated.
	settleTime = time.Minute
	// placementRecheck is how often to look at reports and backlogs, which do not trigger a reconcile.
	placementRecheck = 5 * time.Second
)

// placement is the part of a decision that chooses the nodes of a rollout with replicas. A move takes two
// decisions: one vacates the old node, and the next fills the gap. Package lease keeps the copies from
// overlapping.
type placement struct {
	// placed are the nodes that have a replica. former are those that had one.
	placed, former []*member
	// strays are the nodes that may run the stream although no rollout selects them. They are not the
	// rollout's to stop, but they count toward its replicas.
	strays []*member
	// targets are the nodes that can take a replica, best first. rejected summarizes the others.
	targets  []*member
	rejected string
	// finished are the completed jobs of nodes that no longer belong to the rollout.
	finished []hubv1.ReplicaPlacement
	// halt is set if a replica had to move because its node was lost after an update.
	halt *hubv1.RolloutProblem
}

func (d *decision) replicated() bool {
	return d.Spec.Replicas != nil && d.Spec.State != hubv1.RolloutStateCanceled
}

// holds reports whether the node has a replica of the rollout that has not stopped for good. The rollout
// keeps such a node even if it no longer matches.
func (d *decision) holds(n *Node) bool {
	r := n.Stream.Spec.Replica
	return d.replicated() && r != nil && r.Rollout == d.Name && (r.Active() || !n.stopped())
}

// wanted returns the revision that the replicas should end up with.
func (d *decision) wanted() hubv1.RolloutRevision {
	if d.status.Failure != nil {
		return d.status.Stable
	}
	return d.status.Current
}

// selectReplicas narrows the members to the nodes that have a replica, or that get one through the waves.
func (d *decision) selectReplicas() {
	if !d.replicated() {
		return
	}
	p := &d.placement
	var free []*member
	for _, m := range d.members {
		d.trackReplica(m)
		if m.step.Replica.Active() {
			p.placed = append(p.placed, m)
			continue
		}
		m.step.Claim = nil
		if m.step.Replica != nil {
			p.former = append(p.former, m)
		}
		if d.selects(m.Node) {
			free = append(free, m)
		}
	}
	p.finished = d.finishedElsewhere()
	for _, m := range p.former {
		d.trackFormer(m)
	}
	if len(p.strays) > 0 {
		d.after = reconcile.Sooner(d.after, placementRecheck) // their streams are not watched
	}
	p.targets, p.rejected = rankTargets(free, d.wanted().ConfigVersion)
	d.members = slices.Clone(p.placed)
	if !d.startsOnStable() && d.mayPlace() {
		d.members = append(d.members, d.takeTargets()...)
	}
}

// trackReplica updates a member's record. It adopts a copy that was started by hand or by an earlier
// rollout, so that the copy counts toward the replicas.
func (d *decision) trackReplica(m *member) {
	r := m.step.Replica
	switch {
	case m.diverged():
		return
	case r == nil && !m.desiresRun() && m.fenced():
		return
	case r == nil || (r.Vacated && m.desiresRun()):
		r = &hub.Replica{Stream: d.Spec.Stream, Unfenced: true, Vacated: !m.desiresRun()}
		m.step.Replica = r
	case r.Rollout != d.Name && !m.desiresRun():
		r.Vacated = true
	}
	r.Rollout, r.Count = d.Name, *d.Spec.Replicas
	r.Unfenced = r.Unfenced && !m.fenced()
	if r.Vacated && m.interrupted() && !m.stopped() {
		d.redeclare(m, hubv1.StateStopped)
	}
}

// trackFormer records what a former replica has left behind.
func (d *decision) trackFormer(m *member) {
	r := m.step.Replica
	r.Backlog = m.backlog()
	r.Unfenced = r.Unfenced && !m.fenced()
	if m.online() && m.Stream.Status.Observed.HoldsMessages() {
		d.after = reconcile.Sooner(d.after, agentv1.HeartbeatInterval)
	}
	r.MayReturn = r.MayReturn && !d.allReplicasStarted()
	// The retry of a first version goes on to the next node instead.
	retried := d.Spec.Retries > d.Status.Retries && d.status.Stable.Revision > 0
	if retried || d.Spec.ConfigVersion != d.Status.Current.ConfigVersion {
		r.CouldNotStart = false
	}
	sameAttempt := r.Loss == d.loss(r.Loss.At) && r.Loss.At.After(d.CreatedAt)
	if sameAttempt && r.Loss.At.After(d.acceptedAt(hubv1.ReasonNodeLost)) {
		d.placement.halt = m.problem(hubv1.ReasonNodeLost, "it went offline after its update, so its replica has moved")
	}
}

// allReplicasStarted reports whether every replica has a node that has shown that it can start the stream.
func (d *decision) allReplicasStarted() bool {
	p := &d.placement
	unproved := func(m *member) bool {
		return !m.upToDate() || m.Stream.Status.Observed.State == hubv1.StateStarting || d.cannotStart(m)
	}
	return len(p.placed)+len(p.finished) >= *d.Spec.Replicas && !slices.ContainsFunc(p.placed, unproved)
}

func (d *decision) loss(at time.Time) hub.Loss {
	return hub.Loss{At: at, Revision: d.status.Current.Revision, Retries: d.Spec.Retries, Restarts: d.Spec.Restarts}
}

// finishedElsewhere returns the completions of the wanted revision that only the status still records.
func (d *decision) finishedElsewhere() (finished []hubv1.ReplicaPlacement) {
	old := d.Status.Replicas
	if old == nil || old.CompletedRevision != d.wanted().Revision {
		return nil
	}
	for _, p := range old.Placements {
		present := slices.ContainsFunc(d.placement.placed, func(m *member) bool { return m.Name == p.Node })
		if p.State == hubv1.PlacementCompleted && !present {
			finished = append(finished, p)
		}
	}
	return finished[:min(len(finished), *d.Spec.Replicas)]
}

// startsOnStable reports whether a new replica gets the stable revision at once, instead of waiting for
// its wave. It does not if that would repeat a job that is being replaced, or need a missing engine.
func (d *decision) startsOnStable() bool {
	stable := d.status.Stable
	if stable.Revision == 0 || stable == d.wanted() {
		return stable.Revision > 0
	}
	completed := d.Status.Replicas != nil && d.Status.Replicas.CompletedRevision >= stable.Revision
	unsupported := slices.ContainsFunc(d.placement.targets, func(m *member) bool { return m.lacksEngine(stable.ConfigVersion) })
	return !completed && !unsupported
}

// settling reports whether a new replica has run the stable version too briefly for an update to be
// compared with it. A move would otherwise let a bad version pass.
func (d *decision) settling(m *member) bool {
	c, r := m.step.Claim, m.step.Replica
	if !r.Active() || c == nil || c.Passed || c.Requeued || d.Spec.Analysis.Disabled {
		return false
	}
	onStable := c.Revision == d.status.Stable.Revision && m.desires(c.ConfigVersion)
	return onStable && !d.reached(latest(r.StartedAt, m.Hosting.Lease.WaitedAt).Add(settleTime))
}

// mayPlace reports whether there is a version to give to a new replica.
func (d *decision) mayPlace() bool {
	if d.startsOnStable() {
		return true
	}
	return d.status.Failure == nil && d.status.Halt == nil && !d.paused()
}

// unfenced returns the former replicas that may still run without a lease.
func (p *placement) unfenced() []*member {
	return slices.DeleteFunc(slices.Clone(p.former), func(m *member) bool { return !m.step.Replica.Unfenced })
}

func (d *decision) missingReplicas() int {
	p := &d.placement
	return *d.Spec.Replicas - len(p.placed) - len(p.finished) - len(p.unfenced()) - len(p.strays)
}

// addsReplica reports whether a replica is about to be placed outside the waves.
func (d *decision) addsReplica() bool {
	return d.replicated() && d.startsOnStable() && d.missingReplicas() > 0 && len(d.placement.targets) > 0
}

// takeTargets removes a target for each missing replica, and returns them.
func (d *decision) takeTargets() []*member {
	p := &d.placement
	missing := d.missingReplicas()
	if missing > len(p.targets) {
		d.after = reconcile.Sooner(d.after, placementRecheck)
	}
	n := max(0, min(missing, len(p.targets)))
	taken := p.targets[:n]
	p.targets = p.targets[n:]
	return taken
}

// placeReplicas adds, moves and removes replicas. It runs after the waves, so that they see a lost node
// before it is vacated.
func (d *decision) placeReplicas() {
	if d.diverged != "" {
		return
	}
	if !d.replicated() {
		d.dropLeases()
		return
	}
	if d.startsOnStable() && d.unverified == "" {
		for _, m := range d.takeTargets() {
			d.claim(m, d.status.Stable)
			d.declare(m, hubv1.VerbSetState, hubv1.StateRunning, d.status.Stable.ConfigVersion)
			d.members = append(d.members, m)
		}
	}
	if d.unverified == "" {
		d.evict()
	}
	for _, m := range d.members {
		switch {
		case m.step.State == hubv1.StateRunning && !m.step.Replica.Active():
			m.step.Replica = &hub.Replica{Rollout: d.Name, Stream: d.Spec.Stream, Count: *d.Spec.Replicas}
			m.step.Places = true
		case m.step.Verb == "" && m.desiresRun() && !m.Stream.Spec.Desired.Leased && d.unverified == "":
			d.redeclare(m, hubv1.StateRunning)
		}
	}
}

// dropLeases turns the replicas of a rollout without spec.replicas into ordinary streams.
func (d *decision) dropLeases() {
	for _, m := range d.members {
		leased := m.desiresRun() && m.Stream.Spec.Desired.Leased
		if leased && m.step.Verb == "" && d.unverified == "" {
			d.redeclare(m, hubv1.StateRunning)
		}
		if m.step.Verb != "" || !leased {
			m.step.Replica = nil
		}
	}
}

// redeclare declares a state with the version that the node already has.
func (d *decision) redeclare(m *member, state hubv1.State) {
	d.declare(m, hubv1.VerbSetState, state, m.Stream.Spec.Desired.ConfigVersion)
	if c := m.step.Claim; c != nil {
		c.At, c.Passed = d.Now, false
	}
}

// evict removes the replicas that exceed spec.replicas, and moves those that cannot stay.
func (d *decision) evict() {
	p := &d.placement
	ranked := slices.SortedFunc(slices.Values(p.placed), func(a, b *member) int {
		return cmp.Or(
			trueFirst(d.done(a), d.done(b)),
			trueFirst(a.desiresRun(), b.desiresRun()),
			trueFirst(!d.lapsed(a), !d.lapsed(b)),
			trueFirst(d.mayStay(a), d.mayStay(b)),
			trueFirst(a.inSync(), b.inSync()),
			trueFirst(a.buffered(), b.buffered()),
			cmp.Compare(a.Hosting.Load, b.Hosting.Load),
			cmp.Compare(a.Name, b.Name),
		)
	})
	keep := *d.Spec.Replicas - len(p.finished)
	// Go backward, so that the replicas that are down get the targets first.
	for i, m := range slices.Backward(ranked) {
		if i >= keep || d.withdrawn(m) || d.advanceMove(m) {
			d.vacate(m)
		}
	}
}

// withdrawn reports whether the rollback of a first version has left the replica nothing to run. The next
// attempt chooses its nodes anew.
func (d *decision) withdrawn(m *member) bool {
	rolledBack := d.status.Failure != nil && d.status.Phase == hubv1.RolloutRolledBack
	return rolledBack && d.status.Stable.Revision == 0 && m.stopped()
}

// done reports whether the replica is a job that has completed the wanted version.
func (d *decision) done(m *member) bool {
	return m.desires(d.wanted().ConfigVersion) && m.Stream.Spec.Job.Completed
}

// stoppedByHand reports whether an operator has stopped the replica since the rollout last had a reason
// to start it.
func (d *decision) stoppedByHand(m *member) bool {
	c := m.step.Claim
	updated := c != nil && c.Revision >= d.wanted().Revision && !c.Requeued
	return updated && !m.desiresRun() && m.step.Verb == ""
}

func (d *decision) mayStay(m *member) bool {
	return d.selects(m.Node) && !m.Spec.Drain && !m.lacksEngine(d.wanted().ConfigVersion)
}

// lapsed reports whether the replica's node has stopped asking for its lease. It may be dead, or unable to
// receive responses or store commands.
func (d *decision) lapsed(m *member) bool { return d.silentFor(m, lapseAfter) }

// silentFor reports whether the replica's node has not asked for its lease for the given time or, if it
// needs none, is offline.
func (d *decision) silentFor(m *member, period time.Duration) bool {
	if !hub.NeedsLease(&m.Stream) {
		return !m.online()
	}
	return d.reached(d.askedAt(m).Add(period))
}

// askedAt returns when the node last asked for its lease or, if that is later, first had to.
func (d *decision) askedAt(m *member) time.Time {
	return latest(m.Hosting.Lease.AskedAt, m.step.Replica.StartedAt, d.Started)
}

// advanceMove works on the move of a replica that cannot stay, and reports whether to vacate its node now.
func (d *decision) advanceMove(m *member) bool {
	p, r := &d.placement, m.step.Replica
	began := cmp.Or(r.LeavingSince, d.Now)
	r.LeavingSince = time.Time{}
	lapsed := d.lapsed(m)
	switch {
	case d.done(m) || d.stoppedByHand(m):
		return false
	case !lapsed && d.mayStay(m) && !d.mayStartElsewhere(m):
		return false
	case !d.selects(m.Node): // it must stop, even if it has nowhere to go
	case !d.mayPlace():
		m.move = "cannot move until the rollout continues, because it has no stable version to start"
		return false
	case r.Unfenced || len(p.unfenced()) > 0:
		m.move = "cannot move while a copy may run without a lease; bring its node back, or delete it with --force"
		return false
	case len(p.strays) > 0:
		m.move = "cannot move while the stream may also run on node " + p.strays[0].Name
		return false
	case len(p.targets) == 0:
		m.move = "waiting for a node to move to: " + p.rejected
		d.after = reconcile.Sooner(d.after, placementRecheck)
		return false
	case !lapsed && !d.reached(m.Hosting.LeasesRecoveredAt):
		m.move = fmt.Sprintf("the server has just started; the replica moves in at most %s, once it can start elsewhere", lease.Expiry)
		return false
	case !lapsed && !d.cannotStart(m) && d.moveRisk(m) != "":
		m.move = d.moveRisk(m)
		d.after = reconcile.Sooner(d.after, placementRecheck)
		return false
	default:
		p.targets = p.targets[1:]
	}
	if !lapsed {
		return true
	}
	r.LeavingSince = began
	m.move = fmt.Sprintf("the node does not renew its lease; the replica moves in at most %s", failoverDelay)
	return d.reached(latest(began, d.Started).Add(failoverDelay)) && d.presenceSettled(m)
}

// moveRisk returns why a replica that can run where it is must not yet move to the best target, or "".
func (d *decision) moveRisk(m *member) string {
	switch target := d.placement.targets[0]; {
	case d.status.Stable.Revision == 0 && m.working():
		return "it moves once the first version has completed"
	case target.cordoned():
		return "waiting for a node to move to that is not cordoned"
	case target.couldNotStart():
		remedy := "run: freehold rollout retry " + d.Name
		if d.status.Failure != nil { // a retry would also repeat the failed update
			remedy = "set the rollout's config version back to " + d.status.Stable.ConfigVersion
		}
		return fmt.Sprintf("no other node could start it; give one, such as %s, the secrets, variables and programs that it needs, then %s",
			target.Name, remedy)
	}
	return ""
}

// isNodeFault reports whether code is that of a start failure that another node may not have.
func isNodeFault(code string) bool {
	return slices.Contains([]string{hubv1.CodeSecretMissing, hubv1.CodeVariableMissing, hubv1.CodeCommandNotFound, hubv1.CodeStartFailed}, code)
}

// cannotStart reports whether the node lacks something that the stable version needs, such as a secret,
// a program or a kernel feature. Placement cannot foresee that.
func (d *decision) cannotStart(m *member) bool {
	o := m.Stream.Status.Observed
	down := m.upToDate() && o.State == hubv1.StateFailed && o.Failure != nil
	if !down || !m.desires(d.status.Stable.ConfigVersion) {
		return false
	}
	temporary := o.Failure.Code == hubv1.CodeStartFailed && o.Failure.Class != hubv1.ClassPermanent
	return isNodeFault(o.Failure.Code) && !temporary
}

// mayStartElsewhere reports whether a replica cannot start, and there is a node left to try.
func (d *decision) mayStartElsewhere(m *member) bool {
	if !d.cannotStart(m) {
		return false
	}
	d.after = reconcile.Sooner(d.after, placementRecheck)
	targets := d.placement.targets
	return len(targets) > 0 && !targets[0].couldNotStart()
}

// presenceSettled reports whether a node whose lease has lapsed is offline, or has shown that it is alive.
// Until then, the waves cannot tell whether an update took it down.
func (d *decision) presenceSettled(m *member) bool {
	reportedAt := d.Now.Add(-m.ReportAge)
	d.after = reconcile.Sooner(d.after, silentRecheck)
	return !m.online() || reportedAt.After(d.askedAt(m).Add(2*agentv1.LeaseRenewInterval))
}

// vacate stops a replica. The stream stays on the node, with its state directory.
func (d *decision) vacate(m *member) {
	r := m.step.Replica
	if m.state == halted && m.cause.Reason == hubv1.ReasonNodeLost {
		r.Loss = d.loss(m.Status.Since)
	}
	r.Vacated, r.Backlog = true, m.backlog()
	r.CouldNotStart = d.cannotStart(m)
	if d.withdrawn(m) && d.status.Failure.Node == m.Name {
		r.CouldNotStart = isNodeFault(d.status.Failure.Reason)
	}
	r.MayReturn = m.Spec.Drain && m.desiresRun() && !r.CouldNotStart
	r.LeavingSince = time.Time{}
	m.step.Claim, m.step.Verb = nil, ""
	if m.desiresRun() {
		d.redeclare(m, hubv1.StateStopped)
	}
	d.members = slices.DeleteFunc(d.members, func(o *member) bool { return o == m })
	d.placement.former = append(d.placement.former, m)
}
