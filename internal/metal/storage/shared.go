package storage

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// Shared keeps the restore points of shared disks, and restores them. See package shared for the contract.
type Shared interface {
	CheckDrain(ctx context.Context, vmID string) error
	NextSnapshot(ctx context.Context, disk vm.SharedDisk) (int, error)
	Snapshot(ctx context.Context, disk vm.SharedDisk, number int) error
	Extents(ctx context.Context, disk vm.SharedDisk, snapshot int) extent.Seq
	PrepareRollback(ctx context.Context, disk vm.SharedDisk, snapshot int, restoreUID string) error
	PrepareUpload(ctx context.Context, disk vm.SharedDisk, extents extent.Seq, restoreUID string) error
	CheckPrepared(ctx context.Context, disk vm.SharedDisk, restoreUID string) error
	Restore(ctx context.Context, disk vm.SharedDisk, restoreUID string) error
}

// sharedDiskNamed returns the named disk of a VM, and whether it is shared.
func sharedDiskNamed(r *vm.Record, name string) (vm.SharedDisk, bool) {
	for _, disk := range vm.SharedDisks(r) {
		if disk.Name == name {
			return disk, true
		}
	}
	return vm.SharedDisk{}, false
}

// restoredSharedDisks returns the shared disks that the VM's restore replaces.
func restoredSharedDisks(r *vm.Record) (disks []vm.SharedDisk) {
	for _, restored := range r.Spec.Restore.Disks {
		if disk, shared := sharedDiskNamed(r, restored.Name); shared {
			disks = append(disks, disk)
		}
	}
	return disks
}

// bootDiskFirst orders the boot disk's name before all others, which are equal.
func bootDiskFirst(a, b string) int {
	switch metalv1.BootDiskName {
	case a:
		return -1
	case b:
		return 1
	}
	return 0
}

// captureShared takes the snapshots of p and seals chains. That is not atomic across disks, so it pauses a guest
// that has several. If metald dies meanwhile, the VM controller resumes the guest.
func (d *Disks) captureShared(ctx context.Context, r *vm.Record, p vm.RestorePoint, chains []chain) (err error) {
	// A pause would last until the guest's pending requests have completed.
	if err := d.Shared.CheckDrain(ctx, r.Name); err != nil {
		return err
	}
	instance, err := d.Hypervisor.Probe(ctx, r.Name)
	if err != nil {
		return fmt.Errorf("probe the process: %w", err)
	}
	if instance.State == vm.Running && len(p.Disks) > 1 {
		defer func() { err = errors.Join(err, d.Hypervisor.Resume(context.WithoutCancel(ctx), r.Name)) }()
		if err := d.Hypervisor.Pause(ctx, r.Name); err != nil {
			return fmt.Errorf("pause the guest: %w", err)
		}
	}
	var group errgroup.Group
	for _, disk := range vm.SharedDisks(r) {
		group.Go(func() error { return d.Shared.Snapshot(ctx, disk, p.Layers[disk.Name]) })
	}
	if err := group.Wait(); err != nil || len(chains) == 0 {
		return err
	}
	return d.extend(ctx, r.Name, chains...)
}

// sharedFiles returns the shared disks of a restore point, or those of the present if restorePoint is empty.
func (d *Disks) sharedFiles(r *vm.Record, restorePoint string) (files []DiskFile) {
	point, isPast := r.Spec.RestorePoint(restorePoint)
	for _, disk := range vm.SharedDisks(r) {
		included := slices.ContainsFunc(point.Disks, func(size metalv1.DiskSize) bool { return size.Name == disk.Name })
		if isPast && !included {
			continue
		}
		read := func(ctx context.Context) extent.Seq { return d.Shared.Extents(ctx, disk, point.Layers[disk.Name]) }
		files = append(files, DiskFile{Name: disk.Name, Bytes: disk.Bytes, LUN: disk.LUN, ReadShared: read})
	}
	return files
}

// BootExtents returns the content of the boot disk of a VM without a process. The caller must hold the VM's lock, and
// prevent merges for as long as it reads.
func (d *Disks) BootExtents(ctx context.Context, r *vm.Record) (extent.Seq, error) {
	if disk, shared := vm.SharedBootDisk(r); shared {
		return d.Shared.Extents(ctx, disk, 0), nil
	}
	c, err := d.readForWriting(ctx, r.Name)
	if err != nil {
		return nil, fmt.Errorf("read the boot disk: %w", err)
	}
	return qcow2.Extents(ctx, d.ownerOf(r), c.topPath(), r.Spec.DiskMiB<<20), nil
}

// RemoveBootLayers deletes the files of a boot disk that has moved to a shared pool, and releases their space. The
// caller must hold the VM's lock.
func (d *Disks) RemoveBootLayers(id string) error {
	if err := errors.Join(removeAll(d.dir(id), "disk.*.qcow2"), fsutil.Sync(d.dir(id))); err != nil {
		return fmt.Errorf("remove the former boot disk: %w", err)
	}
	d.Pool.Release(DiskKey(id))
	d.Pool.Release(d.boot(id).sealedKey)
	return nil
}
