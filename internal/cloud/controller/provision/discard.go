package provision

import (
	"slices"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
)

// Discarded returns, sorted, the slots whose instances the next applies destroy without removing a
// machine: those whose creation failed, and those that have no machine and that no node group wants.
func Discarded(s *cluster.Snapshot, modules *provider.Registry) (slots []string) {
	wanted := func(slot string) bool {
		g := s.Group(cluster.SlotGroup(slot))
		return g != nil && !s.Tenant.Deleting() && slices.Contains(s.FreeSlots(g), slot)
	}
	for _, instance := range s.Apply.Provisioned {
		if instance.Tainted || (s.At(instance.Slot) == nil && !wanted(instance.Slot)) {
			slots = append(slots, instance.Slot)
		}
	}
	for group := range s.Provisioners(modules) {
		slots = append(slots, slices.DeleteFunc(s.UntrackedSlots(group), wanted)...)
	}
	slices.Sort(slots)
	return slots
}

// DiscardConsequence describes the loss of the instance in a slot that [Discarded] returned.
func DiscardConsequence(t *cloud.Tenant, slot string) meta.Consequence {
	return cluster.InstanceConsequence(t, slot, meta.EffectDeleteDisk,
		"the database has it as left over from an unfinished apply, so it is destroyed if it exists")
}
