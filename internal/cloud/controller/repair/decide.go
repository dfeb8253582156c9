package repair

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
)

// probation is how long a replacement must work. If it fails sooner, replacing machines does not help.
const probation = 24 * time.Hour

// Reasons of the Repairing condition.
const (
	reasonWaiting           = "Waiting"
	reasonReplacing         = "Replacing"
	reasonBlocked           = "Blocked"
	reasonTooManyFailures   = "TooManyFailures"
	reasonReplacementFailed = "ReplacementFailed"
)

// outage identifies one disconnection of one machine.
type outage struct {
	machine        string
	disconnectedAt int64
}

// timers holds since when each outage has been, without a break, one that calls for a repair.
type timers map[outage]time.Time

// view holds what a decision is made from. Its methods are pure.
type view struct {
	*cluster.Snapshot
	vms cluster.VMs
	now time.Time
}

// decision is the state of a tenant's repairs.
type decision struct {
	// due lists the machines of which one may be replaced now, control plane first.
	due    []*cloud.Machine
	timers timers
	reason string
	notes  []string
}

// note adds to the condition. The first note determines its reason.
func (d *decision) note(reason, format string, args ...any) {
	d.reason = cmp.Or(d.reason, reason)
	d.notes = append(d.notes, fmt.Sprintf(format, args...))
}

func (d *decision) block(m *cloud.Machine, cause string) {
	d.note(reasonBlocked, "not replacing %s: %s", cluster.Describe(m), cause)
}

func (d *decision) condition() meta.Condition {
	return cluster.Abnormal(cloudv1.ConditionRepairing, d.reason, cluster.Summarize(d.notes), "NotNeeded")
}

// decide continues the timers of the previous decision. A timer that it leaves out starts over, so a machine
// gets its full time to return after a power failure, a pause or the start of its VM.
func (v view) decide(previous timers) decision {
	d := decision{timers: timers{}}
	var candidates []*cloud.Machine
	for _, m := range v.Machines {
		switch {
		case !v.policy(m).Enabled:
		case cluster.Forced(m):
			d.note(reasonReplacing, "removing %s", cluster.Describe(m))
		case v.down(m) && cluster.Disconnected(m):
			candidates = append(candidates, m)
		}
	}
	if len(candidates) == 0 {
		return d
	}
	if reason, cause := v.suspension(); cause != "" {
		d.note(reason, "no machine is replaced: %s", cause)
		return d
	}
	slices.SortStableFunc(candidates, func(a, b *cloud.Machine) int {
		return cmp.Compare(a.Labels[cloudv1.LabelRole], b.Labels[cloudv1.LabelRole]) // "controlplane" < "worker"
	})
	for _, m := range candidates {
		if doubt := v.doubt(m); doubt != "" {
			d.block(m, doubt)
			continue
		}
		key := outage{m.Name, m.Status.DisconnectedAt.Unix()}
		d.timers[key] = cmp.Or(previous[key], v.now)
		delay := time.Duration(cmp.Or(v.policy(m).AfterSeconds, cloudv1.DefaultRepairAfterSeconds)) * time.Second
		deadline := d.timers[key].Add(delay)
		wait := cmp.Or(v.unfinishedWork(), disruption.Blocker(v.Snapshot, m, disruption.Remove))
		switch {
		case v.now.Before(deadline):
			d.note(reasonWaiting, "%s is replaced unless it returns by %s", cluster.Describe(m), deadline.UTC().Format(time.RFC3339))
		case wait != "":
			d.note(reasonWaiting, "waiting to replace %s: %s", cluster.Describe(m), wait)
		default:
			d.due = append(d.due, m)
		}
	}
	return d
}

func (v view) policy(m *cloud.Machine) cloudv1.RepairPolicy {
	g := v.Group(cluster.GroupOf(m))
	if g == nil || g.Deleting() || v.Tenant.Deleting() {
		return cloudv1.RepairPolicy{}
	}
	return g.Spec.Repair
}

// down reports whether m is meant to stay in the cluster, and the server or Kubernetes has lost contact with it.
func (v view) down(m *cloud.Machine) bool {
	return v.Retained(m) && v.Configured(m) && (cluster.Disconnected(m) || m.Status.NodeUnreachable)
}

