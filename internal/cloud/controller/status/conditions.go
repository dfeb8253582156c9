package status

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

// caWarningPeriod is how long before a CA expires the tenant reports it.
const caWarningPeriod = 180 * 24 * time.Hour

func (v *view) unreachableCondition(machines []*cloud.Machine) meta.Condition {
	var items []string
	for _, m := range machines {
		if v.unreachable(m) && active(m) && !v.rebooting(m) && !v.awaitsEndpoint(m) {
			items = append(items, fmt.Sprintf("%s (%s): %s", cloud.DisplayName(m), m.Spec.ManagementAddress, cmp.Or(m.Status.LastError, "unreachable")))
		}
	}
	message := cluster.Summarize(items)
	if message != "" {
		message += `; if a machine has moved, edit its spec.managementAddress; if it is permanently lost, run "freehold delete machine ID --force"`
	}
	return cluster.Abnormal(cloudv1.ConditionMachinesUnreachable, "Unreachable", message, "AllReachable")
}

// awaitsEndpoint reports whether m is a new worker that may be unable to start its Talos API yet. It needs a certificate
// from the control plane, which is still starting behind the load balancer.
func (v *view) awaitsEndpoint(m *cloud.Machine) bool {
	neverSeen := cluster.Provisioned(m) && m.Status.TalosVersion == ""
	return neverSeen && !cluster.IsControlPlane(m) && v.Balanced() && !v.Tenant.Status.APIReady
}

// haltedCondition reports the halts that have not been overridden.
func (v *view) haltedCondition(halts []cloudv1.Halt) meta.Condition {
	var reason cloudv1.HaltReason
	var items []string
	for _, h := range halts {
		if h.Response == cloudv1.ResponseOverride {
			continue
		}
		reason = cmp.Or(reason, h.Reason)
		message := h.Message
		if h.Override != "" {
			message += fmt.Sprintf(`; to %s, run "freehold override %s %s"`, h.Override, v.Tenant.Name, h.ID)
		}
		items = append(items, message)
	}
	return cluster.Abnormal(cloudv1.ConditionHalted, string(reason), cluster.Summarize(items), "NotHalted")
}

// rebooting reports whether m was told to reboot and has not timed out yet. Firmware can take minutes.
func (v *view) rebooting(m *cloud.Machine) bool {
	step := v.Rollout.StepOf(m.Name)
	updateReboots := step.Active() && step.Reboots && v.InRollout(m)
	return !v.Paused() && (m.Spec.Restart.InProgress() || updateReboots)
}

// apiCondition reports an unready Kubernetes API, but not before a control-plane machine is healthy.
func (v *view) apiCondition() meta.Condition {
	var message string
	reported := v.tenantCondition(cloudv1.ConditionAPINotReady).Status == meta.ConditionTrue
	if !v.Tenant.Deleting() && (reported || slices.ContainsFunc(v.ControlPlane(), v.healthy)) {
		message = v.probe.api.Message
	}
	if message != "" && !v.probe.api.Available && v.Tenant.Spec.ControlPlaneEndpoint != "" {
		message += "; check that spec.controlPlaneEndpoint points to a control-plane machine"
	}
	if message != "" && !v.probe.api.Available && v.Balanced() {
		message += fmt.Sprintf(`; see "freehold describe load-balancer %s"`, v.Endpoint.LoadBalancer)
	}
	return cluster.Abnormal(cloudv1.ConditionAPINotReady, "NotReady", message, "Ready")
}

func (v *view) etcdCondition() meta.Condition {
	etcd := v.probe.etcd
	var unknown, unhealthy []string
	voters := cluster.Filter(etcd.Members, func(e machineapi.EtcdMember) bool { return !e.Learner })
	for _, e := range voters {
		i := slices.IndexFunc(etcd.Reports, func(r disruption.Report) bool {
			id, err := etcd.MemberOf(r.Machine)
			return err == nil && id == e.ID
		})
		if i < 0 {
			unknown = append(unknown, fmt.Sprintf("%s (%x)", e.Name, e.ID))
		} else if r := etcd.Reports[i]; r.Problem != "" && !v.expectedDown(r.Machine.Name) {
			unhealthy = append(unhealthy, cluster.Describe(r.Machine)+": "+r.Problem)
		}
	}
	outside := v.outsideEtcd()
	var message string
	switch {
	case v.Tenant.Deleting() || v.Restore != nil:
	case len(etcd.Members) == 0 && (v.etcdExpected() || v.controlPlaneLost()):
		message = "etcd has no quorum or is not running; " + v.etcdRemedy()
	case len(unknown) > 0:
		message = fmt.Sprintf("%d of etcd's %d voting members are not machines of this tenant: %s; if they are permanently lost, run talosctl etcd remove-member",
			len(unknown), len(voters), strings.Join(unknown, ", "))
	case len(unhealthy) > 0:
		message = fmt.Sprintf("%d of etcd's %d voting members are unhealthy; recover or delete %s", len(unhealthy), len(voters), cluster.Summarize(unhealthy))
	case len(outside) > 0:
		message = fmt.Sprintf("these control-plane machines have not joined etcd: %s; check talosctl service etcd, "+
			"and that the endpoint %s leads to a machine that has joined; "+
			`a member that was removed cannot rejoin, so wipe and replace its machine with "freehold delete machine ID"`,
			cluster.Summarize(outside), cloud.EndpointOf(v.Tenant))
	}
	if message == "" && len(etcd.Members) == 0 {
		return meta.Condition{Type: cloudv1.ConditionEtcdUnhealthy, Status: meta.ConditionUnknown, Reason: "NotObserved"}
	}
	return cluster.Abnormal(cloudv1.ConditionEtcdUnhealthy, "MembersUnhealthy", message, "HasQuorum")
}

