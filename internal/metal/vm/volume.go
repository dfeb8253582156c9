package vm

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
)

var (
	// ErrVolumeNotFound means that the volume does not exist.
	ErrVolumeNotFound = errors.New("volume not found")
	// ErrVolumeUnusable means that a volume's file is missing or damaged, or that QEMU refuses it.
	ErrVolumeUnusable = errors.New("volume is unusable")
	// ErrVolumeBusy means that detaching a volume could lose what the guest has not written yet.
	ErrVolumeBusy = errors.New("volume is in use")
)

// Volume is the stored desired state of a volume.
type Volume struct {
	// State is never [metalv1.VolumeMigrating], which follows from the lock of the VM.
	State    metalv1.VolumeState `json:"state"`
	SizeMiB  int64               `json:"size_mib"`
	Manifest string              `json:"manifest,omitempty"`
	// StoragePool is the shared pool that has the data, or empty if this host has it. In the state
	// [metalv1.VolumeCopying], TargetStoragePool is where the data goes; it equals StoragePool once the copy is canceled.
	StoragePool       string `json:"storage_pool,omitempty"`
	TargetStoragePool string `json:"target_storage_pool,omitempty"`
	// VM is the only VM that may open the volume. It has a matching [Attachment].
	VM string `json:"vm,omitempty"`
	// Move identifies the move that this copy is part of. Its source has the name of the Destination, and
	// its destination has the SourceURL.
	Move        string `json:"move,omitempty"`
	Destination string `json:"destination,omitempty"`
	SourceURL   string `json:"source_url,omitempty"`
}

// VolumeTransfer is the stored progress of a volume that is being copied or received.
type VolumeTransfer struct {
	Progress    metalv1.VolumeProgress `json:"progress,omitzero"`
	ResumeToken string                 `json:"resume_token,omitempty"`
}

// VolumeRecord is a stored volume.
type VolumeRecord = store.Resource[Volume, VolumeTransfer]

// VolumeRecords is the store type of volumes. A record's name is the volume ID.
var VolumeRecords = store.Type[Volume, VolumeTransfer]{Kind: store.Kind{Name: "volume", Version: 1}}

// Attachment is a volume that a VM holds, from the request to attach it until QEMU has closed it.
type Attachment struct {
	metalv1.VolumeAttachment
	// LUN is the volume's address on the VM's SCSI controller.
	LUN     int   `json:"lun"`
	SizeMiB int64 `json:"size_mib"`
	// StoragePool is that of the volume.
	StoragePool string `json:"storage_pool,omitempty"`
}

// maxLUN is the highest LUN that all guests can address.
const maxLUN = 255

// WantedVolumes returns the attachments that the spec asks for.
func (d Desired) WantedVolumes() []Attachment {
	return slices.DeleteFunc(slices.Clone(d.Attachments), func(a Attachment) bool { return !d.wants(a) })
}

// UnwantedVolumes returns the attachments that are to be detached.
func (d Desired) UnwantedVolumes() []Attachment {
	return slices.DeleteFunc(slices.Clone(d.Attachments), d.wants)
}

func (d Desired) wants(a Attachment) bool { return slices.Contains(d.Volumes, a.VolumeAttachment) }

// PendingVolumes returns the wanted attachments that the VM lacks, or has with an earlier size.
func (s Status) PendingVolumes(d Desired) []Attachment {
	return slices.DeleteFunc(d.WantedVolumes(), func(a Attachment) bool { return s.Checkpoint.VolumeMiB[a.ID] == a.SizeMiB })
}

// DeletesVolumes reports whether the VM's teardown deletes its volumes, because a migration has left them
// on the other host.
func (d Desired) DeletesVolumes() bool { return d.Lock != nil && !d.Lock.KeepVolumes }

