package rollout

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
)

// state is the input of a rollout decision.
type state struct {
	now             time.Time
	nodes           []*node         // in slot order
	etcd            disruption.Etcd // observed only while the control plane is outdated
	maxUnavailable  cluster.Limits
	otherOutages    []cluster.Outage // of the machines that are not among nodes
	excused         []string         // the machines that do not count against maxUnavailable
	released        []string         // the endpoint's addresses that machines may give up
	failingChecks   *cluster.Hold    // set if health checks were evaluated and fail
	checksWaived    bool             // an override lets one machine start despite failingChecks
	patience        time.Duration    // how long a hold lasts before it is a halt
	settle, timeout time.Duration    // the minimum and maximum duration of a step
	longestSettle   time.Duration    // the minimum duration of a step whose response was lost
	etcdWasReady    bool             // the tenant's last probe found a quorum
	snapshotBlocker string           // why upgrades must wait for an etcd snapshot, or ""
	joining         *cloud.Machine   // a new control-plane machine whose version is not known yet, or nil
}

// decision is what a rollout does next.
type decision struct {
	done    []*node          // nodes whose step has completed
	failed  map[*node]string // nodes whose step has just failed, with the cause
	start   []*node          // nodes to send their next change to
	next    []*cloud.Machine // those of start, and those that wait only for health checks or a snapshot
	blocker string           // why no other node can start
	hold    *cluster.Hold    // set if that blocker may never end by itself
	// requestSnapshot is set once an upgrade lacks nothing but its etcd snapshot. A snapshot taken
	// any earlier could be stale by the time the upgrade starts.
	requestSnapshot bool
}

// admit adds the next change of n to d, unless it has to wait for health checks or an etcd snapshot.
func (r *state) admit(d *decision, n *node) {
	d.next = append(d.next, n.machine)
	waived := r.checksWaived && !slices.ContainsFunc(d.start, (*node).inService)
	if n.inService() && r.failingChecks != nil && !waived {
		d.hold = r.failingChecks
		d.blocker = r.failingChecks.Message
		return
	}
	if r.needsSnapshot(n) && r.snapshotBlocker != "" {
		d.requestSnapshot = true
		d.blocker = r.snapshotBlocker
		return
	}
	d.start = append(d.start, n)
}

// decide changes one control-plane machine at a time, and only if etcd keeps quorum without it.
// Workers follow, while the tenant is within maxUnavailable. A failure halts the rollout. A machine that
// is already out of service may be changed regardless of these budgets, since that may repair it.
func (r *state) decide() decision {
	d := decision{failed: map[*node]string{}}
	for _, n := range r.nodes {
		switch {
		case n.step == nil:
		case n.draining():
			switch {
			case n.needsStep() && n.reachable && !r.obstructed(n): // Keep draining.
			case n.step.Serving && !n.serving:
				// The step may have replaced a failed one, so dropping it would resume the rollout.
				d.failed[n] = "drain was interrupted, and the API server is not ready"
			case n.step.Repair && !n.healthy:
				d.failed[n] = "drain was interrupted, and the machine is not ready"
			default:
				d.done = append(d.done, n) // Nothing was sent. Dropping the step uncordons the Node.
			}
		case r.completed(n):
			d.done = append(d.done, n)
		case n.overridden() && !n.failed():
			// If the API server is still down, the next step replaces this one and so waits for it too.
			if n.serving || !n.step.Serving {
				d.done = append(d.done, n)
			}
		case n.step.Error == "":
			if cause := r.failure(n); cause != "" {
				d.failed[n] = cause
			}
		}
	}
	if len(d.done) > 0 || len(d.failed) > 0 {
		return d // Record these before starting anything else.
	}
	d, pending := r.decideControlPlane()
	if !pending {
		return r.decideWorkers(true)
	}
	if len(d.start) == 0 && r.awaitedWorker() != nil {
		// The control plane may be waiting for this worker, so its step has to continue.
		if workers := r.decideWorkers(false); len(workers.start) > 0 {
			return workers
		}
	}
	return d
}

