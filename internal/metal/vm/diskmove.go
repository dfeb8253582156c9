package vm

import (
	"cmp"
	"context"
	"crypto/rand"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/headroom"
)

// DiskMove is a request to copy the boot disk to a shared storage pool.
type DiskMove struct {
	StoragePool string `json:"storage_pool"`
	// UID distinguishes two moves to the same pool. The guest may have run in between, so the first copy is outdated.
	UID string `json:"uid"`
}

// CheckNoDiskMove returns ErrConflict if the boot disk is being moved.
func (d Desired) CheckNoDiskMove() error {
	if d.DiskMove.UID != "" {
		return conflictf("the boot disk is moving to storage pool %s; wait for that, or cancel it", d.DiskMove.StoragePool)
	}
	return nil
}

// Stopped reports whether the VM has no process, and has been seen without one since it was told to stop.
func (s Status) Stopped(d Desired) bool {
	return d.Power == metalv1.PowerStopped && s.State == metalv1.StateStopped && s.Generation == d.Generation
}

// SetStoragePool starts to move the boot disk of a VM whose desired power state is stopped. Naming the disk's present
// pool cancels a move. It returns ErrConflict if the VM is not stopped, has no disk yet, or has a restore point,
// a restore or another move, and *InvalidError for a move from a shared pool to the host.
func (m *Manager) SetStoragePool(ctx context.Context, id, pool string) (*Record, error) {
	at := field.NewPath("storage_pool")
	if err := invalid(ValidateStoragePool(pool, at)); err != nil {
		return nil, err
	}
	return m.update(headroom.Allow(ctx), id, func(_ store.Tx, r *Record) error {
		s := &r.Spec
		switch {
		case pool == s.StoragePool:
			s.DiskMove = DiskMove{}
			return nil
		case pool == "":
			return invalid(field.ErrorList{field.Required(at, "a shared boot disk cannot move to the host")})
		case pool == s.DiskMove.StoragePool:
			return nil
		case s.Power != metalv1.PowerStopped:
			return conflictf("stop the virtual machine before its boot disk moves")
		case !r.Status.Checkpoint.HasDisk:
			return conflictf("the virtual machine has no disk yet; wait for it")
		case len(s.RestorePoints) > 0:
			return conflictf("the boot disk is part of restore point %s; delete that first", s.RestorePoints[0].ID)
		}
		if err := cmp.Or(s.CheckNoRestore(), s.CheckNoDiskMove()); err != nil {
			return err
		}
		s.DiskMove = DiskMove{StoragePool: pool, UID: rand.Text()}
		return nil
	})
}
