package atlas

import (
	"encoding/json"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// Reserved returns what vm holds on host, and whether it holds anything.
func Reserved(vm *VM, host string) (atlasv1.Resources, bool) {
	for _, r := range vm.Status.Reservations {
		if r.Host == host {
			return r.Resources, true
		}
	}
	return atlasv1.Resources{}, false
}

// OnHost returns the part of a VM's size that counts against the capacity of its host.
func OnHost(size atlasv1.Resources, sharedDisk bool) atlasv1.Resources {
	if sharedDisk {
		size.DiskMiB = 0
	}
	return size
}

// FreeDiskMiB returns the unreserved space of h.
func FreeDiskMiB(h *Host) int64 {
	return max(0, h.Status.Capacity.DiskMiB-h.Status.Allocated.DiskMiB)
}

// Reserve sets what vm holds on host. It does not check that the host has room.
func Reserve(vm *VM, host string, size atlasv1.Resources) {
	Release(vm, host)
	vm.Status.Reservations = append(vm.Status.Reservations, atlasv1.Reservation{Host: host, Resources: size})
}

// Release removes what vm holds on host.
func Release(vm *VM, host string) {
	vm.Status.Reservations = slices.DeleteFunc(vm.Status.Reservations, func(r atlasv1.Reservation) bool { return r.Host == host })
}

// SaveVM updates vm and the allocations of the hosts on which its reservations have changed. That
// includes all of its hosts if the update removes the VM.
func SaveVM(tx store.Tx, vm *VM) error {
	old, err := VMs.Get(tx, vm.Name)
	if err != nil {
		return err
	}
	if err := VMs.Update(tx, vm); err != nil {
		return err
	}
	removed := vm.Deleting() && len(vm.Finalizers) == 0
	sameDisks := slices.Equal(old.Status.Volumes, vm.Status.Volumes) && old.Status.SharedDisk == vm.Status.SharedDisk
	for _, r := range slices.Concat(old.Status.Reservations, vm.Status.Reservations) {
		if !removed && sameDisks && slices.Contains(old.Status.Reservations, r) && slices.Contains(vm.Status.Reservations, r) {
			continue
		}
		if err := RefreshHost(tx, r.Host); err != nil {
			return err
		}
	}
	return nil
}

// RefreshHost recomputes the allocation of the named host, if it exists.
func RefreshHost(tx store.Tx, name string) error {
	host, err := Lookup(tx, Hosts, name)
	if host == nil {
		return err
	}
	return SaveHost(tx, host)
}

// SaveHost updates host, after recomputing its allocation from its reservations, volumes and unknown VMs.
// If the host has any, it also removes a Drained condition that is True.
func SaveHost(tx store.Tx, host *Host) error {
	vms, err := tx.List(store.Query{Kind: VMs.Kind.Name, Index: ByHost, Value: host.Name})
	if err != nil {
		return err
	}
	var sum atlasv1.Resources
	var attached []string
	for _, vm := range vms.Objects {
		// Decoding whole VMs would be most of the cost of a placement.
		var status struct {
			Reservations []atlasv1.Reservation
			Volumes      []string
			SharedDisk   bool
		}
		if err := json.Unmarshal(vm.Status, &status); err != nil {
			return fmt.Errorf("decode the reservations of VM %s: %w", vm.Name, store.DecodeError(err))
		}
		attached = append(attached, status.Volumes...)
		for _, r := range status.Reservations {
			if r.Host == host.Name {
				sum = sum.Add(OnHost(r.Resources, status.SharedDisk))
			}
		}
	}
	for _, vm := range host.Status.UnknownVMs {
		sum = sum.Add(OnHost(vm.Resources, vm.StoragePool != ""))
	}
	volumesMiB, hasVolumes, err := volumeSpace(tx, host, attached)
	if err != nil {
		return err
	}
	sum.DiskMiB += volumesMiB
	count := int64(vms.Total + len(host.Status.UnknownVMs))
	if count > host.Status.Allocated.VirtualMachines {
		// The time must advance even if the clock has been set back.
		candidates := []time.Time{time.Now().UTC(), host.Status.LastPlacedAt.Add(time.Nanosecond)}
		host.Status.LastPlacedAt = slices.MaxFunc(candidates, time.Time.Compare)
	}
	host.Status.Allocated = atlasv1.Allocation{Resources: sum, VirtualMachines: count}
	if (count > 0 || hasVolumes) && IsTrue(host.Status.Readiness, atlasv1.ConditionDrained) {
		RemoveCondition(&host.Status.Readiness, atlasv1.ConditionDrained) // so that no reader sees a stale True
	}
	return Hosts.Update(tx, host)
}
