package vm

import (
	"errors"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
)

// Epoch returns the epoch of the VM's network attachment.
func (d Desired) Epoch() int {
	if d.StoragePool == "" {
		return 0
	}
	return d.Failovers + 1
}

// CheckRecovered returns ErrConflict if the host has yet to install the VM's UEFI variables and TPM state.
func (d Desired) CheckRecovered() error {
	if d.Recovering {
		return conflictf("the virtual machine is being recovered; try again when that is done")
	}
	return nil
}

// ValidateRecovery returns an *InvalidError if the request to recover the VM with the given ID is malformed.
func ValidateRecovery(id string, recovery metalv1.Recovery) error {
	return invalid(append(ValidateID(id, field.NewPath("id")), ValidateID(recovery.StoragePool, field.NewPath("storage_pool"))...))
}

// Recover creates the record of a VM from the export that its lost host has saved. The VM stays stopped, because the
// export may lack the latest changes. It returns the errors of [Import].
func Recover(tx store.Tx, total metalv1.Capacity, id string, e Export, poweredOff bool, recovery metalv1.Recovery) error {
	s := &e.Spec
	s.StoragePool = recovery.StoragePool
	s.Network = canonicalNetwork(recovery.Network)
	s.CDs = nil
	s.Generation++
	s.Failovers++
	s.Recovering = true
	s.Discarded = false
	s.Released = false
	s.DiskMove = DiskMove{}
	if !poweredOff {
		s.Power = metalv1.PowerStopped
	}
	if image := recovery.Image; image != nil && image.Ref == s.Image.Ref {
		s.Image.RootFS, s.Image.Kernel, s.Image.Initrd = image.RootFS, image.Kernel, image.Initrd
	}
	if err := s.recoverVolumes(recovery.Volumes); err != nil {
		return err
	}
	r, err := importRecord(tx, total, id, e, metalv1.Resize{}, nil)
	if err != nil {
		return err
	}
	r.Status.Checkpoint.HasRun = true
	if poweredOff {
		r.Status.Checkpoint.PoweredOff = new(r.Spec.powerMark())
	}
	return Records.Update(tx, r)
}

// recoverVolumes replaces the volumes of d. Those that are already attached keep their LUNs.
func (d *Desired) recoverVolumes(volumes []metalv1.RecoveredVolume) (err error) {
	var wanted []metalv1.VolumeAttachment
	var attachments []Attachment
	for _, v := range volumes {
		if errs := ValidateID(v.StoragePool, field.NewPath("volumes", "storage_pool")); len(errs) > 0 {
			return invalid(errs)
		}
		a := Attachment{VolumeAttachment: v.VolumeAttachment, SizeMiB: v.SizeMiB, StoragePool: v.StoragePool}
		if i := slices.IndexFunc(d.Attachments, func(saved Attachment) bool { return saved.ID == v.ID }); i >= 0 {
			a.LUN = d.Attachments[i].LUN
			a.SizeMiB = max(a.SizeMiB, d.Attachments[i].SizeMiB)
		} else if a.LUN, err = d.nextLUN(); err != nil {
			return err
		}
		wanted = append(wanted, v.VolumeAttachment)
		attachments = append(attachments, a)
	}
	d.Volumes = canonicalVolumes(wanted)
	d.Attachments = attachments
	return nil
}

// CompleteRecovery records that the files of a recovered VM are in place.
func CompleteRecovery(tx store.Tx, id string) error {
	r, err := Get(tx, id)
	if err != nil {
		return err
	}
	r.Spec.Recovering = false
	return Records.Update(tx, r)
}

// Discard marks a VM as a stale copy and, unless a migration has locked it, starts its teardown. It returns ErrNotFound,
// or ErrConflict if the boot disk is on this host.
func Discard(tx store.Tx, id string) (*Record, error) {
	r, err := Get(tx, id)
	if err != nil {
		return nil, err
	}
	if r.Spec.StoragePool == "" {
		return nil, conflictf("the boot disk is on this host, so this may be the only copy; delete the virtual machine instead")
	}
	if !r.Spec.Discarded || r.Spec.Released {
		r.Spec.Discarded = true
		r.Spec.Released = false
		err = Records.Update(tx, r)
	}
	if r.Spec.Lock == nil && !r.Deleting() {
		err = errors.Join(err, deleteRecord(tx, id))
	}
	return r, err
}

// Release starts the teardown of a VM that another host is to recover. It returns ErrNotFound, or ErrConflict if the VM
// has a process, is being migrated, or has its boot disk on this host.
func Release(tx store.Tx, id string) (*Record, error) {
	r, err := Get(tx, id)
	if err != nil || r.Deleting() {
		return r, err
	}
	if err := checkUnlocked(r); err != nil {
		return nil, err
	}
	switch {
	case r.Spec.StoragePool == "":
		return nil, conflictf("the boot disk is on this host, so no other host could recover the virtual machine")
	case r.Status.StartedAt != nil:
		return nil, conflictf("the virtual machine has started; migrate it instead")
	}
	r.Spec.Discarded = true
	r.Spec.Released = true
	if err := Records.Update(tx, r); err != nil {
		return nil, fmt.Errorf("store VM %s: %w", id, err)
	}
	return r, deleteRecord(tx, id)
}

func deleteRecord(tx store.Tx, id string) error {
	if _, err := tx.Delete(Records.Kind.Name, id, 0); err != nil {
		return fmt.Errorf("delete VM %s: %w", id, err)
	}
	return nil
}
