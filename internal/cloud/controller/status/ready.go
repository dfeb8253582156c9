package status

import (
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/addons"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// readiness says why an object is not ready. The zero value means that it is ready, so cmp.Or
// selects the first problem among several.
type readiness struct{ reason, message string }

func (r readiness) condition() meta.Condition {
	if r.reason == "" {
		return meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionTrue, Reason: "Ready"}
	}
	return meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionFalse, Reason: r.reason, Message: r.message}
}

func notReadyIf(problem bool, reason, message string) readiness {
	if problem {
		return readiness{reason, message}
	}
	return readiness{}
}

// applied requires that the tenant controller has applied the current inputs.
func (v *view) applied() readiness {
	c := v.tenantCondition(cloudv1.ConditionApplied)
	// An Applied condition for other inputs may describe a failure that these inputs fix.
	stale := v.Tenant.Status.ObservedInputs != v.Inputs() || c.Type == ""
	// Outdated machines are replaced one at a time, with nothing to apply in between.
	betweenReplacements := c.Status == meta.ConditionTrue && allocate.Replacing(v.Snapshot, v.modules)
	if stale || betweenReplacements {
		c = cloud.Reconciling()
	}
	return notReadyIf(c.Status != meta.ConditionTrue, c.Reason, c.Message)
}

// machineReadiness requires that m is healthy and has been observed running its current desired
// configuration and Talos version.
func (v *view) machineReadiness(m *cloud.Machine) readiness {
	s := m.Status
	g := v.Group(cluster.GroupOf(m))
	step := v.Rollout.StepOf(m.Name)
	desired, known := v.desired[cluster.GroupOf(m)]
	// Any change to the inputs resets the condition, so True remains valid while secrets are loading.
	wasReady := cluster.Condition(s.Conditions, meta.ConditionReady).Status == meta.ConditionTrue
	ownerDeleted := g == nil || g.Deleting() || v.Tenant.Deleting()
	switch {
	case !active(m) || ownerDeleted || unlisted(g, m):
		return readiness{"Removing", "machine is being removed"}
	case step != nil && step.Error != "":
		return readiness{"UpdateFailed", step.Error}
	case s.Drain.In(cloudv1.DrainEvicting):
		return readiness{"Draining", cmp.Or(s.Drain.Message, "machine is being drained")}
	case step != nil:
		return readiness{"Updating", "machine is being updated"}
	case m.Spec.Restart.Pending():
		return readiness{cloudv1.ReasonRestarting, cmp.Or(m.Spec.Restart.Message, "a restart was requested")}
	case v.unreachable(m):
		return readiness{"Unreachable", cmp.Or(s.LastError, "machine is unreachable")}
	case rebootUnobserved(m):
		return readiness{cloudv1.ReasonRestarting, "the machine has not been probed since its restart"}
	case v.settingsPending(m):
		return readiness{"Reconciling", "the machine's settings have changed"}
	case cloud.SettingsOf(m).Error != "":
		return readiness{"InvalidSettings", s.Settings.Error}
	case cluster.InstallProblem(m) != "" && s.Install.WrongMedia:
		return readiness{"WrongBootMedia", s.Install.Error}
	case cluster.InstallProblem(m) != "":
		return readiness{"NoInstallDisk", cluster.InstallProblem(m)}
	case s.Connected && s.LastError == "" && v.probe.unreachableNodes[bootOf(m)]:
		return readiness{cloudv1.ReasonNotHealthy, "the kubelet has stopped updating its Node"}
	case !v.healthy(m):
		return readiness{cloudv1.ReasonNotHealthy, cmp.Or(s.LastError, "machine is in stage "+string(cmp.Or(s.Stage, cloudv1.StageInitializing)))}
	case v.apiServerError(m) != "":
		return readiness{cloudv1.ConditionAPINotReady, "API server: " + v.apiServerError(m)}
	case s.Drain != nil:
		return readiness{"Uncordoning", cmp.Or(s.Drain.Message, "the Node is being uncordoned")}
	case !known && !wasReady:
		return readiness{"Reconciling", "the desired configuration is not available yet"}
	case known && outdated(m, desired):
		return readiness{"Outdated", "machine does not run the desired configuration and Talos version yet"}
	case cluster.Provisioned(m) && !wasReady:
		return v.applied() // Only an apply shows whether the instance matches the provider config.
	}
	return readiness{}
}

// rebootUnobserved reports whether the status of m still describes the boot that a restart has ended.
func rebootUnobserved(m *cloud.Machine) bool {
	r := m.Spec.Restart
	return r != nil && r.FinishedAt != nil && r.BootID != "" && r.BootID == m.Status.BootID
}

// outdated reports whether m lacks its desired configuration, Talos version or schematic.
func outdated(m *cloud.Machine, desired access.Desired) bool {
	s := m.Status
	return s.ConfigDigest != desired.WithInstall(m).Digest ||
		desired.For(m, s.TalosVersion).NeedsUpgrade(s.TalosVersion) ||
		desired.Install.NextSchematic(s.Schematic, s.Install == nil) != ""
}

