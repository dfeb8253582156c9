package restore

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/headroom"
	"freehold.dev/freehold/internal/metal/vm"
)

// CreatePoint captures a VM's disks, or returns the restore point that has the ID already. A VM with
// a shared boot disk gets a restore point only if it can also be saved for a failover.
func (m *Manager) CreatePoint(ctx context.Context, vmID, id string) (*metalv1.RestorePoint, error) {
	if errs := vm.ValidateID(id, field.NewPath("restore_point")); len(errs) > 0 {
		return nil, &vm.InvalidError{Errors: errs}
	}
	var point vm.RestorePoint
	err := m.locked(ctx, vmID, func(ctx context.Context, r *vm.Record) (err error) {
		if existing, ok := r.Spec.RestorePoint(id); ok {
			point = existing
			return nil
		}
		if point, err = m.capture(ctx, r); err != nil {
			return err
		}
		point.ID = id
		if err := m.update(ctx, vmID, func(d *vm.Desired) { d.RestorePoints = append(d.RestorePoints, point) }); err != nil {
			return err
		}
		if err := m.SaveForFailover(ctx, vmID); err != nil {
			// Remove the restore point; otherwise a client could find it later and rely on it, although a failover would lose it.
			return errors.Join(err, m.forget(context.WithoutCancel(ctx), vmID, point))
		}
		return nil
	})
	return &point.RestorePoint, err
}

func (m *Manager) capture(ctx context.Context, r *vm.Record) (point vm.RestorePoint, _ error) {
	if err := checkHasDisk(r); err != nil {
		return point, err
	}
	if err := vm.CheckDisksSettled(r); err != nil {
		return point, err
	}
	switch {
	case len(r.Spec.RestorePoints) >= metalv1.MaxRestorePoints:
		return point, conflictf("the virtual machine has reached the limit of %d restore points; delete one first", metalv1.MaxRestorePoints)
	case m.Exporting(r.Name):
		return point, conflictf("the disks are being exported for a backup; try again when that is done")
	}
	var frozen bool
	point, err := m.Disks.Capture(ctx, r, func(seal func() error) (err error) {
		frozen, err = m.WhileFrozen(ctx, r.Name, seal)
		return err
	})
	if err != nil {
		return point, fmt.Errorf("capture the disks: %w", err)
	}
	point.TakenAt = time.Now().UTC()
	point.Frozen = frozen
	return point, nil
}

// DeletePoint deletes a restore point, if it exists. Its layers are merged in the background.
func (m *Manager) DeletePoint(ctx context.Context, vmID, id string) error {
	return m.locked(ctx, vmID, func(ctx context.Context, r *vm.Record) error {
		point, ok := r.Spec.RestorePoint(id)
		if !ok {
			return nil
		}
		if err := r.Spec.CheckNoRestore(); err != nil && r.Spec.Restore.RestorePoint == id {
			return err
		}
		return m.forget(ctx, vmID, point)
	})
}

// forget removes a restore point from the VM's record. The caller holds the VM's lock.
func (m *Manager) forget(ctx context.Context, vmID string, point vm.RestorePoint) error {
	defer m.Disks.Wake()
	return m.update(headroom.Allow(ctx), vmID, func(d *vm.Desired) {
		d.RestorePoints = slices.DeleteFunc(d.RestorePoints, func(p vm.RestorePoint) bool { return p.ID == point.ID })
		d.ReleasedLayers = max(d.ReleasedLayers, point.Layers[metalv1.BootDiskName]+1)
	})
}
