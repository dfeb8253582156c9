package rollout

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/snapshots"
)

// awaitSnapshot removes from d the upgrades that must wait for an etcd snapshot. An unhealthy
// machine, or one whose change has begun, does not wait: the upgrade may be what repairs etcd.
func (u *Updater) awaitSnapshot(ctx context.Context, s *cluster.Snapshot, r *state, d *decision) error {
	waits := func(n *node) bool { return n.needs.isUpgrade() && n.healthy && n.step == nil }
	if !slices.ContainsFunc(d.start, waits) {
		return nil
	}
	var versions []string
	for _, n := range r.nodes {
		versions = append(versions, n.desired.TalosVersion)
	}
	slices.Sort(versions)
	target := fmt.Sprintf("Kubernetes %s, Talos %s", s.Tenant.Spec.KubernetesVersion, strings.Join(slices.Compact(versions), " and "))
	if schematic := s.Tenant.Spec.Schematic; schematic != "" {
		target += withSchematic + schematic
	}
	blocker, err := snapshots.BeforeUpgrade(ctx, u.Store, s, target)
	if blocker != "" {
		d.start, d.blocker = slices.DeleteFunc(d.start, waits), blocker
	}
	return err
}