// settingsPending reports whether the tenant controller has yet to update the settings of m.
func (v *view) settingsPending(m *cloud.Machine) bool {
	if v.settings == nil {
		v.settings = map[string]cloud.Resolution{}
		for _, g := range v.Groups {
			maps.Copy(v.settings, cloud.ResolveSettings(v.Tenant, g, v.Machines))
		}
	}
	r, ok := v.settings[m.Name]
	return ok && m.Status.ConfigDigest != "" && !reflect.DeepEqual(r.Settings, m.Status.Settings)
}

// unlisted reports whether g lists the addresses of its machines, and that of m is not among them.
func unlisted(g *cloud.NodeGroup, m *cloud.Machine) bool {
	listed, _ := cloud.ConfigAddresses(g.Spec.ProviderConfig, nil)
	return len(listed) > 0 && !slices.ContainsFunc(listed, func(a cloudv1.MachineAddress) bool { return cloud.IsListedAs(m, a.String()) })
}

func (v *view) machinesReadiness(machines []*cloud.Machine) readiness {
	for _, m := range machines {
		if r := v.machineReadiness(m); r.reason != "" {
			return readiness{"MachinesNotReady", cluster.Describe(m) + ": " + r.message}
		}
	}
	return readiness{}
}

func (v *view) groupReadiness(g *cloud.NodeGroup) readiness {
	machines := v.Members(cluster.GroupName(g))
	return cmp.Or(
		notReadyIf(g.Deleting() || v.Tenant.Deleting(), "Removing", "node group is being deleted"),
		notReadyIf(len(machines) != g.Spec.Count, "Scaling", fmt.Sprintf("node group %q has %d of %d machines", cluster.GroupName(g), len(machines), g.Spec.Count)),
		v.machinesReadiness(machines),
	)
}

// patchReadiness requires that the machine or every node group that p targets is ready.
func (v *view) patchReadiness(p *cloud.ConfigPatch) readiness {
	r := notReadyIf(p.Deleting() || v.Tenant.Deleting(), "Removing", "config patch is being deleted")
	if p.Spec.TargetMachine != "" {
		targets := cluster.Filter(v.Machines, func(m *cloud.Machine) bool { return cloud.Targets(p, m) })
		message := fmt.Sprintf("spec.targetMachine %q matches none of the tenant's machines", p.Spec.TargetMachine)
		return cmp.Or(r, notReadyIf(len(targets) == 0, "NoMatchingMachine", message), v.machinesReadiness(targets))
	}
	for _, g := range v.Groups {
		if !g.Deleting() && (p.Spec.TargetRole == "" || p.Spec.TargetRole == cloud.GroupRole(g)) {
			r = cmp.Or(r, v.groupReadiness(g))
		}
	}
	return r
}

// notFailing requires that the tenant's condition of the given type is at most a warning.
func (v *view) notFailing(kind string) readiness {
	c := v.tenantCondition(kind)
	return notReadyIf(c.Reason == cloudv1.ReasonFailing, c.Type, c.Message)
}

func (v *view) addonReadiness() readiness {
	reason, message := addons.Problem(v.Snapshot, v.builtinAddons)
	return readiness{reason, message}
}

func (v *view) restoreReadiness() readiness {
	if v.Restore == nil {
		return readiness{}
	}
	progress := cluster.Condition(v.Restore.Status.Conditions, meta.ConditionReady).Message
	return readiness{"Restoring", fmt.Sprintf("restoring etcd snapshot %s: %s", v.Restore.Spec.Snapshot, progress)}
}

// tenantReadiness returns the first reason why the tenant is not ready, given its newly derived
// status s.
func (v *view) tenantReadiness(s cloudv1.TenantStatus) readiness {
	missing := v.tenantCondition(cloudv1.ConditionMachinesMissing)
	etcd := cluster.Condition(s.Conditions, cloudv1.ConditionEtcdUnhealthy)
	work := cmp.Or(v.applied(), v.machinesReadiness(v.Machines))
	if work.reason != "" && cluster.Condition(s.Conditions, cloudv1.ConditionHalted).Status == meta.ConditionTrue {
		work.reason = cloudv1.ConditionHalted
	}
	return cmp.Or(
		notReadyIf(v.Tenant.Deleting(), "Removing", "tenant is being deleted"),
		v.restoreReadiness(),
		notReadyIf(v.Desired(cloudv1.RoleControlPlane) == 0, "NoControlPlane", "no node group specifies a control-plane machine"),
		notReadyIf(missing.Status == meta.ConditionTrue, missing.Type, missing.Message),
		work,
		notReadyIf(s.Phase != cloudv1.PhaseActive, "Scaling", "tenant is "+string(s.Phase)),
		notReadyIf(!s.ControlPlaneReady, cloudv1.ConditionEtcdUnhealthy, cmp.Or(etcd.Message, "etcd has no quorum")),
		notReadyIf(!s.Ready, cloudv1.ConditionAPINotReady, cmp.Or(v.probe.api.Message, "the Kubernetes API is not ready")),
		v.notFailing(cloudv1.ConditionVolumesDegraded),
		v.notFailing(cloudv1.ConditionLoadBalancersDegraded),
		v.addonReadiness(),
		v.notFailing(cloudv1.ConditionTopologyDegraded),
	)
}
