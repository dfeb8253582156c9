// Package restore takes restore points of VMs, and replaces a VM's disks with a restore point or with uploaded
// data.
//
// A restore prepares all new disks while the guest keeps running. One write to the VM's record then commits it.
// From then on the VM controller does not run the guest until all disks are in place, so the guest never sees
// a mix of old and new disks.
package restore

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

// Manager manages restore points and restores. All fields are required. Its methods are idempotent. They return
// vm.ErrNotFound, *vm.InvalidError, vm.ErrConflict or vm.ErrInsufficientCapacity.
type Manager struct {
	Store store.Store
	Disks *storage.Disks
	// Exclusive and WhileFrozen are the methods of the VM controller.
	Exclusive   func(ctx context.Context, id string, f func(context.Context) error) error
	WhileFrozen func(ctx context.Context, id string, f func() error) (frozen bool, err error)
	// Exporting reports whether an export depends on the VM's top layers.
	Exporting func(id string) bool
	// SaveForFailover saves the record of a VM with a shared boot disk to its storage pool.
	SaveForFailover func(ctx context.Context, id string) error
}

// locked calls f with the VM's record while holding its lock.
func (m *Manager) locked(ctx context.Context, vmID string, f func(context.Context, *vm.Record) error) error {
	return m.Exclusive(ctx, vmID, func(ctx context.Context) error {
		r, err := vm.Load(ctx, m.Store, vmID)
		if err != nil {
			return err
		}
		return f(ctx, r)
	})
}

// update changes the VM's record. It checks for the changes that do not take the VM's lock: a migration, a
// deletion, a detach and a move of the boot disk.
func (m *Manager) update(ctx context.Context, vmID string, change func(*vm.Desired)) error {
	return m.Store.Update(ctx, func(tx store.Tx) error {
		r, err := vm.Get(tx, vmID)
		if err != nil {
			return err
		}
		if err := cmp.Or(vm.CheckMutable(r), r.Spec.CheckNoDiskMove()); err != nil {
			return err
		}
		change(&r.Spec)
		if r.Spec.CheckDetachable() != nil {
			return conflictf("a volume is being detached; try again when that is done")
		}
		return vm.Records.Update(tx, r)
	})
}

func conflictf(format string, args ...any) error {
	return &vm.RejectedError{Err: vm.ErrConflict, Message: fmt.Sprintf(format, args...)}
}

// checkHasDisk returns vm.ErrConflict unless the VM has a disk that is neither being migrated nor deleted.
func checkHasDisk(r *vm.Record) error {
	if !r.Status.Checkpoint.HasDisk {
		return conflictf("the virtual machine has no disk yet; wait for it")
	}
	return vm.CheckMutable(r)
}

// Create prepares a restore, or returns the VM's latest one if that has the ID.
func (m *Manager) Create(ctx context.Context, vmID, id string, spec metalv1.RestoreSpec) (*metalv1.Restore, error) {
	if errs := validate(id, spec); len(errs) > 0 {
		return nil, &vm.InvalidError{Errors: errs}
	}
	var restore vm.Restore
	err := m.locked(ctx, vmID, func(ctx context.Context, r *vm.Record) (err error) {
		if r.Spec.Restore.ID == id {
			restore = r.Spec.Restore
			return nil
		}
		if restore, err = newRestore(r, id, spec); err != nil {
			return err
		}
		r.Spec.Restore = restore
		if err := m.Disks.PrepareRestore(ctx, r, spec); err != nil {
			return errors.Join(err, m.Disks.DiscardRestore(vmID))
		}
		return m.update(ctx, vmID, func(d *vm.Desired) { d.Restore = restore })
	})
	return &restore.Restore, err
}

func validate(id string, spec metalv1.RestoreSpec) field.ErrorList {
	errs := vm.ValidateID(id, field.NewPath("restore"))
	switch {
	case spec.RestorePoint == "" && len(spec.Disks) == 0:
		errs = append(errs, field.Required(field.NewPath("disks"), "unless restore_point is set"))
	case spec.RestorePoint != "" && (len(spec.Disks) > 0 || len(spec.FirmwareVars) > 0 || len(spec.TPMState) > 0):
		errs = append(errs, field.Forbidden(field.NewPath("restore_point"), "excludes the other fields"))
	case len(spec.FirmwareVars) > vm.MaxFirmwareVarsBytes:
		errs = append(errs, field.TooLong(field.NewPath("firmware_vars"), "", vm.MaxFirmwareVarsBytes))
	case len(spec.TPMState) > vm.MaxTPMStateBytes:
		errs = append(errs, field.TooLong(field.NewPath("tpm_state"), "", vm.MaxTPMStateBytes))
	}
	seen := map[string]bool{}
	for i, disk := range spec.Disks {
		at := field.NewPath("disks").Index(i)
		errs = append(errs, vm.ValidateRange(at.Child("size_mib"), disk.SizeMiB, 1, metalv1.MaxDiskMiB)...)
		if seen[disk.Name] {
			errs = append(errs, field.Duplicate(at.Child("name"), disk.Name))
		}
		seen[disk.Name] = true
	}
	return errs
}

