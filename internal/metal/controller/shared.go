package controller

import (
	"context"
	"errors"
	"fmt"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// lookupDisk is like [vm.Storage.Lookup], but also describes a shared boot disk. It does so without asking the
// pool, so that an outage does not keep the VM from being observed.
func (c *Controller) lookupDisk(ctx context.Context, r *vm.Record, process vm.Instance, cached *cache) (vm.Disk, error) {
	disk, shared := vm.SharedBootDisk(r)
	switch {
	case !shared:
		return c.cfg.Storage.Lookup(ctx, r.Name)
	case !r.Status.Checkpoint.HasDisk && !cached.sharedDiskCreated:
		return vm.Disk{}, vm.ErrNotFound
	case process.DiskBytes > 0:
		return vm.Disk{Shared: true, Bytes: process.DiskBytes}, nil
	}
	return vm.Disk{Shared: true, Bytes: disk.Bytes}, nil // it grows at the next launch
}

func (c *Controller) createDisk(ctx context.Context, r *vm.Record, base image.Files, cached *cache) error {
	if r.Spec.StoragePool == "" {
		_, err := c.ensureDisk(ctx, r, base, r.Spec.DiskMiB<<20)
		return err
	}
	if err := c.cfg.Storage.Prepare(r); err != nil {
		return err
	}
	if err := c.cfg.Shared.CreateBootDisk(ctx, r, base); err != nil {
		return err
	}
	cached.sharedDiskCreated = true
	return nil
}

// ensureDisk is like [vm.Storage.Ensure], but opens a shared boot disk instead.
func (c *Controller) ensureDisk(ctx context.Context, r *vm.Record, base image.Files, bytes int64) (vm.Disk, error) {
	disk, shared := vm.SharedBootDisk(r)
	if !shared {
		return c.cfg.Storage.Ensure(ctx, r.Name, r.Spec.UID(c.cfg.UIDBase), base, bytes)
	}
	if err := c.cfg.Storage.Prepare(r); err != nil {
		return vm.Disk{}, err
	}
	if r.Spec.Hold() != vm.HoldNone {
		disk.Bytes = 0 // the source of the migration still uses the disk, or may take it back
	}
	socket, err := c.cfg.Shared.Open(ctx, r, disk)
	return vm.Disk{Shared: true, Path: socket, Format: image.Raw, Bytes: bytes}, err
}

func (c *Controller) saveForFailover(ctx context.Context, r *vm.Record) error {
	if r.Spec.StoragePool == "" {
		return nil
	}
	return c.cfg.Failover.Save(ctx, r.Name)
}

// updatePermit grants or revokes the permit to save the UEFI variables without metald. It must precede each step, so that
// the permit exists before the guest runs, and is gone before a hold that hands the guest over counts as applied.
func (c *Controller) updatePermit(ctx context.Context, r *vm.Record) error {
	if r.Spec.StoragePool == "" {
		return nil
	}
	return c.cfg.Failover.UpdatePermit(ctx, r)
}

// closeSharedDisks closes the shared disks of a VM without a process, continuing past individual failures.
func (c *Controller) closeSharedDisks(ctx context.Context, r *vm.Record) error {
	slot := r.Spec.Slot
	luns, err := c.cfg.Shared.Opened(slot)
	if err != nil || len(luns) == 0 {
		return err
	}
	// An interrupted launch must not start later without these disks.
	if err := c.cfg.Hypervisor.Kill(ctx, r.Name); err != nil {
		return fmt.Errorf("cancel a pending launch: %w", err)
	}
	var errs []error
	for _, lun := range luns {
		closeDisk := c.cfg.Shared.Close
		willBeErased := lun == 0 && r.Deleting() && r.Spec.Lock == nil // deleting a VM is a remedy for a full pool
		mayWriteLate := willBeErased || r.Spec.Discarded
		if mayWriteLate && !r.Spec.Released {
			closeDisk = c.cfg.Shared.Discard
		}
		errs = append(errs, closeDisk(ctx, slot, lun))
	}
	return errors.Join(errs...)
}

// tearDownSharedDisks closes the shared disks of a deleted VM, and releases those that pass to another host.
func (c *Controller) tearDownSharedDisks(ctx context.Context, r *vm.Record) error {
	if err := c.closeSharedDisks(ctx, r); err != nil {
		return err
	}
	migrated := r.Spec.Lock != nil && r.Spec.Lock.Role == metalv1.RoleSource && !r.Spec.Discarded
	released := r.Spec.Released && !r.Spec.Recovering // during a recovery, nothing has used the disks
	if !migrated && !released {
		return nil
	}
	for _, disk := range vm.SharedDisks(r) {
		if err := c.cfg.Shared.Release(ctx, disk); err != nil {
			return err
		}
	}
	return nil
}

// drainsDisks reports whether QEMU stops serving its guest during a until all pending disk requests have completed.
func drainsDisks(a vm.Action) bool {
	return slices.Contains([]vm.Action{vm.DoPause, vm.DoLimitDisk, vm.DoGrowLiveDisk, vm.DoAttachVolumes, vm.DoDetachVolumes}, a)
}

// resume runs a paused guest. A connection to a pool that has failed a request may fail all further ones, so it
// is replaced first.
func (c *Controller) resume(ctx context.Context, r *vm.Record, obs vm.Observation) error {
	if obs.Instance.State == vm.Stuck && obs.SharedDisksOpen {
		if err := c.cfg.Shared.Reopen(ctx, r); err != nil {
			return err
		}
	}
	return c.cfg.Hypervisor.Resume(ctx, r.Name)
}
