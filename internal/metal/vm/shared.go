package vm

import (
	"context"
	"errors"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
)

var (
	// ErrStorageUnavailable means that a shared storage pool cannot be used now, for example because it is down or
	// full. A *RejectedError wraps it.
	ErrStorageUnavailable = errors.New("shared storage is unavailable")
	// ErrStoragePending means that a shared disk is being prepared. Repeat the call.
	ErrStoragePending = errors.New("shared storage is being prepared")
)

// SharedDisk is a boot disk or a volume in a shared storage pool.
type SharedDisk struct {
	// Name is [metalv1.BootDiskName] or the volume's ID.
	Name            string
	Pool, Namespace string
	// LUN is 0 for a boot disk or a detached volume.
	LUN int
	// Bytes is the desired size. The disk grows to it when it is opened.
	Bytes int64
}

// SharedStorage lets the process of a VM use shared disks. Its methods are idempotent, and return
// ErrStorageUnavailable instead of waiting for a pool.
type SharedStorage interface {
	// CreateBootDisk clones the VM's boot disk from its image, unless the disk exists. It can return
	// ErrStoragePending and image.ErrTooLarge.
	CreateBootDisk(ctx context.Context, r *Record, base image.Files) error
	// Open grows a disk to its size, and returns the path of an NBD socket that only the VM's user can connect to.
	// It returns ErrVolumeUnusable if the disk is missing or too large.
	Open(ctx context.Context, r *Record, disk SharedDisk) (socket string, err error)
	// Reopen replaces the connections of the VM's open disks to their pools. The VM's process keeps running.
	Reopen(ctx context.Context, r *Record) error
	// Opened returns the LUNs of the disks that have been opened, and not yet closed, in a VM's slot.
	Opened(slot int) ([]int, error)
	// Close returns once no write to the disk, even an earlier one, can reach its pool from this host.
	Close(ctx context.Context, slot, lun int) error
	// Discard is like Close for a disk that is about to be erased, or that the host is fenced off from.
	// It does not need the pool, and lets late writes land.
	Discard(ctx context.Context, slot, lun int) error
	// Release removes the lock that a killed copy or cleanup has left on a closed disk. Call it before the disk
	// leaves the host, because the lock would keep the next host out.
	Release(ctx context.Context, disk SharedDisk) error
	// CheckDrain returns nil if the requests of a VM to its shared disks complete now. It takes a few seconds at most.
	// Call it before a command for which QEMU stops serving the guest until its pending requests have completed.
	CheckDrain(ctx context.Context, vmID string) error
}

// Failover keeps all of a VM that is not on its disks in the pool of its shared boot disk. Its methods are idempotent,
// and return ErrStorageUnavailable instead of waiting for the pool.
type Failover interface {
	// Save returns once the pool has the VM as it is stored. It does nothing if the boot disk is not shared, or during
	// a migration.
	Save(ctx context.Context, id string) error
	// InstallState gives a VM that is recovering the files that were saved, and clears [Desired.Recovering].
	InstallState(ctx context.Context, r *Record) error
	// UpdatePermit lets this host save the UEFI variables without metald if it may run the guest of r, and otherwise
	// forbids that. It does not use the pool.
	UpdatePermit(ctx context.Context, r *Record) error
}

// SharedBootDisk returns the VM's boot disk, and whether it is shared.
func SharedBootDisk(r *Record) (SharedDisk, bool) {
	disk := SharedDisk{Name: metalv1.BootDiskName, Pool: r.Spec.StoragePool, Namespace: metalv1.VMNamespace(r.Name), Bytes: r.Spec.DiskMiB << 20}
	return disk, disk.Pool != ""
}

// SharedVolume returns the volume with the given ID in a shared pool.
func SharedVolume(id, pool string, sizeMiB int64) SharedDisk {
	return SharedDisk{Name: id, Pool: pool, Namespace: metalv1.VolumeNamespace(id), Bytes: sizeMiB << 20}
}

// SharedDisk returns the attachment's volume, and whether it is shared.
func (a Attachment) SharedDisk() (SharedDisk, bool) {
	disk := SharedVolume(a.ID, a.StoragePool, a.SizeMiB)
	disk.LUN = a.LUN
	return disk, disk.Pool != ""
}

// SharedDisks returns those of the VM's boot disk and wanted volumes that are shared.
func SharedDisks(r *Record) (disks []SharedDisk) {
	if boot, shared := SharedBootDisk(r); shared {
		disks = append(disks, boot)
	}
	for _, a := range r.Spec.WantedVolumes() {
		if volume, shared := a.SharedDisk(); shared {
			disks = append(disks, volume)
		}
	}
	return disks
}

// LocalVolumes returns the wanted volumes whose data is on this host.
func (d Desired) LocalVolumes() (volumes []Attachment) {
	for _, a := range d.WantedVolumes() {
		if a.StoragePool == "" {
			volumes = append(volumes, a)
		}
	}
	return volumes
}

// LocalDiskMiB returns the space that the boot disk takes on this host.
func (d Desired) LocalDiskMiB() int64 {
	if d.StoragePool != "" {
		return 0
	}
	return d.DiskMiB
}

// NeedsImage reports whether the VM depends on the host's copy of its image even after its disk has been created.
func (d Desired) NeedsImage() bool {
	return d.StoragePool == "" || d.Image.Boot == metalv1.BootKernel
}

// ValidateStoragePool validates the name of a shared storage pool, which may be empty.
func ValidateStoragePool(name string, at *field.Path) field.ErrorList {
	if name == "" {
		return nil
	}
	return ValidateID(name, at)
}
