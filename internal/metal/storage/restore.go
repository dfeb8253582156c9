package storage

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// A restore prepares a new top layer for each disk in a directory of its own: an empty overlay on a restore
// point, or an uploaded disk without a backing file. It does not depend on the present layers, which may be
// damaged.

// uploadStep is the amount by which the reservation of an upload grows.
const uploadStep = 16 << 20

func (d *Disks) restoreDir(id string) string { return filepath.Join(d.dir(id), "restore") }

// preparedPath returns the path of a prepared disk.
func (d *Disks) preparedPath(id, name string) string { return filepath.Join(d.restoreDir(id), name) }

// uploadKey returns the [Pool] key of an uploaded disk.
func uploadKey(id, disk string) string { return "upload/" + id + "/" + disk }

// PrepareRestore discards any earlier restore and prepares all of spec but the uploads. r must have the new
// restore. The caller must hold the VM's lock.
func (d *Disks) PrepareRestore(ctx context.Context, r *vm.Record, spec metalv1.RestoreSpec) error {
	id := r.Name
	if err := d.DiscardRestore(id); err != nil {
		return err
	}
	if err := d.Pool.Reserve(ctx, DiskKey(id), r.Spec.LocalDiskMiB()<<20); err != nil {
		return err
	}
	if err := errors.Join(fsutil.EnsureDir(d.dir(id), 0o710, d.GID), fsutil.EnsureDir(d.restoreDir(id), 0o710, d.GID)); err != nil {
		return fmt.Errorf("create the directory of the restore: %w", err)
	}
	if spec.RestorePoint != "" {
		return d.prepareRollback(ctx, r, spec.RestorePoint)
	}
	return DeviceState{FirmwareVars: spec.FirmwareVars, TPM: spec.TPMState}.save(d.restoreDir(id), nextLabel)
}

func (d *Disks) prepareRollback(ctx context.Context, r *vm.Record, restorePoint string) error {
	chains, err := d.chainsAt(r, restorePoint)
	if err != nil {
		return err
	}
	for _, c := range chains {
		bytes := r.Spec.DiskSizeMiB(c.name()) << 20
		if err := createLayer(d.preparedPath(r.Name, c.name()), d.ownerOf(r), bytes, c.layerName(c.top().number), image.QCOW2); err != nil {
			return err
		}
	}
	point, _ := r.Spec.RestorePoint(restorePoint)
	for _, disk := range restoredSharedDisks(r) {
		if err := d.Shared.PrepareRollback(ctx, disk, point.Layers[disk.Name], r.Spec.Restore.UID); err != nil {
			return err
		}
	}
	state, err := d.DeviceState(r, restorePoint)
	if err != nil {
		return err
	}
	return state.save(d.restoreDir(r.Name), nextLabel)
}

// Upload writes one disk of a prepared restore without the VM's lock. It then calls finish, which must take the
// lock, check that the restore is still being prepared, and call keep. It returns vm.ErrInsufficientCapacity if
// the data does not fit beside the present disk.
func (d *Disks) Upload(ctx context.Context, r *vm.Record, name string, extents extent.Seq, finish func(keep func() error) error) error {
	if disk, shared := sharedDiskNamed(r, name); shared {
		if err := d.Shared.PrepareUpload(ctx, disk, extents, r.Spec.Restore.UID); err != nil {
			return err
		}
		return finish(func() error { return nil })
	}
	path := d.preparedPath(r.Name, name)
	temp := path + "." + rand.Text() + tempSuffix // an abandoned upload may not have ended yet
	if err := createLayer(temp, d.ownerOf(r), r.Spec.DiskSizeMiB(name)<<20, "", ""); err != nil {
		return err
	}
	defer func() {
		_ = os.Remove(temp) // DiscardRestore tries again
		if !exists(path) {
			d.Pool.Release(uploadKey(r.Name, name))
		}
	}()
	spare := d.spareBytes(r, name)
	var written, allowed int64
	metered := func(yield func(extent.Extent, error) bool) {
		for e, err := range extents {
			written += int64(len(e.Data))
			if err == nil && written > allowed {
				allowed = min(written+uploadStep, r.Spec.DiskSizeMiB(name)<<20)
				err = d.reserveUpload(ctx, uploadKey(r.Name, name), temp, max(allowed-spare, 0))
			}
			if !yield(e, err) || err != nil {
				return
			}
		}
	}
	if err := qcow2.Write(ctx, d.ownerOf(r), temp, metered); err != nil {
		return fmt.Errorf("write disk %s: %w", name, err)
	}
	return finish(func() error { return move(temp, path) })
}