// awaitedWorker returns a worker that has to be back in service before a working control-plane
// machine is changed, or nil.
func (r *state) awaitedWorker() *node {
	return cluster.Find(r.nodes, func(n *node) bool {
		changing := n.step.Active() && !n.draining()
		return !n.controlPlane && (changing || n.broken() || n.machine.Spec.Restart.InProgress())
	})
}

// removedWorker returns a worker that is being reset, or nil.
func (r *state) removedWorker() *cloud.Machine {
	for _, o := range r.otherOutages {
		if o.Cause == cluster.OutageOperation && !cluster.IsControlPlane(o.Machine) {
			return o.Machine
		}
	}
	return nil
}

// obstructed reports whether n may no longer be disrupted: etcd cannot spare it, or the failure of
// another worker has halted the rollout. A retry is exempt, because it may be what ends the halt.
func (r *state) obstructed(n *node) bool {
	if n.controlPlane {
		return r.holdsQuorumOfPair(n) || r.etcd.QuorumBlocker(n.machine, disruption.Update, n.healthy) != ""
	}
	return !n.step.Repair && slices.ContainsFunc(r.nodes, func(o *node) bool { return !o.controlPlane && o.stopsRollout() })
}

// completed reports whether n has its step's change, is healthy, and has had time to settle.
func (r *state) completed(n *node) bool {
	awaitsReboot := n.step.Reboots && !n.rebooted()
	if !n.healthy || n.needsStep() || awaitsReboot {
		return false
	}
	sent := n.step.Sent
	settle := max(r.settle, n.step.Settle)
	if sent.IsZero() {
		sent = n.step.Since
		if n.step.Error == "" {
			settle = max(settle, r.longestSettle)
		}
	}
	return r.now.Sub(sent) >= settle
}

// failure returns why n's step has failed, or "" if it may still succeed.
func (r *state) failure(n *node) string {
	elapsed := r.now.Sub(n.step.Since).Truncate(time.Second)
	unchanged := n.needsStep() && n.healthy && n.delivered()
	applyTimeout := max(r.settle, n.step.Settle, r.timeout/10)
	switch {
	case unchanged && n.rebooted():
		return "machine rebooted without the change"
	case unchanged && !n.step.Reboots && r.now.Sub(n.step.Sent) >= applyTimeout:
		return "machine accepted the change but did not apply it"
	case elapsed < r.timeout:
		return ""
	case !n.reachable:
		return fmt.Sprintf("machine is unreachable %s after the change was sent", elapsed)
	case n.healthy:
		return fmt.Sprintf("machine is unchanged %s after the change was sent", elapsed)
	}
	return fmt.Sprintf("machine is not ready %s after the change was sent: %s", elapsed, cmp.Or(n.problem, "no reason reported"))
}

// eligible reports whether n could receive its next change, disregarding the other nodes.
func (r *state) eligible(n *node) bool {
	switch {
	case !n.reachable || n.needs.kind == "" || (n.overridden() && n.failed()):
		return false
	case n.step == nil:
		return true
	case !n.needsStep():
		// n now needs a different change than its step was started for. The new change waits for the
		// step, unless the step has failed or the spec was corrected or reverted.
		reverted := n.step.Kind == changeAPIServer && !n.needs.isUpgrade()
		return n.step.Error != "" || n.step.Kind == n.needs.kind || reverted
	case n.step.Error != "":
		due := !n.step.RetryAt.IsZero() && !r.now.Before(n.step.RetryAt)
		return due || n.response == cloudv1.ResponseRetry
	}
	return !n.delivered() // Delivery is unconfirmed, so send it again.
}

// currentControlPlane returns the control-plane node whose step the rollout waits for, or nil. A step
// in progress precedes a failed one, because it holds the disruption lock that a retry needs.
func (r *state) currentControlPlane() *node {
	occupied := cluster.Filter(r.nodes, func(n *node) bool { return n.controlPlane && n.occupied() })
	if len(occupied) == 0 {
		return nil
	}
	return cmp.Or(cluster.Find(occupied, func(n *node) bool { return n.step.Active() }), occupied[0])
}