// outsideEtcd describes the running control-plane machines that should be voting members of a working
// etcd by now, but are not.
func (v *view) outsideEtcd() (outside []string) {
	etcd := v.probe.etcd
	if len(etcd.Members) == 0 || !v.settled() {
		return nil
	}
	for _, r := range etcd.Reports {
		m := r.Machine
		id, err := etcd.MemberOf(m)
		votes := slices.ContainsFunc(etcd.Members, func(e machineapi.EtcdMember) bool { return e.ID == id && !e.Learner })
		running := m.Status.Connected && m.Status.Role == cloudv1.RoleControlPlane
		if err == nil && !votes && running && !v.expectedDown(m.Name) {
			outside = append(outside, cluster.Describe(m))
		}
	}
	return outside
}

// expectedDown reports whether the named machine is being restarted, updated or removed, or has only
// just disconnected.
func (v *view) expectedDown(name string) bool {
	m := v.Machine(name)
	if m == nil || !active(m) {
		return true
	}
	step := v.Rollout.StepOf(name)
	updating := step.Active() && !step.Draining && !m.Status.Maintenance
	justDisconnected := cluster.Disconnected(m) && !v.unreachable(m)
	return m.Spec.Restart.InProgress() || updating || justDisconnected
}

// etcdExpected reports whether etcd should be responding by now. That is so once all control-plane
// machines are healthy. If some are not, it is so after a grace period, because etcd may be the
// reason that they are unhealthy.
func (v *view) etcdExpected() bool {
	machines := v.activeControlPlane()
	return slices.ContainsFunc(machines, runsControlPlane) && (v.settled() || v.countHealthy(machines) == len(machines))
}

// settled reports whether the control plane has had a grace period since it was last changed.
func (v *view) settled() bool {
	machines := v.activeControlPlane()
	applied := v.tenantCondition(cloudv1.ConditionApplied)
	// A change that has failed or is waiting for etcd keeps Applied False. etcd is still expected then.
	stalled := v.Bootstrap.Done && v.Apply.Run == nil && !slices.ContainsFunc(machines, func(m *cloud.Machine) bool { return v.expectedDown(m.Name) })
	idle := applied.Status == meta.ConditionTrue || applied.Reason == cloudv1.ReasonRemovalBlocked || v.Paused() || stalled
	return idle && v.now.Sub(applied.LastTransitionTime) >= v.unreachableAfter
}

// controlPlaneLost reports whether every machine that could run a bootstrapped etcd is unreachable.
func (v *view) controlPlaneLost() bool {
	machines := v.activeControlPlane()
	notLost := func(m *cloud.Machine) bool { return !v.unreachable(m) || v.expectedDown(m.Name) }
	return v.Bootstrap.Done && len(machines) > 0 && !slices.ContainsFunc(machines, notLost)
}

func (v *view) etcdRemedy() string {
	var disconnected []string
	for _, m := range v.activeControlPlane() {
		if !m.Status.Connected {
			disconnected = append(disconnected, fmt.Sprintf("%s (%s)", cloud.DisplayName(m), m.Spec.ManagementAddress))
		}
	}
	if len(disconnected) > 0 {
		return "bring these machines back online: " + cluster.Summarize(disconnected) +
			"; if they are permanently lost, " + cloud.LostQuorumRemedy(v.Tenant.Name, v.ControlPlane())
	}
	return "check talosctl service etcd; if its members are permanently lost, " + cloud.LostQuorumRemedy(v.Tenant.Name, v.ControlPlane())
}

// versionCondition reports the machines that keep a later Talos version than their spec has.
func (v *view) versionCondition() meta.Condition {
	var ahead []string
	for _, m := range cluster.Filter(v.Machines, active) {
		d := v.desired[cluster.GroupOf(m)]
		if kept := d.For(m, m.Status.TalosVersion).TalosVersion; kept != d.TalosVersion {
			ahead = append(ahead, fmt.Sprintf("%s runs Talos %s instead of %s", cluster.Describe(m), kept, d.TalosVersion))
		}
	}
	var message string
	if len(ahead) > 0 {
		message = cluster.Summarize(ahead) + "; machines are not downgraded unless talosVersion is lowered, so raise it to match"
	}
	return cluster.Abnormal(cloudv1.ConditionTalosVersionAhead, "UpgradedExternally", message, "AsExpected")
}

func (v *view) caCondition() meta.Condition {
	var message string
	if ca := v.probe.expiringCA; !ca.NotAfter.IsZero() && ca.NotAfter.Sub(v.now) < caWarningPeriod {
		message = fmt.Sprintf(`the %s CA expires on %s; before then, run "freehold rotate tenant %s", which cannot replace an expired CA`,
			ca.Name, ca.NotAfter.Format(time.DateOnly), v.Tenant.Name)
	}
	return cluster.Abnormal(cloudv1.ConditionCAExpiring, "ExpiresSoon", message, "Valid")
}

func (v *view) tenantCondition(kind string) meta.Condition {
	return cluster.Condition(v.Tenant.Status.Conditions, kind)
}
