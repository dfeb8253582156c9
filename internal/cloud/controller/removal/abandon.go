package removal

import (
	"context"
	"fmt"
	"slices"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

// AbandonVMs lets forced removals and the deletion of the tenant finish while the hosts of their VMs are
// unreachable, and frees the slots of the abandoned VMs that are gone. It reports whether it changed anything.
func (r *Remover) AbandonVMs(ctx context.Context, s *cluster.Snapshot) (changed bool, err error) {
	mayHaveWork := s.Tenant.Deleting() || len(s.Removals.Abandoned) > 0 || slices.ContainsFunc(s.Machines, cluster.Forced)
	if r.Region == nil || !mayHaveWork {
		return false, nil
	}
	var stranded, gone []cluster.AbandonedVM
	err = r.Store.View(ctx, func(reader store.Reader) (err error) {
		stranded, gone, err = r.findAbandoned(reader, s)
		return err
	})
	if err != nil || len(stranded)+len(gone) == 0 {
		return false, err
	}
	err = cluster.Update(ctx, r.Store, s.Tenant, r.abandon)
	return err == nil, err
}

func (r *Remover) abandon(tx store.Tx, s *cluster.Snapshot) error {
	stranded, gone, err := r.findAbandoned(tx, s)
	if err != nil {
		return err
	}
	for _, a := range stranded {
		if err := r.Region.Abandon(tx, s.Tenant, a.VM); err != nil {
			return fmt.Errorf("abandon VM %s: %w", a.VM, err)
		}
	}
	for _, a := range gone {
		if a.Node != "" {
			// The guest may have registered its Node again before its host stopped it.
			s.Removals.StaleNodes = append(s.Removals.StaleNodes, a.Node)
		}
	}
	remaining := cluster.Filter(s.Removals.Abandoned, func(a cluster.AbandonedVM) bool { return !slices.Contains(gone, a) })
	s.Removals.Abandoned = slices.Concat(remaining, stranded)
	return save(tx, s)
}

// findAbandoned returns the VMs to abandon, and the abandoned ones that no longer exist.
func (r *Remover) findAbandoned(reader store.Reader, s *cluster.Snapshot) (stranded, gone []cluster.AbandonedVM, err error) {
	vms, err := r.Region.VMs(reader, s.Tenant)
	if err != nil {
		return nil, nil, fmt.Errorf("find the VMs on unreachable hosts: %w", err)
	}
	// A protected VM is left to the apply, which reports the refusal.
	stranded = cluster.Filter(strandedVMs(s, vms), func(a cluster.AbandonedVM) bool {
		return r.CheckProtection(reader, meta.Consequence{Effect: meta.EffectDeleteDisk, Kind: "VirtualMachine", Name: a.VM}) == nil
	})
	gone = cluster.Filter(s.Removals.Abandoned, func(a cluster.AbandonedVM) bool {
		return !slices.ContainsFunc(vms, func(vm *cluster.VM) bool { return vm.Name == a.VM })
	})
	return stranded, gone, nil
}

// strandedVMs returns the VMs whose deletion would wait only for their hosts.
func strandedVMs(s *cluster.Snapshot, vms cluster.VMs) (stranded []cluster.AbandonedVM) {
	vms = cluster.Filter(vms, func(vm *cluster.VM) bool { return vm.Unobserved && !vm.Abandoned })
	if s.Tenant.Deleting() && !cloud.KeepsCluster(s.Tenant) {
		// Their machines may have been released already, and slots and Nodes no longer matter.
		for _, vm := range vms {
			stranded = append(stranded, cluster.AbandonedVM{VM: vm.Name})
		}
		return stranded
	}
	for _, m := range cluster.Filter(s.Machines, cluster.Forced) {
		vm, slot := vms.Of(m), cluster.Slot(m)
		if vm != nil && s.Removals.Destroyable(slot) {
			stranded = append(stranded, cluster.AbandonedVM{Slot: slot, VM: vm.Name, Node: cluster.NodeName(m)})
		}
	}
	return stranded
}
