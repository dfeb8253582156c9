package allocate

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/store"
)

// plannedRemovals returns the removal list that s should have. Removals that have not begun are
// derived again each time, and so are canceled when they are no longer needed.
func plannedRemovals(s *cluster.Snapshot, claims map[string]provider.Claim, now time.Time) []cluster.Removal {
	base := withoutCancelable(s)
	chosen := cluster.Removals{Entries: nextRemovals(base, claims, now)}
	// Keep the entries that are chosen again, and their order.
	out := cluster.Filter(s.Removals.Entries, func(r cluster.Removal) bool {
		return base.Removals.Has(r.Slot) || chosen.Has(r.Slot)
	})
	out = append(out, cluster.Filter(chosen.Entries, func(r cluster.Removal) bool { return !s.Removals.Has(r.Slot) })...)
	// A machine whose finalizer was removed by hand leaves its slot behind in the state.
	for _, slot := range s.Apply.Slots {
		hasInstance := slices.ContainsFunc(s.Apply.Provisioned, func(m apply.ProvisionedMachine) bool { return m.Slot == slot })
		if !hasInstance && s.At(slot) == nil && !base.Removals.Has(slot) {
			out = append(out, cluster.Removal{Slot: slot, Reason: cluster.RemovalMachineDeleted, Since: now})
		}
	}
	return out
}

// withoutCancelable returns s as if its cancelable removals had never been scheduled.
func withoutCancelable(s *cluster.Snapshot) *cluster.Snapshot {
	base := *s
	base.Removals.Entries = cluster.Filter(s.Removals.Entries, func(r cluster.Removal) bool { return !cancelable(s, r) })
	return &base
}

// cancelable reports whether r may be dropped from the removal list. The removal of an outdated
// machine may not, because its replacement is created as soon as the removal is scheduled.
func cancelable(s *cluster.Snapshot, r cluster.Removal) bool {
	return !r.InProgress() && r.Reason != cluster.RemovalConfigChanged && s.Machine(r.Machine) != nil
}

// nextRemovals returns the machines to add to the removal list: all surplus workers, but only one
// control-plane machine at a time. That is the least healthy one, which etcd can spare best.
func nextRemovals(s *cluster.Snapshot, claims map[string]provider.Claim, now time.Time) (out []cluster.Removal) {
	var controlPlaneBusy, peerWaiting bool
	for _, r := range s.Removals.Entries {
		switch m := s.Machine(r.Machine); {
		case m == nil || !cluster.IsControlPlane(m) || s.Departed(m):
		case r.HoldsLock:
			controlPlaneBusy = true
		default:
			peerWaiting = true
		}
	}
	candidates := allSurplus(s, claims)
	slices.SortStableFunc(candidates, func(a, b candidate) int { return cmp.Compare(unhealthiness(b.machine), unhealthiness(a.machine)) })
	for _, c := range candidates {
		m := c.machine
		if cluster.IsControlPlane(m) {
			// An unhealthy machine does not queue behind a waiting removal, because that machine may
			// be the reason why the removal is waiting.
			queued := peerWaiting && unhealthiness(m) == 0
			if controlPlaneBusy || queued {
				continue
			}
			controlPlaneBusy = true
		}
		out = append(out, cluster.Removal{Slot: cluster.Slot(m), Machine: m.Name, Node: cluster.NodeName(m), Reason: c.reason, Since: now})
	}
	return out
}

// unhealthiness ranks machines from healthy (0) to unreachable.
func unhealthiness(m *cloud.Machine) int {
	switch {
	case cluster.Disconnected(m):
		return 3
	case !m.Status.Ready || !m.Status.Connected:
		return 2
	case m.Status.APIServerError != "":
		return 1
	}
	return 0
}

type candidate struct {
	machine *cloud.Machine
	reason  cluster.RemovalReason
}

// allSurplus returns the unwanted machines of all groups that are not yet scheduled.
func allSurplus(s *cluster.Snapshot, claims map[string]provider.Claim) (candidates []candidate) {
	seen := map[string]bool{} // A machine can outlive its group, so s.Groups is not enough.
	for _, m := range s.Machines {
		if group := cluster.GroupOf(m); !seen[group] {
			seen[group] = true
			candidates = append(candidates, surplus(s, group, claims[group])...)
		}
	}
	return candidates
}

// surplus returns, in removal order, the unwanted machines of a group that are not yet scheduled.
func surplus(s *cluster.Snapshot, group string, claim provider.Claim) (out []candidate) {
	g := s.Group(group)
	members := s.Members(group)
	byAddress := cloud.MatchAddresses(cluster.Filter(members, s.Retained), claim.Addresses)
	listed := slices.Collect(maps.Values(byAddress))
	var keep []*cloud.Machine
	for _, m := range members {
		switch {
		case s.Removals.Has(cluster.Slot(m)):
		case m.Deleting():
			out = append(out, candidate{m, cluster.RemovalMachineDeleted})
		case g == nil || g.Deleting():
			out = append(out, candidate{m, cluster.RemovalGroupDeleted})
		case len(claim.Addresses) > 0 && !slices.Contains(listed, m):
			out = append(out, candidate{m, cluster.RemovalAddressChanged})
		default:
			keep = append(keep, m)
		}
	}
	unhealthy := func(m *cloud.Machine) bool { return unhealthiness(m) > 0 }
	switch {
	case len(keep) == 0:
	case len(keep) > g.Spec.Count:
		sortForScaleDown(s, g, keep)
		for _, m := range keep[:len(keep)-g.Spec.Count] {
			out = append(out, candidate{m, cluster.RemovalScaleDown})
		}
	case len(keep) == g.Spec.Count && len(keep) == len(members) && !slices.ContainsFunc(keep, unhealthy):
		// Replace an outdated machine only while the group is complete, healthy and has no other
		// removal.
		if m := firstOutdated(s, g, claim); m != nil {
			out = append(out, candidate{m, cluster.RemovalConfigChanged})
		}
	}
	return out
}

