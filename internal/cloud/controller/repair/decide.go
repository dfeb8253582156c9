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

// maxWait is how long a repair that is due may wait for other work before that raises a warning.
const maxWait = 30 * time.Minute

// outage identifies one disconnection of one machine, during which nothing happened that makes its VM boot.
type outage struct {
	machine        string
	disconnectedAt int64
	vm             cluster.VM
}

// timers holds the time since which each outage has continuously qualified for a repair.
type timers map[outage]time.Time

// view holds what a decision is made from. Its methods are pure.
type view struct {
	*cluster.Snapshot
	vms cluster.VMs
	// hosts is set only if the host of one of the VMs is down.
	hosts cluster.HostCount
	// apiGrace is how long the Kubernetes API may be down before the timers start over.
	apiGrace time.Duration
	now      time.Time
}

// decision is the state of a tenant's repairs.
type decision struct {
	// due lists the machines of which one may be replaced now, control plane first.
	due    []*cloud.Machine
	timers timers
	reason string
	notes  []string
}

// note adds to the condition. The first reason other than Waiting becomes that of the condition.
func (d *decision) note(reason, format string, args ...any) {
	if d.reason == "" || d.reason == cloudv1.ReasonWaiting {
		d.reason = reason
	}
	d.notes = append(d.notes, fmt.Sprintf(format, args...))
}

func (d *decision) block(m *cloud.Machine, b *blocker) {
	d.note(b.reason, "not replacing %s: %s; %s", cluster.Describe(m), b.message, cluster.ForceRemedy(m))
}

func (d *decision) condition() meta.Condition {
	return cluster.Abnormal(cloudv1.ConditionRepairing, d.reason, cluster.Summarize(d.notes), "NotNeeded")
}

// decide continues the timers of the previous decision. A timer that it leaves out starts over, so a machine
// gets its full time to return after a power failure, a pause or the start of its VM.
func (v view) decide(previous timers) decision {
	d := decision{timers: timers{}}
	var controlPlanes, workers []*cloud.Machine
	for _, m := range v.Machines {
		switch {
		case !v.policy(m).Enabled:
		case cluster.Forced(m):
			d.note(cloudv1.ReasonReplacing, "removing %s", cluster.Describe(m))
		case !v.down(m) || !cluster.Disconnected(m):
		case cluster.IsControlPlane(m):
			controlPlanes = append(controlPlanes, m)
		default:
			workers = append(workers, m)
		}
	}
	for _, m := range slices.Concat(controlPlanes, workers) {
		v.decideMachine(&d, m, previous)
	}
	return d
}

// decideMachine adds the disconnected machine m to d.
func (v view) decideMachine(d *decision, m *cloud.Machine, previous timers) {
	delay := time.Duration(cmp.Or(v.policy(m).AfterSeconds, cloudv1.DefaultRepairAfterSeconds)) * time.Second
	b := v.tenantBlocker()
	if b == nil {
		b = v.machineBlocker(m)
	}
	switch {
	case b != nil && v.now.Sub(*m.Status.DisconnectedAt) < delay: // An ordinary reboot must not raise a warning.
		d.note(cloudv1.ReasonWaiting, "not replacing %s: %s", cluster.Describe(m), b.message)
		return
	case b != nil:
		d.block(m, b)
		return
	}
	key := outage{m.Name, m.Status.DisconnectedAt.Unix(), *v.vms.Of(m)}
	d.timers[key] = cmp.Or(previous[key], v.now)
	deadline := d.timers[key].Add(delay)
	wait := cmp.Or(v.unfinishedWork(m), disruption.Blocker(v.Snapshot, m, disruption.Remove))
	switch {
	case v.now.Before(deadline):
		d.note(cloudv1.ReasonWaiting, "%s is replaced unless it returns by %s", cluster.Describe(m), deadline.UTC().Format(time.RFC3339))
	case !v.Tenant.Status.APIReady:
		d.note(cloudv1.ReasonWaiting, "waiting to replace %s: %s", cluster.Describe(m), apiNotReady)
	case wait != "" && v.now.After(deadline.Add(maxWait)):
		d.block(m, &blocker{reason: cloudv1.ReasonRepairBlocked, message: wait})
	case wait != "":
		d.note(cloudv1.ReasonWaiting, "waiting to replace %s: %s", cluster.Describe(m), wait)
	default:
		d.due = append(d.due, m)
	}
}

func (v view) policy(m *cloud.Machine) cloudv1.RepairPolicy {
	g := v.Group(cluster.GroupOf(m))
	if g == nil || g.Deleting() || v.Tenant.Deleting() {
		return cloudv1.RepairPolicy{}
	}
	return g.Spec.Repair
}

// down reports whether m has joined the cluster and is meant to stay, and the server or Kubernetes has lost
// contact with it.
func (v view) down(m *cloud.Machine) bool {
	lostContact := m.Status.NodeUnreachable || (m.Status.NodeRegistered && cluster.Disconnected(m))
	return v.Retained(m) && v.Configured(m) && lostContact
}

// dead reports whether both the server and Kubernetes have lost contact with m.
func dead(m *cloud.Machine) bool { return cluster.Disconnected(m) && m.Status.NodeUnreachable }

// shouldRun reports whether m is neither leaving nor under maintenance.
func (v view) shouldRun(m *cloud.Machine) bool {
	vm := v.vms.Of(m)
	return v.Retained(m) && (vm == nil || vm.Maintenance == "")
}

// unfinishedWork returns what must end before the repair of next begins, or "". The control plane never waits
// for workers. A removal that has not begun does not count, because it may be waiting for the dead machine.
func (v view) unfinishedWork(next *cloud.Machine) string {
	machines := v.Machines
	if cluster.IsControlPlane(next) {
		machines = v.ControlPlane()
	}
	for _, m := range machines {
		removal := v.Removals.Of(cluster.Slot(m))
		if cluster.Forced(m) || (removal != nil && removal.InProgress()) {
			return cluster.Describe(m) + " is being removed"
		}
		starting := v.shouldRun(m) && !m.Status.Ready && !dead(m)
		if starting && v.isRecentReplacement(m) {
			return "the replacement " + cluster.Describe(m) + " is not ready"
		}
	}
	for _, g := range v.Groups {
		switch {
		case len(v.FreeSlots(g)) == 0:
		case cluster.IsControlPlane(next) && cloud.GroupRole(g) == cloudv1.RoleWorker:
		case g.Spec.Repair.Enabled:
			return fmt.Sprintf("node group %q is waiting for a new machine", cluster.GroupName(g))
		}
	}
	if v.Apply.Failures > 0 {
		return "the last apply has failed, so a replacement may be impossible to create; fix its cause, or undo the change that needs it"
	}
	return ""
}
