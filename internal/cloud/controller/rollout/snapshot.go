package rollout

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/snapshots"
)

// snapshotBlocker returns why upgrades must wait for an etcd snapshot, or "".
func (u *Updater) snapshotBlocker(ctx context.Context, s *cluster.Snapshot, r *state) (string, error) {
	if !slices.ContainsFunc(r.nodes, (*node).needsSnapshot) {
		return "", nil
	}
	return snapshots.UpgradeBlocker(ctx, u.Store, s, describeUpgrade(s, r))
}

// needsSnapshot reports whether n's next change must wait for an etcd snapshot. A machine that is
// unhealthy, or whose change has begun, does not wait: the upgrade may be what repairs etcd.
func (n *node) needsSnapshot() bool { return n.needs.isUpgrade() && n.healthy && n.step == nil }

// describeUpgrade names the versions that the tenant is being upgraded to.
func describeUpgrade(s *cluster.Snapshot, r *state) string {
	var versions []string
	for _, n := range r.nodes {
		versions = append(versions, n.desired.TalosVersion)
	}
	slices.Sort(versions)
	target := fmt.Sprintf("Kubernetes %s, Talos %s", s.Tenant.Spec.KubernetesVersion, strings.Join(slices.Compact(versions), " and "))
	if schematic := s.Tenant.Spec.Schematic; schematic != "" {
		target += withSchematic + schematic
	}
	return target
}