// decideControlPlane picks at most one node. pending reports whether the workers have to wait.
func (r *state) decideControlPlane() (d decision, pending bool) {
	nodes := cluster.Filter(r.nodes, func(n *node) bool { return n.controlPlane })
	if active := r.currentControlPlane(); active != nil {
		nodes = []*node{active}
		pending = true
	}
	oldAPIServers := slices.ContainsFunc(nodes, func(n *node) bool { return n.needs.kubernetes && n.needs.kind != changeConfig })
	candidates := cluster.Filter(nodes, r.eligible)
	slices.SortStableFunc(candidates, func(a, b *node) int { return cmp.Compare(priority(a), priority(b)) })
	worker := r.awaitedWorker()
	removing := r.removedWorker()
	for _, n := range candidates {
		blocker := r.etcd.QuorumBlocker(n.machine, disruption.Update, n.healthy)
		changesKubelet := n.needs.kind == changeConfig && n.needs.kubernetes
		beginsKubeletUpgrade := changesKubelet && !n.needs.downgrade && n.step == nil
		switch {
		case n.hold != nil: // The change of a later candidate may be what takes over the endpoint.
			d.hold = cmp.Or(d.hold, n.hold)
			blocker = n.hold.Message
		case changesKubelet && oldAPIServers:
			blocker = "kubelets are waiting for every API server to be upgraded"
		case beginsKubeletUpgrade && r.joining != nil:
			blocker = "kubelets are waiting for " + cluster.Describe(r.joining) + " to join, because its API server may need the upgrade; " +
				"if it does not, recover or delete it"
		case n.blocker != "":
			blocker = n.slot + " is waiting: " + n.blocker
		case worker != nil && n.inService():
			blocker = "the control plane is waiting for " + cluster.Describe(worker.machine)
		case removing != nil && n.inService():
			blocker = "the control plane is waiting for the removal of " + cluster.Describe(removing)
		case blocker == "":
			var chosen decision
			r.admit(&chosen, n)
			return chosen, true
		}
		d.blocker = cmp.Or(d.blocker, blocker)
	}
	return d, pending || len(candidates) > 0
}

// priority sorts unhealthy nodes first, then those whose API server is down, then by kind of change.
func priority(n *node) int {
	p := slices.Index(changeOrder, n.needs.kind)
	if n.healthy {
		p += len(changeOrder)
	}
	if n.healthy && n.serving {
		p += len(changeOrder)
	}
	return p
}

// decideWorkers starts as many workers as maxUnavailable allows. Unless mayBegin is set, it only
// continues the steps that exist.
func (r *state) decideWorkers(mayBegin bool) (d decision) {
	oldControlPlane := slices.ContainsFunc(r.nodes, func(n *node) bool { return n.controlPlane && n.needs.kubernetes })
	workers := cluster.Filter(r.nodes, func(n *node) bool { return !n.controlPlane })
	halted := slices.ContainsFunc(workers, func(n *node) bool { return n.stopsRollout() || n.drainBlocked() })
	outages := r.outages()
	for _, n := range cluster.Filter(workers, r.eligible) {
		reverts := n.step != nil && n.needs.downgrade // An older kubelet need not wait for the API servers.
		switch {
		case oldControlPlane && n.needs.kubernetes && !reverts:
			d.blocker = cmp.Or(d.blocker, "workers are waiting for the control plane's Kubernetes upgrade")
		case n.step == nil && (halted || !mayBegin):
		case (!n.healthy && !n.cutOff()) || (n.step.Active() && !n.draining()):
			r.admit(&d, n)
		case r.withinLimit(&d, n, outages):
			// The limit is checked again after a drain, because machines may have failed meanwhile.
			outages = cluster.Filter(outages, func(o cluster.Outage) bool { return o.Machine != n.machine })
			outages = append(outages, cluster.Outage{Machine: n.machine, State: "being updated", Cause: cluster.OutageOperation})
			r.admit(&d, n)
		}
	}
	return d
}
