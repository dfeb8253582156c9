package failover

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

// Outcome is what becomes of a VM when its host is lost.
type Outcome struct {
	VM *atlas.VM
	// Destination is the host that takes the VM over. If it is empty, Obstacle says why the VM stays down.
	Destination, Obstacle string
}

// Plan returns the outcome for each VM that is assigned to host, in the order in which the VMs get capacity. It omits
// VMs that are being deleted, unless they await recovery. It changes nothing.
func Plan(r store.Reader, host string) ([]Outcome, error) {
	region, err := placement.Load(r)
	if err != nil {
		return nil, fmt.Errorf("load the hosts: %w", err)
	}
	return planIn(r, region, host, placement.Avoid{})
}

// planIn is like [Plan], but takes the capacity from region.
func planIn(r store.Reader, region *placement.Region, host string, avoid placement.Avoid) ([]Outcome, error) {
	vms, err := atlas.FindVMs(r, atlas.ByHost, host)
	if err != nil {
		return nil, fmt.Errorf("list the VMs of host %s: %w", host, err)
	}
	vms = slices.DeleteFunc(vms, func(vm *atlas.VM) bool {
		leaving := vm.Deleting() && !atlas.AwaitsRecovery(vm)
		return vm.Status.Host != host || leaving
	})
	slices.SortStableFunc(vms, byPriority)
	outcomes := make([]Outcome, len(vms))
	for i, vm := range vms {
		if outcomes[i], err = planVM(r, region, vm, avoid); err != nil {
			return nil, fmt.Errorf("plan the failover of VM %s: %w", vm.Name, err)
		}
	}
	return outcomes, nil
}

// byPriority orders VMs that should run before stopped ones, and then large before small ones, which packs best.
func byPriority(a, b *atlas.VM) int {
	rank := func(vm *atlas.VM) int {
		if shouldRun(vm) {
			return 0
		}
		return 1
	}
	return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(b.Spec.MemoryMiB, a.Spec.MemoryMiB))
}

func shouldRun(vm *atlas.VM) bool { return vm.Spec.Power != atlasv1.PowerStopped && !vm.Deleting() }

func wantsFailover(vm *atlas.VM) bool { return vm.Spec.Failover || atlas.AwaitsRecovery(vm) }

func planVM(r store.Reader, region *placement.Region, vm *atlas.VM, avoid placement.Avoid) (Outcome, error) {
	outcome := Outcome{VM: vm}
	var err error
	if outcome.Obstacle, err = obstacleOf(r, vm); err != nil || outcome.Obstacle != "" {
		return outcome, err
	}
	for _, held := range vm.Status.Reservations {
		if held.Host != vm.Status.Host { // the destination of its migration
			outcome.Destination = held.Host
			return outcome, nil
		}
	}
	trial := *vm
	trial.Status.Reservations = slices.Clone(vm.Status.Reservations)
	outcome.Destination, err = place(r, region, &trial, avoid)
	if noFit, ok := errors.AsType[*placement.NoFitError](err); ok {
		outcome.Obstacle = noFit.Error()
		return outcome, nil
	}
	return outcome, err
}

// obstacleOf returns why vm cannot fail over even if another host has room, or "".
func obstacleOf(r store.Reader, vm *atlas.VM) (string, error) {
	s := &vm.Status
	switch {
	case !s.SharedDisk && s.TargetStoragePool != "":
		return fmt.Sprintf("its boot disk is local until the host has finished copying it to storage pool %s", s.TargetStoragePool), nil
	case !s.SharedDisk:
		return "its boot disk is on the host", nil
	case !wantsFailover(vm):
		return "spec.failover is not set", nil
	case s.ID == "":
		return "it has not been created yet", nil
	case s.Restore != "":
		return fmt.Sprintf("restore %s is in progress", s.Restore), nil
	case s.Content != nil && len(s.Content.Files) == 0:
		return "it boots a kernel that only its host has", nil
	}
	// Such a host may only have the name of the machine that runs the VM, so its return must not lift a fence.
	difference, err := differences.Lookup(r, meta.ObjectReference{Kind: "VirtualMachine", Name: vm.Name})
	if err != nil {
		return "", fmt.Errorf("get the difference of VM %s: %w", vm.Name, err)
	}
	if difference != nil && difference.Status.Type == meta.DifferenceMissing {
		return fmt.Sprintf("host %s did not have the VM when it last responded; delete that host with force to have the VM fail over", s.Host), nil
	}
	// Even a pool that is only full is an obstacle, because it cannot list or break locks.
	bootPool, err := atlas.LookupPool(r, vm.Spec.StoragePool)
	if err != nil || bootPool.Unready != "" {
		return bootPool.Unready, err
	}
	volumes, err := atlas.LookupVolumes(r, atlas.Union(atlas.VolumeNames(&vm.Spec), s.Volumes))
	if err != nil {
		return "", err
	}
	for _, name := range slices.Sorted(maps.Keys(volumes)) {
		pool, err := atlas.LookupPool(r, atlas.DataPool(volumes[name]))
		if err != nil {
			return "", fmt.Errorf("examine volume %s: %w", name, err)
		}
		if !pool.Shared {
			return fmt.Sprintf("volume %s is not in a shared storage pool", name), nil
		}
		if pool.Unready != "" {
			return pool.Unready, nil
		}
	}
	return "", nil
}

// place reserves another host for vm. It returns a [*placement.NoFitError] if there is none.
func place(r store.Reader, region *placement.Region, vm *atlas.VM, avoid placement.Avoid) (string, error) {
	host, err := atlas.Lookup(r, atlas.Hosts, vm.Status.Host)
	if err != nil {
		return "", fmt.Errorf("get host %s: %w", vm.Status.Host, err)
	}
	var architecture string // that of a removed host is not known, but the wrong kind of host refuses the VM
	if host != nil {
		architecture = host.Status.Registration.Architecture
	}
	return region.PlaceAvoiding(vm, architecture, "", avoid)
}
