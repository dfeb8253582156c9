package removal

import (
	"context"
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// AbandonVMs lets forced removals finish while the hosts of their VMs are unreachable, and frees the slots
// of the abandoned VMs that are gone. It reports whether it changed anything.
func (r *Remover) AbandonVMs(ctx context.Context, s *cluster.Snapshot) (changed bool, err error) {
	hasWork := len(s.Removals.Abandoned) > 0 || slices.ContainsFunc(s.Machines, cluster.Forced)
	if r.Region == nil || !hasWork {
		return false, nil
	}
	err = cluster.Update(ctx, r.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		vms, err := r.Region.VMs(tx, current.Tenant)
		if err != nil {
			return err
		}
		stranded := strandedVMs(current, vms)
		for _, a := range stranded {
			if err := r.Region.Abandon(tx, current.Tenant, a.VM); err != nil {
				return fmt.Errorf("abandon VM %s: %w", a.VM, err)
			}
		}
		removals := &current.Removals
		var remaining []cluster.AbandonedVM
		for _, a := range removals.Abandoned {
			if slices.ContainsFunc(vms, func(vm *cluster.VM) bool { return vm.Name == a.VM }) {
				remaining = append(remaining, a)
			} else if a.Node != "" {
				// The guest may have registered its Node again before its host stopped it.
				removals.StaleNodes = append(removals.StaleNodes, a.Node)
			}
		}
		changed = len(stranded) > 0 || len(remaining) < len(removals.Abandoned)
		if !changed {
			return nil
		}
		removals.Abandoned = slices.Concat(remaining, stranded)
		return save(tx, current)
	})
	return changed, err
}

// strandedVMs returns the VMs whose forced removal waits only for their hosts.
func strandedVMs(s *cluster.Snapshot, vms cluster.VMs) (stranded []cluster.AbandonedVM) {
	for _, m := range cluster.Filter(s.Machines, cluster.Forced) {
		vm, slot := vms.Of(m), cluster.Slot(m)
		if vm != nil && vm.Unobserved && !vm.Abandoned && s.Removals.Destroyable(slot) {
			stranded = append(stranded, cluster.AbandonedVM{Slot: slot, VM: vm.Name, Node: cluster.NodeName(m)})
		}
	}
	return stranded
}
