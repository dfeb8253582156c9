package qemu

import (
	"context"

	metalv1 "freehold.dev/freehold/api/metal"
)

// LimitDisk replaces the disk limits of a running VM.
func (h *Hypervisor) LimitDisk(ctx context.Context, id string, limits metalv1.DiskLimits) error {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return err
	}
	return m.limitDisk(ctx, limits)
}

// limitDisk throttles the device rather than a block node, so the limits survive changes to the
// backing chain and do not apply to block jobs.
func (m *machine) limitDisk(ctx context.Context, limits metalv1.DiskLimits) error {
	m.disks.Lock()
	defer m.disks.Unlock()
	m.top = "" // make the next probe query the limits again
	d, err := m.disk(ctx)
	if err != nil || d.Limits == limits {
		return err
	}
	return m.executeAll(ctx, throttle(d.Device, "disk", limits))
}

// throttle returns the command that limits a device. The devices of a group share one budget.
func throttle(device, group string, limits metalv1.DiskLimits) command {
	return command{"block_set_io_throttle", object{
		"id": device, "group": group, "bps": limits.ThroughputMiBps << 20, "iops": limits.IOPS,
		"bps_rd": 0, "bps_wr": 0, "iops_rd": 0, "iops_wr": 0,
	}}
}
