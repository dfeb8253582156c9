package vm

import (
	"cmp"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
)

// RestorePoint is a stored restore point.
type RestorePoint struct {
	metalv1.RestorePoint
	// Layers has the number of the sealed layer of each disk, or of its snapshot if it is shared, by the disk's name.
	Layers map[string]int `json:"layers"`
	// HasTPMState is set if the state of a TPM was saved.
	HasTPMState bool `json:"has_tpm_state,omitempty"`
}

// Restore is a stored restore.
type Restore struct {
	metalv1.Restore
	// RestorePoint is empty if the caller uploads the disks.
	RestorePoint   string             `json:"restore_point,omitempty"`
	Disks          []metalv1.DiskSize `json:"disks"`
	NoStaleSSHKeys bool               `json:"no_stale_ssh_keys,omitempty"`
	// UID differs between restores that have the same ID.
	UID string `json:"uid,omitempty"`
}

// RestorePoint returns the restore point with the given ID.
func (d Desired) RestorePoint(id string) (RestorePoint, bool) {
	for _, p := range d.RestorePoints {
		if p.ID == id {
			return p, true
		}
	}
	return RestorePoint{}, false
}

// Restoring reports whether the guest must not run, because its disks are being replaced.
func (d Desired) Restoring() bool { return d.Restore.State == metalv1.RestoreCommitted }

// CheckNoRestore returns ErrConflict if a restore has begun and not completed.
func (d Desired) CheckNoRestore() error {
	if d.Restoring() || d.Restore.State == metalv1.RestorePreparing {
		return conflictf("restore %s is in progress; wait for it or cancel it", d.Restore.ID)
	}
	return nil
}

// DiskSizeMiB returns the desired size of the boot disk or a wanted volume, or 0 if the VM has no such disk.
func (d Desired) DiskSizeMiB(name string) int64 {
	if name == metalv1.BootDiskName {
		return d.DiskMiB
	}
	for _, a := range d.WantedVolumes() {
		if a.ID == name {
			return a.SizeMiB
		}
	}
	return 0
}

// CheckDetachable returns ErrConflict if a restore point or a restore needs one of the unwanted volumes.
func (d Desired) CheckDetachable() error {
	for _, a := range d.UnwantedVolumes() {
		for _, p := range d.RestorePoints {
			if _, ok := p.Layers[a.ID]; ok {
				return conflictf("volume %s is part of restore point %s; delete that first", a.Name, p.ID)
			}
		}
		restored := slices.ContainsFunc(d.Restore.Disks, func(disk metalv1.DiskSize) bool { return disk.Name == a.ID })
		if err := d.CheckNoRestore(); restored && err != nil {
			return err
		}
	}
	return nil
}

// CheckDisksSettled returns ErrConflict if a volume is being attached, grown or detached, or a recovery, a restore or a
// move of the boot disk is in progress.
func CheckDisksSettled(r *Record) error {
	if err := r.Spec.CheckRecovered(); err != nil {
		return err
	}
	changing := append(r.Spec.UnwantedVolumes(), r.Status.PendingVolumes(r.Spec)...)
	if len(changing) > 0 {
		return conflictf("volume %s is being attached, grown or detached; try again when that is done", changing[0].Name)
	}
	return cmp.Or(r.Spec.CheckNoRestore(), r.Spec.CheckNoDiskMove())
}

// CompleteRestore records that the disks of a committed restore are in place.
func CompleteRestore(tx store.Tx, id string) error {
	r, err := Get(tx, id)
	if err != nil {
		return err
	}
	r.Spec.Restore.State = metalv1.RestoreCompleted
	return Records.Update(tx, r)
}
