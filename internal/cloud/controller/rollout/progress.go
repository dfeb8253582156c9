package rollout

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/drain"
)

// Progress is the state of a rollout after a step.
type Progress struct {
	cluster.Result
	// Outdated holds the slots that the rollout has not finished. An apply must not touch them.
	Outdated map[string]bool
	// ControlPlaneBusy reports whether a control-plane machine is being changed, or may be.
	ControlPlaneBusy bool
	// JoinPatches is the result of access.JoinPatches.
	JoinPatches *cluster.ExtraPatches
	// Message summarizes the rollout. It is empty if there is none.
	Message string
}

func updating(reason, message string, after time.Duration) cluster.Result {
	c := cluster.Abnormal(cloudv1.ConditionUpdating, reason, message, "UpToDate")
	return cluster.Result{Conditions: []meta.Condition{c}, After: after}
}

func upToDate(after time.Duration) Progress { return Progress{Result: updating("", "", after)} }

// progress describes the rollout once d has been carried out.
func (r *state) progress(d decision) Progress {
	p := Progress{Outdated: map[string]bool{}}
	reason := "Configuring"
	var active, failed, skipped, unreachable []string
	for _, n := range r.nodes {
		inStep := n.step != nil && !slices.Contains(d.done, n)
		starts := slices.Contains(d.start, n)
		if n.needs.kind == "" && !inStep && n.machine.Status.ConfigDigest != "" {
			continue
		}
		p.Outdated[n.slot] = true
		// Stay busy before and between the steps of an upgrade. A machine that joined now would have to
		// be upgraded too.
		aboutToStart := len(d.done) > 0 || d.requestSnapshot
		if aboutToStart && n.controlPlane && n.needs.isUpgrade() {
			p.ControlPlaneBusy = true
		}
		if n.needs.isUpgrade() {
			reason = "Upgrading"
		}
		switch name := cluster.Describe(n.machine); {
		case inStep && n.overridden():
			skipped = append(skipped, name)
		case inStep && n.drainBlocked():
			failed = append(failed, name+": "+drain.Describe(n.machine)) // Not busy, because the pods may need a new worker.
		case d.failed[n] != "" || (inStep && !n.step.Active() && !starts):
			failed = append(failed, name+": "+cmp.Or(d.failed[n], n.step.Error))
		case starts, inStep:
			name += n.needs.describeTarget()
			if n.drains {
				name += " after draining it: " + drain.Describe(n.machine)
			} else if inStep && !n.healthy && n.problem != "" {
				name += ", which is not ready: " + n.problem
			}
			active = append(active, name)
			p.ControlPlaneBusy = p.ControlPlaneBusy || n.controlPlane
		case !n.reachable:
			unreachable = append(unreachable, name)
		}
	}
	if len(p.Outdated) == 0 {
		return upToDate(cluster.Immediately)
	}
	p.Message = fmt.Sprintf("%d of %d machines are up to date", len(r.nodes)-len(p.Outdated), len(r.nodes))
	if len(active) > 0 {
		p.Message += "; updating " + cluster.Summarize(active)
	}
	if len(unreachable) > 0 {
		p.Message += "; waiting to update unreachable machines: " + cluster.Summarize(unreachable)
	}
	if len(skipped) > 0 {
		p.Message += "; skipped by an override until they recover or are retried: " + cluster.Summarize(skipped)
	}
	if (len(active) == 0 || d.hold != nil) && d.blocker != "" {
		p.Message += "; " + d.blocker
	}
	switch {
	case len(failed) > 0:
		reason = cloudv1.ReasonStopped
		p.Message = fmt.Sprintf("stopped at %s; see the Halted condition; %s", cluster.Summarize(failed), p.Message)
	case d.hold != nil && d.hold.Halted:
		reason = cloudv1.ReasonStopped
		p.Message = "stopped; see the Halted condition; " + p.Message
	case len(skipped) == len(p.Outdated):
		reason = cloudv1.ReasonStopped
	}
	p.Result = updating(reason, p.Message, r.nextPoll(d))
	if len(d.done) > 0 {
		p.After = cluster.Immediately
	}
	return p
}

// nextPoll returns the delay until the machines are inspected again. It grows with the age of the
// latest step, and is longest while the rollout is blocked.
func (r *state) nextPoll(d decision) time.Duration {
	after := r.settle
	for _, n := range r.nodes {
		if slices.Contains(d.start, n) {
			after = min(after, pollInterval)
		} else if n.step != nil {
			after = min(after, max(pollInterval, r.now.Sub(n.step.Since)/10))
		}
	}
	return after
}

func (c change) describeTarget() string {
	switch c.kind {
	case changeTalos:
		return " to Talos " + c.target
	case changeAPIServer:
		return " to Kubernetes " + c.apiServer
	}
	return ""
}
