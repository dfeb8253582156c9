package rollout

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/snapshots"
	"freehold.dev/freehold/internal/kernel/store"
)

// trackUpgrade records the tenant's versions and the end of an upgrade, and returns the result.
func (u *Updater) trackUpgrade(ctx context.Context, s *cluster.Snapshot, r *state) (cluster.Upgrade, error) {
	upgrade := s.Rollout.Upgrade
	if versions := describeUpgrade(s, r); versions != upgrade.Versions {
		upgrade.Versions = versions
		upgrade.SnapshotUID = ""
	}
	if upgrade.InProgress && !slices.ContainsFunc(r.nodes, r.unfinished) {
		upgrade.InProgress = false
		upgrade.SnapshotUID = ""
	}
	upgrade.Requested = r.requestedKubernetes(s)
	if upgrade == s.Rollout.Upgrade {
		return upgrade, nil
	}
	return upgrade, u.updateSteps(ctx, s.Tenant, func(steps *stepWriter) { steps.Rollout.Upgrade = upgrade })
}

// unfinished reports whether n needs a change or has yet to complete one. Every kind counts, because
// reverting an API server is an ordinary change of configuration.
func (r *state) unfinished(n *node) bool {
	return n.needs.kind != "" || (n.step != nil && !r.completed(n))
}

// requestSnapshot requests the etcd snapshot for the recorded upgrade, unless it exists.
func (u *Updater) requestSnapshot(ctx context.Context, t *cloud.Tenant) error {
	return cluster.Update(ctx, u.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		upgrade := &current.Rollout.Upgrade
		uid, err := snapshots.RequestForUpgrade(tx, t, *upgrade)
		if err != nil {
			return err
		}
		if uid == upgrade.SnapshotUID {
			return nil
		}
		upgrade.SnapshotUID = uid
		return cluster.RolloutRecord.Write(tx, t.UID, current.Rollout)
	})
}

// snapshotBlocker returns why upgrades must wait for the etcd snapshot with the given UID, or "".
func (u *Updater) snapshotBlocker(ctx context.Context, s *cluster.Snapshot, r *state, uid string) (string, error) {
	if !slices.ContainsFunc(r.nodes, r.needsSnapshot) {
		return "", nil
	}
	return snapshots.UpgradeBlocker(ctx, u.Store, s, uid)
}

// needsSnapshot reports whether n's next change must wait for an etcd snapshot. A change that has
// begun does not wait. Neither does one that may repair an etcd from which no snapshot can be taken.
// A failed query of etcd does not show that: the tenant's status and Talos must agree.
func (r *state) needsSnapshot(n *node) bool {
	anyHealthy := slices.ContainsFunc(r.nodes, func(o *node) bool { return o.controlPlane && o.healthy })
	mayRepairEtcd := n.controlPlane && !anyHealthy && !r.etcdWasReady && len(r.etcd.Healthy()) == 0
	return n.needs.isUpgrade() && n.step == nil && !mayRepairEtcd
}

// describeUpgrade names the versions that the tenant is being upgraded to.
func describeUpgrade(s *cluster.Snapshot, r *state) string {
	var versions []string
	for _, n := range r.nodes {
		versions = append(versions, n.desired.TalosVersion)
	}
	slices.Sort(versions)
	target := fmt.Sprintf("Kubernetes %s, Talos %s", s.Tenant.Spec.KubernetesVersion, strings.Join(slices.Compact(versions), " and "))
	if schematic := cloud.TenantSchematic(s.Tenant); schematic != "" {
		target += withSchematic + schematic
	}
	return target
}
