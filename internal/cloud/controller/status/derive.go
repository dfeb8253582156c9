package status

import (
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/util/version"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/addons"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/reconcile"
)

// view holds everything that statuses are derived from. Its methods are pure.
type view struct {
	settings map[string]cloud.Resolution // by machine name; computed on first use
	*cluster.Snapshot
	modules          *provider.Registry
	builtinAddons    addons.Builtin
	probe            probeResult
	desired          map[string]access.Desired // by node group; nil if unavailable
	now              time.Time
	unreachableAfter time.Duration
}

// active reports whether m is not being removed.
func active(m *cloud.Machine) bool { return !m.Deleting() && m.Status.Stage != cloudv1.StageRemoving }

// unreachable reports whether m has been disconnected for longer than the grace period.
func (v *view) unreachable(m *cloud.Machine) bool {
	return cluster.Disconnected(m) && !cluster.Installing(m) && v.now.Sub(*m.Status.DisconnectedAt) >= v.unreachableAfter
}

// nextDeadline returns the time until the next machine becomes unreachable, or zero.
func (v *view) nextDeadline() (next time.Duration) {
	for _, m := range v.Machines {
		if cluster.Disconnected(m) && !cluster.Installing(m) && !v.unreachable(m) {
			next = reconcile.Sooner(next, v.unreachableAfter-v.now.Sub(*m.Status.DisconnectedAt))
		}
	}
	return next
}

func (v *view) healthy(m *cloud.Machine) bool {
	return m.Status.Ready && m.Status.Stage == cloudv1.StageReady && active(m) && !v.unreachable(m)
}

func (v *view) countHealthy(machines []*cloud.Machine) int {
	return len(cluster.Filter(machines, v.healthy))
}

// serving reports whether m is healthy, and its API server too if it has one.
func (v *view) serving(m *cloud.Machine) bool { return v.healthy(m) && v.apiServerError(m) == "" }

func (v *view) activeControlPlane() []*cloud.Machine { return cluster.Filter(v.ControlPlane(), active) }

// counts returns the figures that clients see, in which only a serving machine is healthy.
func (v *view) counts(machines []*cloud.Machine) cloudv1.MachineCounts {
	return cloudv1.MachineCounts{
		Total:     len(machines),
		Healthy:   len(cluster.Filter(machines, v.serving)),
		Connected: len(cluster.Filter(machines, func(m *cloud.Machine) bool { return m.Status.Connected })),
	}
}

func (v *view) machineStatus(m *cloud.Machine) cloudv1.MachineStatus {
	s := m.Status
	s.ObservedGeneration = m.Generation
	// RequestedTalos keeps its value until a downgrade, or any change in progress, has finished.
	desired, known := v.desired[cluster.GroupOf(m)]
	if known && s.ConfigDigest != "" && v.Rollout.StepOf(m.Name) == nil {
		downgrading := talos.Older(desired.For(m, s.TalosVersion).TalosVersion, s.TalosVersion)
		if !downgrading {
			s.RequestedTalos = desired.TalosVersion
		}
	}
	s.APIServerError = v.apiServerError(m)
	if unreachable, seen := v.probe.unreachableNodes[bootOf(m)]; seen {
		s.NodeRegistered = true
		s.NodeUnreachable = unreachable
	}
	if runsControlPlane(m) {
		s.EtcdMemberID = v.probe.etcd.MemberID(m)
	}
	s.Conditions = cluster.WithConditions(s.Conditions, v.now, v.machineReadiness(m).condition())
	return s
}

func (v *view) patchStatus(p *cloud.ConfigPatch) cloudv1.ConfigPatchStatus {
	s := p.Status
	s.ObservedGeneration = p.Generation
	s.Conditions = cluster.WithConditions(s.Conditions, v.now, v.patchReadiness(p).condition())
	return s
}

func (v *view) groupStatus(g *cloud.NodeGroup) cloudv1.NodeGroupStatus {
	s := g.Status
	machines := v.Members(cluster.GroupName(g))
	s.ObservedGeneration = g.Generation
	s.Machines = v.counts(machines)
	s.Phase = v.groupPhase(g)
	s.Ready = !g.Deleting() && !v.degraded(g)
	s.Conditions = cluster.WithConditions(s.Conditions, v.now, v.unreachableCondition(machines), v.groupReadiness(g).condition())
	return s
}