// excused reports whether an operator may have taken m down.
func (v view) excused(m *cloud.Machine) bool {
	vm := v.vms.Of(m)
	return vm != nil && vm.Excuse != ""
}

// suspension returns why no machine of the tenant may be replaced, or empty strings.
func (v view) suspension() (reason, cause string) {
	failed := cluster.Filter(v.Machines, func(m *cloud.Machine) bool { return v.down(m) && !v.excused(m) })
	relapsed := cluster.Find(failed, v.onProbation)
	switch {
	case v.Paused():
		return reasonBlocked, cluster.ErrPaused.Error()
	case v.Restore != nil:
		return reasonBlocked, "etcd is being restored"
	case v.tooMany(failed):
		return reasonTooManyFailures, fmt.Sprintf("%d of %d machines are down, which suggests a common cause; "+
			`recover them, or run "freehold delete machine ID --force" for those that are lost`, len(failed), len(v.Machines))
	case !v.Tenant.Status.APIReady:
		return reasonBlocked, "the Kubernetes API is not ready, so it cannot confirm that a machine is dead"
	case relapsed != nil:
		return reasonReplacementFailed, fmt.Sprintf("the replacement %s went down within a day; recover it, or %s",
			cluster.Describe(relapsed), cluster.ForceRemedy(relapsed))
	}
	return "", ""
}

// tooMany reports whether several machines have failed, and they are more than a fifth of the tenant. If the
// loss of one host explains them all, they are too many only from half of the tenant.
func (v view) tooMany(failed []*cloud.Machine) bool {
	if len(failed) < 2 {
		return false
	}
	first := v.vms.Of(failed[0])
	elsewhere := func(m *cloud.Machine) bool {
		vm := v.vms.Of(m)
		return first == nil || vm == nil || vm.Host != first.Host
	}
	if slices.ContainsFunc(failed, elsewhere) {
		return 5*len(failed) > len(v.Machines)
	}
	return 2*len(failed) >= len(v.Machines)
}

// onProbation reports whether m was created after a recent repair in its group. Probation does not end
// while a machine is disconnected.
func (v view) onProbation(m *cloud.Machine) bool {
	g := v.Group(cluster.GroupOf(m))
	lastSeen := *cmp.Or(m.Status.DisconnectedAt, &v.now)
	return g != nil && slices.ContainsFunc(g.Status.Repairs, func(r cloudv1.Repair) bool {
		return !m.CreatedAt.Before(r.At) && lastSeen.Sub(r.At) < probation
	})
}

// doubt returns why the disconnected machine m must not be taken for dead, or "".
func (v view) doubt(m *cloud.Machine) string {
	vm := v.vms.Of(m)
	switch {
	case vm == nil:
		return "the tenant owns no VM with its address"
	case vm.Excuse != "":
		return vm.Excuse
	case v.Rollout.StepOf(m.Name) != nil:
		return "its update has not finished, and could stop a replacement too"
	case m.Spec.Restart.InProgress():
		return "it is restarting"
	case !m.Status.NodeUnreachable:
		return nodeMayLive
	}
	return ""
}

const nodeMayLive = "Kubernetes has not reported its Node as unreachable"

// unfinishedWork returns what must end before the next repair begins, or "". A removal that has not begun
// does not count, because it may be waiting for the dead machine.
func (v view) unfinishedWork() string {
	for _, m := range v.Machines {
		removal := v.Removals.Of(cluster.Slot(m))
		if cluster.Forced(m) || (removal != nil && removal.InProgress()) {
			return cluster.Describe(m) + " is being removed"
		}
		if v.Retained(m) && v.onProbation(m) && !m.Status.Ready && !v.excused(m) {
			return "the replacement " + cluster.Describe(m) + " is not ready"
		}
	}
	for _, g := range v.Groups {
		if g.Spec.Repair.Enabled && len(v.FreeSlots(g)) > 0 {
			return fmt.Sprintf("node group %q is waiting for a new machine", cluster.GroupName(g))
		}
	}
	if v.Apply.Failures > 0 {
		return "the last apply has failed, so a replacement may be impossible to create"
	}
	return ""
}
