package rollout

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/snapshots"
)

// decide returns the next decision of r. It holds back upgrades until there is an etcd snapshot, and
// requests that snapshot when the first upgrade is about to start.
func (u *Updater) decide(ctx context.Context, s *cluster.Snapshot, r *state) (decision, error) {
	d := r.decide()
	if !slices.ContainsFunc(d.start, (*node).needsSnapshot) {
		return d, nil
	}
	blocker, err := snapshots.BeforeUpgrade(ctx, u.Store, s, describeUpgrade(s, r))
	if err != nil || blocker == "" {
		return d, err
	}
	return decision{start: slices.DeleteFunc(d.start, (*node).needsSnapshot), blocker: blocker}, nil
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
