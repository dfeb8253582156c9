package allocate

import (
	"cmp"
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
	removalAddress   = "address-changed"
	removalConfig    = "config-changed"
)

// nextRemovals returns the machines to add to the removal list: all surplus workers, but only one
// control-plane machine at a time.
func nextRemovals(s *cluster.Snapshot, claims map[string]provider.Claim, now time.Time) (out []apply.Removal) {
	controlPlaneBusy := slices.ContainsFunc(s.Record.Removing, func(r apply.Removal) bool {
		m := s.Machine(r.Machine)
		return m != nil && cluster.IsControlPlane(m)
	})
	seen := map[string]bool{} // A machine can outlive its group, so s.Groups is not enough.
	for _, m := range s.Machines {
		group := cluster.GroupOf(m)
		if seen[group] {
			continue
		}
		seen[group] = true
		for _, c := range surplus(s, group, claims[group]) {
			if cluster.IsControlPlane(c.machine) {
				if controlPlaneBusy {
					continue
				}
				controlPlaneBusy = true
			}
			out = append(out, apply.Removal{Slot: cluster.Slot(c.machine), Machine: c.machine.Name, Reason: c.reason, Since: now})
		}
	}
	return out
}

type candidate struct {
	machine *cloud.Machine
	reason  string
}

// surplus returns, in removal order, the unwanted machines of a group that are not yet scheduled.
func surplus(s *cluster.Snapshot, group string, claim provider.Claim) (out []candidate) {
	g, members := s.Group(group), s.Members(group)
	var keep []*cloud.Machine
	for _, m := range members {
		switch {
		case s.Record.IsRemoving(cluster.Slot(m)):
		case m.Deleting():
			out = append(out, candidate{m, removalDeleted})
		case g == nil || g.Deleting():
			out = append(out, candidate{m, removalGroup})
		case len(claim.Addresses) > 0 && !slices.ContainsFunc(claim.Addresses, func(a string) bool { return hasAddress(m, a) }):
			out = append(out, candidate{m, removalAddress})
		default:
			keep = append(keep, m)
		}
	}
	unhealthy := func(m *cloud.Machine) bool { return !m.Status.Ready || !m.Status.Connected }
	switch {
	case len(keep) == 0:
	case len(keep) > g.Spec.Count:
		slices.SortStableFunc(keep, func(a, b *cloud.Machine) int {
			return cmp.Or(cmp.Compare(deletePriority(b), deletePriority(a)), cluster.CompareSlots(b, a))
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