// spareBytes returns the part of a disk's reservation that an upload can use, because the guest will not.
func (d *Disks) spareBytes(r *vm.Record, name string) int64 {
	if r.Spec.Power != metalv1.PowerStopped {
		return 0
	}
	bytes := r.Spec.DiskSizeMiB(name) << 20
	if c, err := d.diskNamed(r.Name, name).read(); err == nil && !c.top().header.Empty(c.top().length) {
		bytes -= c.top().allocated
	}
	return max(bytes, 0)
}

func (d *Disks) reserveUpload(ctx context.Context, key, path string, bytes int64) error {
	if !exists(path) {
		return conflictf("the restore was canceled")
	}
	free, err := freeBytes(path)
	if err != nil {
		return err
	}
	// Something without a reservation may have taken the space, and a full file system would pause guests.
	if free < 4*uploadStep {
		return &vm.RejectedError{Err: vm.ErrInsufficientCapacity, Message: "the host's file system is too full for the restored data"}
	}
	err = d.Pool.Reserve(ctx, key, bytes)
	if errors.Is(err, vm.ErrInsufficientCapacity) {
		return &vm.RejectedError{Err: vm.ErrInsufficientCapacity, Message: "the host has no room for the restored data beside the present disk; " +
			"free space, or stop the virtual machine so that the unused part of its disks counts"}
	}
	return err
}

// CheckPrepared returns vm.ErrConflict unless all disks of the VM's restore are prepared.
func (d *Disks) CheckPrepared(ctx context.Context, r *vm.Record) error {
	for _, disk := range restoredSharedDisks(r) {
		if err := d.Shared.CheckPrepared(ctx, disk, r.Spec.Restore.UID); err != nil {
			return err
		}
	}
	for _, disk := range r.Spec.Restore.Disks {
		if _, shared := sharedDiskNamed(r, disk.Name); shared {
			continue
		}
		if _, err := qcow2.Read(d.preparedPath(r.Name, disk.Name)); err != nil {
			return conflictf("disk %s of the restore is missing", disk.Name)
		}
	}
	return nil
}

// Restore implements [vm.Storage].
func (d *Disks) Restore(ctx context.Context, r *vm.Record) error {
	id := r.Name
	d.Interrupt(id)
	for _, disk := range restoredSharedDisks(r) {
		if err := d.Shared.Restore(ctx, disk, r.Spec.Restore.UID); err != nil {
			return err
		}
	}
	if err := d.installState(r, d.restoreDir(id)); err != nil {
		return err
	}
	targets := map[string]string{}
	for _, restored := range r.Spec.Restore.Disks {
		disk := d.diskNamed(id, restored.Name)
		numbers, err := disk.numbers()
		if err != nil {
			return err
		}
		for _, p := range r.Spec.RestorePoints { // the number of a lost layer must not get other content
			numbers = append(numbers, p.Layers[restored.Name])
		}
		targets[restored.Name] = disk.path(slices.Max(append(numbers, 0)) + 1)
	}
	for name, target := range targets {
		prepared := d.preparedPath(id, name)
		if !exists(prepared) {
			continue // moved before an interruption
		}
		if err := installFile(prepared, target, d.ownerOf(r)); err != nil {
			return fmt.Errorf("replace %s: %w", name, err)
		}
	}
	for _, disk := range d.disksOf(r) {
		if t, err := disk.readTree(r.Spec.RestorePoints); err == nil {
			_ = t.prune(d.Pool) // Flatten tries again, and the guest need not wait for that
		}
		disk.account(d.Pool)
	}
	return d.DiscardRestore(id)
}

// DiscardRestore deletes what a restore has prepared. The caller must hold the VM's lock.
func (d *Disks) DiscardRestore(id string) error {
	if err := os.RemoveAll(d.restoreDir(id)); err != nil {
		return fmt.Errorf("remove the files of the restore: %w", fsutil.StripPath(err))
	}
	d.Pool.ReleasePrefix(uploadKey(id, ""))
	return nil
}