// nextLUN hands out LUNs in rotation. A guest that has not noticed a detach yet still writes to the old
// LUN, which must not lead to another volume.
func (d *Desired) nextLUN() (int, error) {
	for range maxLUN {
		d.LastLUN = d.LastLUN%maxLUN + 1
		if !slices.ContainsFunc(d.Attachments, func(a Attachment) bool { return a.LUN == d.LastLUN }) {
			return d.LastLUN, nil
		}
	}
	return 0, conflictf("too many volumes are waiting to be detached; unmount them or stop the virtual machine")
}

// canonicalVolumes returns the volumes sorted by ID, or nil if there are none.
func canonicalVolumes(volumes []metalv1.VolumeAttachment) []metalv1.VolumeAttachment {
	return slices.SortedFunc(slices.Values(volumes), func(a, b metalv1.VolumeAttachment) int { return strings.Compare(a.ID, b.ID) })
}

func validateVolumes(volumes []metalv1.VolumeAttachment) (errs field.ErrorList) {
	at := field.NewPath("volumes")
	if len(volumes) > metalv1.MaxVolumes {
		return field.ErrorList{field.TooMany(at, len(volumes), metalv1.MaxVolumes)}
	}
	ids, names := map[string]bool{}, map[string]bool{}
	for _, v := range volumes {
		errs = append(errs, ValidateID(v.ID, at.Child("id"))...)
		errs = append(errs, ValidateID(v.Name, at.Child("name"))...)
		if ids[v.ID] {
			errs = append(errs, field.Duplicate(at.Child("id"), v.ID))
		}
		if names[v.Name] {
			errs = append(errs, field.Duplicate(at.Child("name"), v.Name))
		}
		ids[v.ID] = true
		names[v.Name] = true
	}
	return errs
}

// GetVolume reads a volume in a transaction. It returns ErrVolumeNotFound if the volume does not exist.
func GetVolume(v store.Reader, id string) (*VolumeRecord, error) {
	r, err := VolumeRecords.Get(v, id)
	if errors.Is(err, store.ErrNotFound) {
		return nil, ErrVolumeNotFound
	}
	return r, err
}

// holdVolumes makes r the holder of the volumes in its spec. The caller must store r.
func holdVolumes(tx store.Tx, r *Record) error {
	for _, want := range r.Spec.Volumes {
		i := slices.IndexFunc(r.Spec.Attachments, func(a Attachment) bool { return a.ID == want.ID || a.Name == want.Name })
		if i < 0 {
			if err := holdVolume(tx, r, want); err != nil {
				return err
			}
			continue
		}
		held := r.Spec.Attachments[i]
		if held.VolumeAttachment != want {
			return conflictf("volume %s is still attached as %s; detach it first", held.ID, held.Name)
		}
	}
	return nil
}

func holdVolume(tx store.Tx, r *Record, want metalv1.VolumeAttachment) error {
	volume, err := GetVolume(tx, want.ID)
	switch {
	case errors.Is(err, ErrVolumeNotFound):
		return conflictf("volume %s is not on this host", want.ID)
	case err != nil:
		return fmt.Errorf("read volume %s: %w", want.ID, err)
	case volume.Spec.VM != "":
		return conflictf("volume %s is attached to virtual machine %s", want.ID, volume.Spec.VM)
	case volume.Spec.State != metalv1.VolumeReady:
		return conflictf("volume %s is %s, not ready", want.ID, volume.Spec.State)
	}
	lun, err := r.Spec.nextLUN()
	if err != nil {
		return err
	}
	attachment := Attachment{VolumeAttachment: want, LUN: lun, SizeMiB: volume.Spec.SizeMiB, StoragePool: volume.Spec.StoragePool}
	r.Spec.Attachments = append(r.Spec.Attachments, attachment)
	volume.Spec.VM = r.Name
	return VolumeRecords.Update(tx, volume)
}