func (v *view) groupPhase(g *cloud.NodeGroup) cloudv1.Phase {
	machines := v.Members(cluster.GroupName(g))
	switch {
	case g.Deleting() || v.Tenant.Deleting():
		return cloudv1.PhaseRemoving
	case len(cluster.Filter(machines, active)) < g.Spec.Count:
		return cloudv1.PhaseForming
	case len(machines) > g.Spec.Count:
		return cloudv1.PhaseShrinking
	case v.countHealthy(machines) < g.Spec.Count:
		return cloudv1.PhaseForming
	}
	return cloudv1.PhaseActive
}

// degraded reports whether g has fewer serving machines than it should.
func (v *view) degraded(g *cloud.NodeGroup) bool {
	return !g.Deleting() && len(cluster.Filter(v.Members(cluster.GroupName(g)), v.serving)) < g.Spec.Count
}

// tenantStatus preserves the fields and conditions that the tenant controller owns.
func (v *view) tenantStatus() cloudv1.TenantStatus {
	s := v.Tenant.Status
	s.ObservedGeneration = v.Tenant.Generation
	s.Machines = v.counts(v.Machines)
	s.Phase = v.tenantPhase()
	s.Halts = v.Halts()
	s.Conditions = cluster.WithConditions(s.Conditions, v.now, v.haltedCondition(s.Halts))
	if !v.probe.unknown {
		s.Available, s.APIReady = v.probe.api.Available, v.probe.api.Ready
		s.Conditions = cluster.WithConditions(s.Conditions, v.now, v.apiCondition(), v.etcdCondition(), v.caCondition(), v.cniCondition())
	}
	if v.desired != nil || len(v.Machines) == 0 {
		s.Conditions = cluster.WithConditions(s.Conditions, v.now, v.versionCondition())
	}
	s.ControlPlaneReady = v.controlPlaneReady()
	s.Ready = v.clusterHealthy(s)
	s.TalosVersion = v.lowestVersion(func(m *cloud.Machine) string { return m.Status.TalosVersion })
	s.KubernetesVersion = v.lowestVersion(func(m *cloud.Machine) string { return m.Status.KubernetesVersion })
	s.Conditions = cluster.WithConditions(s.Conditions, v.now, v.unreachableCondition(v.Machines), v.tenantReadiness(s).condition())
	return s
}

// clusterHealthy reports whether the API and the machines of a tenant with status s are healthy.
func (v *view) clusterHealthy(s cloudv1.TenantStatus) bool {
	serving := s.Available && s.APIReady && s.ControlPlaneReady
	groupsHealthy := v.wantsMachines() && !slices.ContainsFunc(v.Groups, v.degraded)
	return !v.Tenant.Deleting() && serving && groupsHealthy
}

func (v *view) wantsMachines() bool {
	return v.Desired(cloudv1.RoleControlPlane)+v.Desired(cloudv1.RoleWorker) > 0
}

func (v *view) tenantPhase() cloudv1.Phase {
	phases := map[cloudv1.Phase]bool{}
	for _, g := range v.Groups {
		phases[v.groupPhase(g)] = true
	}
	orphans := slices.ContainsFunc(v.Machines, func(m *cloud.Machine) bool { return v.Group(cluster.GroupOf(m)) == nil })
	switch {
	case v.Tenant.Deleting():
		return cloudv1.PhaseRemoving
	case phases[cloudv1.PhaseForming]:
		return cloudv1.PhaseForming
	case phases[cloudv1.PhaseShrinking], phases[cloudv1.PhaseRemoving], orphans:
		return cloudv1.PhaseShrinking
	case !v.wantsMachines():
		return cloudv1.PhaseForming
	}
	return cloudv1.PhaseActive
}

// controlPlaneReady reports whether the control plane is complete and healthy, and etcd has quorum.
func (v *view) controlPlaneReady() bool {
	machines := v.activeControlPlane()
	if v.countHealthy(machines) < max(1, len(machines), v.Desired(cloudv1.RoleControlPlane)) {
		return false
	}
	if v.probe.unknown {
		return v.Tenant.Status.ControlPlaneReady
	}
	voters, healthy := v.probe.etcd.Voters()
	return healthy > voters/2
}

// lowestVersion returns the version that all active machines have reached.
func (v *view) lowestVersion(of func(*cloud.Machine) string) (text string) {
	var lowest *version.Version
	for _, m := range cluster.Filter(v.Machines, active) {
		if parsed, err := version.ParseSemantic(of(m)); err == nil && (lowest == nil || parsed.LessThan(lowest)) {
			text, lowest = of(m), parsed
		}
	}
	return text
}
