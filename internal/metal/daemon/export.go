package daemon

import (
	"context"
	"fmt"
	"path/filepath"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/export"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

func (d *daemon) newExports(ctx context.Context) (*export.Manager, error) {
	return export.New(ctx, export.Config{
		Hypervisor: views{d.hypervisor, d}, Load: d.disks.Load, Files: d.disks.Files, DeviceState: d.disks.DeviceState, ReadFile: qcow2.Extents, Image: d.images.Ensure,
		Exclusive: d.controller.Exclusive, WhileFrozen: d.controller.WhileFrozen, FreeBytes: d.freeBytes, Logger: d.logger,
	})
}

// views implements export.Hypervisor. It refuses to change a process whose shared disks do not respond, because QEMU
// would stop serving the guest until they do.
type views struct {
	*qemu.Hypervisor
	daemon *daemon
}

func (v views) OpenView(ctx, lifetime context.Context, id string, o vm.ViewOptions) (map[int]vm.DiskView, error) {
	if err := v.daemon.shared.CheckDrain(ctx, id); err != nil {
		return nil, err
	}
	r, err := vm.Load(ctx, v.daemon.store, id)
	if err != nil {
		return nil, err
	}
	// A full pool does not hold up an idle guest, but freezing its file systems makes it write.
	if err := v.daemon.shared.Check(ctx, vm.SharedDisks(r)); err != nil {
		return nil, err
	}
	return v.Hypervisor.OpenView(ctx, lifetime, id, o)
}

func (v views) CloseView(ctx context.Context, id string) error {
	if err := v.daemon.shared.CheckDrain(ctx, id); err != nil {
		return err
	}
	return v.Hypervisor.CloseView(ctx, id)
}

// freeBytes returns how much guests can still write.
func (d *daemon) freeBytes() (int64, error) {
	var fs unix.Statfs_t
	err := unix.Statfs(filepath.Join(d.cfg.BaseDir, "vms"), &fs)
	return int64(fs.Bavail) * fs.Bsize, err
}

// lockForMerge is like unlessMigrating, and also returns vm.ErrConflict while an export reads the VM's layers.
func (d *daemon) lockForMerge(ctx context.Context, id string, f func(context.Context) error) error {
	return d.unlessMigrating(ctx, id, func(ctx context.Context) error {
		if d.exports.Active(id) {
			return fmt.Errorf("%w: the disks are being exported", vm.ErrConflict)
		}
		return f(ctx)
	})
}

// lockForSnapshot is like unlessMigrating, and ends the export that depends on the VM's top layers.
func (d *daemon) lockForSnapshot(ctx context.Context, id string, f func(context.Context) error) error {
	return d.unlessMigrating(ctx, id, func(ctx context.Context) error {
		if err := d.exports.EndPresent(ctx, id, "a snapshot is being taken"); err != nil {
			return err
		}
		return f(ctx)
	})
}