// newRestore returns the record of a restore, or why the VM cannot have it.
func newRestore(r *vm.Record, id string, spec metalv1.RestoreSpec) (vm.Restore, error) {
	restore := vm.Restore{ID: id, State: metalv1.RestorePreparing, RestorePoint: spec.RestorePoint, Disks: spec.Disks}
	restore.NoStaleSSHKeys = spec.NoStaleSSHKeys
	restore.UID = rand.Text()
	if err := checkHasDisk(r); err != nil {
		return restore, err
	}
	if err := checkFirmwareVars(r, spec.FirmwareVars); err != nil {
		return restore, err
	}
	if point, ok := r.Spec.RestorePoint(spec.RestorePoint); ok {
		restore.Disks = point.Disks
	}
	for _, disk := range spec.Disks {
		sizeMiB := r.Spec.DiskSizeMiB(disk.Name)
		switch {
		case sizeMiB == 0:
			return restore, conflictf("the virtual machine has no disk %q; attach it first", disk.Name)
		case sizeMiB < disk.SizeMiB:
			return restore, conflictf("disk %s has %d MiB, but the restore needs %d; grow it first", disk.Name, sizeMiB, disk.SizeMiB)
		}
		restore.Missing = append(restore.Missing, disk.Name)
	}
	return restore, cmp.Or(r.Spec.CheckNoRestore(), r.Spec.CheckRecovered())
}

// checkFirmwareVars returns vm.ErrConflict if the VM could not start with the variables.
func checkFirmwareVars(r *vm.Record, vars []byte) error {
	hw := r.Status.Checkpoint.Hardware
	if len(vars) > 0 && hw != nil && hw.Firmware.VarsBytes != int64(len(vars)) {
		return conflictf("firmware_vars has %d bytes, but the virtual machine's firmware takes %d; restore to a new virtual machine",
			len(vars), hw.Firmware.VarsBytes)
	}
	return nil
}

func checkPreparing(r *vm.Record, id string) error {
	switch {
	case r.Spec.Restore.ID != id:
		return conflictf("the virtual machine has no restore %s", id)
	case r.Spec.Restore.State != metalv1.RestorePreparing:
		return conflictf("restore %s is already %s", id, r.Spec.Restore.State)
	}
	return vm.CheckMutable(r)
}

// Upload durably stores one disk of a restore from a stream of extents.
func (m *Manager) Upload(ctx context.Context, vmID, id, disk string, body io.Reader) error {
	r, err := vm.Load(ctx, m.Store, vmID)
	if err != nil {
		return err
	}
	if err := checkPreparing(r, id); err != nil {
		return err
	}
	restore := r.Spec.Restore
	i := slices.IndexFunc(restore.Disks, func(d metalv1.DiskSize) bool { return d.Name == disk })
	if i < 0 || restore.RestorePoint != "" {
		return conflictf("restore %s takes no upload of disk %q", id, disk)
	}
	return m.Disks.Upload(ctx, r, disk, decodeUpload(body, restore.Disks[i].SizeMiB<<20), func(keep func() error) error {
		return m.locked(ctx, vmID, func(ctx context.Context, r *vm.Record) error {
			if err := checkPreparing(r, id); err != nil {
				return err
			}
			if err := keep(); err != nil {
				return fmt.Errorf("store disk %s: %w", disk, err)
			}
			return m.update(ctx, vmID, func(d *vm.Desired) {
				d.Restore.Missing = slices.DeleteFunc(d.Restore.Missing, func(name string) bool { return name == disk })
			})
		})
	})
}

// decodeUpload is like [extent.Decode], but all its errors are [extent.ErrMalformed]: a stream that breaks off
// is no fault of the host.
func decodeUpload(body io.Reader, size int64) extent.Seq {
	return func(yield func(extent.Extent, error) bool) {
		for e, err := range extent.Decode(body, size) {
			if err != nil && !errors.Is(err, extent.ErrMalformed) {
				err = fmt.Errorf("%w: %w", extent.ErrMalformed, err)
			}
			if !yield(e, err) {
				return
			}
		}
	}
}

// Commit has the VM controller replace the disks.
func (m *Manager) Commit(ctx context.Context, vmID, id string) (*metalv1.Restore, error) {
	restore := metalv1.Restore{ID: id, State: metalv1.RestoreCommitted}
	err := m.locked(ctx, vmID, func(ctx context.Context, r *vm.Record) error {
		if r.Spec.Restore.ID == id && r.Spec.Restore.State != metalv1.RestorePreparing {
			restore = r.Spec.Restore.Restore
			return nil
		}
		if err := checkPreparing(r, id); err != nil {
			return err
		}
		if err := m.Disks.CheckPrepared(ctx, r); err != nil {
			return err
		}
		return m.update(ctx, vmID, func(d *vm.Desired) {
			d.Restore.Restore = restore
			d.Generation++
			d.PowerGeneration++ // starts a guest that had powered itself off
			d.ResendKeys()
		})
	})
	return &restore, err
}

// Delete cancels a restore that has not been committed, if it exists.
func (m *Manager) Delete(ctx context.Context, vmID, id string) error {
	return m.locked(ctx, vmID, func(ctx context.Context, r *vm.Record) error {
		if r.Spec.Restore.ID != id {
			return nil
		}
		if err := checkPreparing(r, id); err != nil {
			return err
		}
		// The record goes last, so that the caller repeats an interrupted request.
		if err := m.Disks.DiscardRestore(vmID); err != nil {
			return err
		}
		return m.update(headroom.Allow(ctx), vmID, func(d *vm.Desired) { d.Restore = vm.Restore{} })
	})
}