// ReleaseVolume lets other VMs have a volume that the VM's process has closed, unless the VM wants it
// again.
func ReleaseVolume(tx store.Tx, id string, a Attachment) error {
	r, err := Get(tx, id)
	if err != nil {
		return err
	}
	delete(r.Status.Checkpoint.VolumeMiB, a.ID)
	if !r.Spec.wants(a) {
		r.Spec.Attachments = slices.DeleteFunc(r.Spec.Attachments, func(held Attachment) bool { return held.ID == a.ID })
		if err := clearHolder(tx, a.ID); err != nil {
			return err
		}
	}
	return Records.Update(tx, r)
}

func clearHolder(tx store.Tx, id string) error {
	volume, err := GetVolume(tx, id)
	if err != nil {
		return err
	}
	volume.Spec.VM = ""
	return VolumeRecords.Update(tx, volume)
}

// finalizeVolumes releases or deletes the volume records of a VM that has been torn down.
func finalizeVolumes(tx store.Tx, r *Record) (err error) {
	for _, a := range r.Spec.Attachments {
		if r.Spec.DeletesVolumes() {
			_, err = tx.Delete(VolumeRecords.Kind.Name, a.ID, 0)
		} else {
			err = clearHolder(tx, a.ID)
		}
		if err != nil {
			return fmt.Errorf("release volume %s: %w", a.ID, err)
		}
	}
	return nil
}

// UpdateAttachment passes a change of volume on to the VM that holds it, if any. It returns ErrConflict
// if that VM is being migrated or deleted.
func UpdateAttachment(tx store.Tx, volume *VolumeRecord) error {
	if volume.Spec.VM == "" {
		return nil
	}
	r, err := Get(tx, volume.Spec.VM)
	if err != nil {
		return err
	}
	if err := CheckMutable(r); err != nil {
		return err
	}
	for i, a := range r.Spec.Attachments {
		if a.ID == volume.Name && a.SizeMiB != volume.Spec.SizeMiB {
			r.Spec.Attachments[i].SizeMiB = volume.Spec.SizeMiB
			r.Spec.Generation++
			return Records.Update(tx, r)
		}
	}
	return nil
}

// KeepVolumes makes the teardown of a locked VM keep its volumes, unless it has already begun.
func KeepVolumes(tx store.Tx, id string) error {
	r, err := Get(tx, id)
	if err != nil {
		return err
	}
	if r.Deleting() || r.Spec.Lock == nil || len(r.Spec.Attachments) == 0 {
		return nil
	}
	r.Spec.Lock.KeepVolumes = true
	return Records.Update(tx, r)
}

// importVolumes creates the records of the volumes that arrive with r. Like the rest of r, its attachments
// come from another host and are not trusted.
func importVolumes(tx store.Tx, r *Record, manifests map[string]string) error {
	if len(r.Spec.Attachments) != len(r.Spec.Volumes) || r.Spec.LastLUN < 0 {
		return conflictf("the source described the volumes inconsistently")
	}
	for _, a := range r.Spec.Attachments {
		validLUN := a.LUN >= 1 && a.LUN <= maxLUN
		validSize := a.SizeMiB >= metalv1.MinDiskMiB && a.SizeMiB <= metalv1.MaxDiskMiB
		validPool := len(ValidateStoragePool(a.StoragePool, nil)) == 0
		if !r.Spec.wants(a) || !validLUN || !validSize || !validPool {
			return conflictf("the source described an invalid volume %q", a.ID)
		}
		volume := &VolumeRecord{Name: a.ID}
		volume.Spec = Volume{State: metalv1.VolumeReady, SizeMiB: a.SizeMiB, StoragePool: a.StoragePool, Manifest: manifests[a.ID], VM: r.Name}
		err := VolumeRecords.Create(tx, volume)
		if errors.Is(err, store.ErrExists) {
			return conflictf("this host already has a copy of volume %s", a.ID)
		}
		if err != nil {
			return fmt.Errorf("store volume %s: %w", a.ID, err)
		}
	}
	return nil
}
