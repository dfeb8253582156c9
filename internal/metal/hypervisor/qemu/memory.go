package qemu

import (
	"context"
	"fmt"
	"strconv"

	"freehold.dev/freehold/internal/metal/vm"
)

// fitMemoryLimit raises the memory limit of a process whose present disks can need
// larger caches than the limit has room for. The caller must hold the VM's lock.
func (h *Hypervisor) fitMemoryLimit(ctx context.Context, m *machine) error {
	disks, err := m.queryDisks(ctx)
	if err != nil {
		return err
	}
	var present vm.Machine
	for device, d := range disks {
		if _, isVolume := volumeLUN(device); isVolume {
			present.Volumes = append(present.Volumes, vm.VolumeDevice{SizeMiB: d.Bytes >> 20})
		}
	}
	present.Disk.Bytes = disks[diskDevice].Bytes
	if layerCachesMiB(present) <= m.cachesMiB.Load() {
		return nil
	}
	// The process does not record its hardware, so allow for the kind that needs the most.
	present.Hardware.Accelerator = vm.TCG
	present.Hardware.Devices.Display = true
	m.mu.Lock()
	present.Compute = m.started.Compute
	m.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, h.CommandTimeout)
	defer cancel()
	if h.Cgroups != nil {
		err = h.Cgroups.Group(strconv.Itoa(m.slot)).Create(limits(present))
	} else {
		err = h.Supervisor.LimitMemory(ctx, m.process.pid, memoryBytes(present))
	}
	if err != nil {
		return fmt.Errorf("raise the memory limit of the process: %w", err)
	}
	m.cachesMiB.Store(layerCachesMiB(present))
	return nil
}

// layerCachesMiB returns the most that QEMU caches for the restore points of all disks.
func layerCachesMiB(m vm.Machine) int64 {
	n := restorePointCacheMiB(m.Disk.Bytes >> 20)
	for _, v := range m.Volumes {
		n += restorePointCacheMiB(v.SizeMiB)
	}
	return n
}
