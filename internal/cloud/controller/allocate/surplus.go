package allocate

import (
	"cmp"
	"maps"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
)

// Reasons for a removal. They are stored in the apply record.
const (
	removalScaleDown = "scale-down"
	removalDeleted   = "machine-deleted"
	removalGroup     = "group-deleted"
	removalAddress   = apply.RemovalAddressChanged
	removalConfig    = "config-changed"
)

// plannedRemovals returns the removal list that s calls for. Removals that have not begun are
// chosen anew, so they are canceled when they are no longer needed, and give way to better choices.
func plannedRemovals(s *cluster.Snapshot, claims map[string]provider.Claim, now time.Time) []apply.Removal {
	fixed, rec := *s, *s.Record
	fixed.Record = &rec
	rec.Removing = cluster.Filter(rec.Removing, func(r apply.Removal) bool { return !cancelable(s, r) })
	next := nextRemovals(&fixed, claims, now)
	// Keep the entries that are chosen again, and their order.
	out := cluster.Filter(s.Record.Removing, func(r apply.Removal) bool {
		return rec.IsRemoving(r.Slot) || slices.ContainsFunc(next, func(n apply.Removal) bool { return n.Slot == r.Slot })
	})
	out = append(out, cluster.Filter(next, func(r apply.Removal) bool { return !s.Record.IsRemoving(r.Slot) })...)
	// A machine whose finalizer was removed by hand leaves its slot behind in the state.
	for _, slot := range rec.Slots {
		instance := slices.ContainsFunc(rec.Provisioned, func(m apply.ProvisionedMachine) bool { return m.Slot == slot })
		if !instance && s.At(slot) == nil && !rec.IsRemoving(slot) {
			out = append(out, apply.Removal{Slot: slot, Reason: removalDeleted, Since: now})
		}
	}
	return out
}

// cancelable excludes replacements, whose new machine is created as soon as they are scheduled.
func cancelable(s *cluster.Snapshot, r apply.Removal) bool {
	return !r.Started && !r.Committed && !r.Ready && r.Reason != removalConfig && s.Machine(r.Machine) != nil
}

// nextRemovals returns the machines to add to the removal list: all surplus workers, but only one
// control-plane machine at a time. That is the least healthy one, which etcd can spare best.
func nextRemovals(s *cluster.Snapshot, claims map[string]provider.Claim, now time.Time) (out []apply.Removal) {
	var controlPlaneBusy, stuck bool
	for _, r := range s.Record.Removing {
		switch m := s.Machine(r.Machine); {
		case m == nil || !cluster.IsControlPlane(m) || s.Departed(m):
		case r.Started:
			controlPlaneBusy = true
		default:
			stuck = true // Removing an unhealthy peer may be what unblocks it.
		}
	}
	var candidates []candidate
	seen := map[string]bool{} // A machine can outlive its group, so s.Groups is not enough.
	for _, m := range s.Machines {
		if group := cluster.GroupOf(m); !seen[group] {
			seen[group] = true
			candidates = append(candidates, surplus(s, group, claims[group])...)
		}
	}
	slices.SortStableFunc(candidates, func(a, b candidate) int { return cmp.Compare(sickness(b.machine), sickness(a.machine)) })
	for _, c := range candidates {
		m := c.machine
		if cluster.IsControlPlane(m) {
			if controlPlaneBusy || stuck && sickness(m) == 0 {
				continue
			}
			controlPlaneBusy = true
		}
		out = append(out, apply.Removal{Slot: cluster.Slot(m), Machine: m.Name, Node: cluster.NodeName(m), Reason: c.reason, Since: now})
	}
	return out
}

// sickness ranks machines from healthy (0) to unreachable.
func sickness(m *cloud.Machine) int {
	switch {
	case cluster.Disconnected(m):
		return 2
	case !m.Status.Ready || !m.Status.Connected:
		return 1
	}
	return 0
}

type candidate struct {
	machine *cloud.Machine
	reason  string
}

// surplus returns, in removal order, the unwanted machines of a group that are not yet scheduled.
func surplus(s *cluster.Snapshot, group string, claim provider.Claim) (out []candidate) {
	g, members := s.Group(group), s.Members(group)
	listed := slices.Collect(maps.Values(matchAddresses(cluster.Filter(members, s.Retained), claim.Addresses)))
	var keep []*cloud.Machine
	for _, m := range members {
		switch {
		case s.Record.IsRemoving(cluster.Slot(m)):
		case m.Deleting():
			out = append(out, candidate{m, removalDeleted})
		case g == nil || g.Deleting():
			out = append(out, candidate{m, removalGroup})
		case len(claim.Addresses) > 0 && !slices.Contains(listed, m):
			out = append(out, candidate{m, removalAddress})
		default:
			keep = append(keep, m)
		}
	}
	unhealthy := func(m *cloud.Machine) bool { return sickness(m) > 0 }
	switch {
	case len(keep) == 0:
	case len(keep) > g.Spec.Count:
		slices.SortStableFunc(keep, func(a, b *cloud.Machine) int {
			return cmp.Or(cmp.Compare(deletePriority(b), deletePriority(a)), cmp.Compare(sickness(b), sickness(a)), cluster.CompareSlots(b, a))
		})
		for _, m := range keep[:len(keep)-g.Spec.Count] {
			out = append(out, candidate{m, removalScaleDown})
		}
	case len(keep) == g.Spec.Count && len(keep) == len(members) && !slices.ContainsFunc(keep, unhealthy):
		if m := firstOutdated(s, g, claim); m != nil {
			out = append(out, candidate{m, removalConfig})
		}
	}
	return out
}

func deletePriority(m *cloud.Machine) int {
	if v, ok := m.Annotations[cloudv1.AnnotationDeleteMachine]; ok && v != "false" {
		return 1
	}
	return 0
}

// firstOutdated returns the first machine of g that was created from a different provider config,
// provided that g opts in to replacing such machines.
func firstOutdated(s *cluster.Snapshot, g *cloud.NodeGroup, claim provider.Claim) *cloud.Machine {
	if claim.Fingerprint == "" || g.Annotations[cloudv1.AnnotationReplaceMachines] != "true" {
		return nil
	}
	return cluster.Find(s.Members(cluster.GroupName(g)), func(m *cloud.Machine) bool {
		return slices.ContainsFunc(s.Record.Provisioned, func(instance apply.ProvisionedMachine) bool {
			return instance.Slot == cluster.Slot(m) && instance.Fingerprint != "" && instance.Fingerprint != claim.Fingerprint
		})
	})
}

// Replacing reports whether any outdated machine remains to be replaced.
func Replacing(s *cluster.Snapshot, modules *provider.Registry) bool {
	claims := claimsOf(s, modules)
	return slices.ContainsFunc(s.Groups, func(g *cloud.NodeGroup) bool {
		return firstOutdated(s, g, claims[cluster.GroupName(g)]) != nil
	})
}