// sortForScaleDown orders the machines of g so that those to remove come first. An earlier choice
// stands, because it is the one that the user was shown, unless the user marks another machine.
func sortForScaleDown(s *cluster.Snapshot, g *cloud.NodeGroup, machines []*cloud.Machine) {
	entries := cloud.EntryStates(g, machines)
	slices.SortStableFunc(machines, func(a, b *cloud.Machine) int {
		return cmp.Or(
			trueFirst(cloud.MarkedForRemoval(a), cloud.MarkedForRemoval(b)),
			trueFirst(slices.Contains(g.Status.Leaving, a.Name), slices.Contains(g.Status.Leaving, b.Name)),
			trueFirst(entries[a.Name] == cloud.LostEntry, entries[b.Name] == cloud.LostEntry),
			cmp.Compare(unhealthiness(b), unhealthiness(a)),
			trueFirst(entries[a.Name] == cloud.NoEntry, entries[b.Name] == cloud.NoEntry),
			compareForRemoval(s, a, b),
		)
	})
}

// changedChoices returns, by group name, each status.leaving that differs from the stored one.
func changedChoices(s *cluster.Snapshot, claims map[string]provider.Claim) map[string][]string {
	base := withoutCancelable(s)
	changed := map[string][]string{}
	for _, g := range s.Groups {
		group := cluster.GroupName(g)
		var leaving []string
		for _, c := range surplus(base, group, claims[group]) {
			if c.reason == cluster.RemovalScaleDown {
				leaving = append(leaving, c.machine.Name)
			}
		}
		// A removal that holds the disruption lock can become cancelable again.
		for _, m := range s.Members(group) {
			if r := base.Removals.Of(cluster.Slot(m)); r != nil && r.Reason == cluster.RemovalScaleDown && !r.Committed {
				leaving = append(leaving, m.Name)
			}
		}
		slices.Sort(leaving)
		if !slices.Equal(leaving, g.Status.Leaving) {
			changed[group] = leaving
		}
	}
	return changed
}

// RecordScaleDowns stores which machines the scale-downs of s remove, so that a later change in their
// health cannot alter the choice. s must have been read in tx, and is updated to match.
func RecordScaleDowns(tx store.Tx, s *cluster.Snapshot, modules *provider.Registry) error {
	return recordChoices(tx, s, claimsOf(s, modules))
}

func recordChoices(tx store.Tx, s *cluster.Snapshot, claims map[string]provider.Claim) error {
	for group, leaving := range changedChoices(s, claims) {
		g := s.Group(group)
		g.Status.Leaving = leaving
		if err := cloud.NodeGroups.Update(tx, g); err != nil {
			return fmt.Errorf("record the machines that leave node group %s: %w", group, err)
		}
	}
	return nil
}

func trueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}

func firstOutdated(s *cluster.Snapshot, g *cloud.NodeGroup, claim provider.Claim) *cloud.Machine {
	return cluster.Find(s.Members(cluster.GroupName(g)), func(m *cloud.Machine) bool { return isOutdated(s, g, claim, m) })
}

// isOutdated reports whether m was created from another provider config than that of its group g,
// provided that g opts in to replacing such machines.
func isOutdated(s *cluster.Snapshot, g *cloud.NodeGroup, claim provider.Claim, m *cloud.Machine) bool {
	if claim.Fingerprint == "" || g.Annotations[cloudv1.AnnotationReplaceMachines] != "true" {
		return false
	}
	return slices.ContainsFunc(s.Apply.Provisioned, func(instance apply.ProvisionedMachine) bool {
		return instance.Slot == cluster.Slot(m) && instance.Fingerprint != "" && instance.Fingerprint != claim.Fingerprint
	})
}

// Surplus returns the machines that the controller will remove if nothing else changes, including
// those that it has yet to schedule because they leave one at a time.
func Surplus(s *cluster.Snapshot, modules *provider.Registry) []*cloud.Machine {
	claims := claimsOf(s, modules)
	base := withoutCancelable(s)
	unwanted := map[string]bool{}
	for _, c := range allSurplus(base, claims) {
		unwanted[c.machine.Name] = true
	}
	return cluster.Filter(s.Machines, func(m *cloud.Machine) bool {
		g := s.Group(cluster.GroupOf(m))
		replaced := g != nil && isOutdated(s, g, claims[cluster.GroupOf(m)], m)
		return unwanted[m.Name] || base.Removals.Has(cluster.Slot(m)) || replaced
	})
}

// Replacing reports whether any outdated machine remains to be replaced.
func Replacing(s *cluster.Snapshot, modules *provider.Registry) bool {
	claims := claimsOf(s, modules)
	return slices.ContainsFunc(s.Groups, func(g *cloud.NodeGroup) bool {
		return firstOutdated(s, g, claims[cluster.GroupName(g)]) != nil
	})
}
