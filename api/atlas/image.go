package atlas

import (
	"time"

	"freehold.dev/freehold/api/meta"
)

// Image is a disk, and optionally a kernel, that VMs boot from. It is Ready once the blob store has
// all of its files.
type Image = meta.Resource[ImageSpec, ImageStatus]

// ImageSpec is the desired state of an image. It cannot be changed.
type ImageSpec struct {
	Snapshot string       `json:"snapshot,omitempty" doc:"The VM snapshot whose boot disk to copy. Excludes all other fields."`
	Catalog  string       `json:"catalog,omitempty" doc:"A name from the image catalog, such as debian-13. The server downloads the publisher's current build once. Excludes all other fields but architecture and firmware."`
	RootFS   *ImageSource `json:"rootfs,omitempty" doc:"A raw, qcow2, VMDK or VHDX disk, an OVA with one disk, or an ISO, optionally compressed with zstd, gzip or xz."`
	Kernel   *ImageSource `json:"kernel,omitempty" doc:"A kernel to boot directly, instead of the disk's boot loader."`
	Initrd   *ImageSource `json:"initrd,omitempty" doc:"The kernel's initial RAM disk."`
	Boot
}

// ImageCatalog lists the images that the server downloads when a VM names them.
type ImageCatalog struct {
	Items []CatalogImage `json:"items" doc:"The images. Other Talos versions are available too, as talos-VERSION."`
}

// CatalogImage is an entry of the [ImageCatalog].
type CatalogImage struct {
	Name        string `json:"name" doc:"The value for a VM's spec.image or an image's spec.catalog."`
	Description string `json:"description" doc:"The operating system and its release."`
}

// Boot describes how an image boots.
type Boot struct {
	Architecture string `json:"architecture,omitempty" enum:"amd64,arm64" doc:"The CPU architecture. The default is amd64."`
	Cmdline      string `json:"cmdline,omitempty" doc:"Additional kernel arguments. Requires a kernel."`
	Firmware     string `json:"firmware,omitempty" enum:"bios,uefi" doc:"The firmware for an image without a kernel. By default it is detected."`
}

// ImageSource is the origin of one file of an image.
type ImageSource struct {
	URL    string `json:"url,omitempty" doc:"The HTTP or HTTPS URL that the server downloads. If omitted, the file must be uploaded to /api/v1/images/NAME/files/FILE."`
	SHA256 string `json:"sha256,omitempty" doc:"The expected hex digest of the file as it is served or uploaded."`
}

// ImageStatus is the observed state of an image.
type ImageStatus struct {
	meta.Readiness
	Content  Content   `json:"content,omitzero" doc:"The files that are stored."`
	Progress *Progress `json:"progress,omitempty" doc:"The download in progress."`
}

// The files of an image.
const (
	FileRootFS = "rootfs"
	FileKernel = "kernel"
	FileInitrd = "initrd"
)

// FormatISO is the [Content.Format] of a CD or DVD.
const FormatISO = "iso"

// Content is what an image has in the blob store.
type Content struct {
	Boot
	Files   map[string]File `json:"files,omitempty" doc:"The files, keyed by rootfs, kernel and initrd."`
	DiskMiB int64           `json:"diskMiB,omitempty" doc:"The smallest disk that a VM can have. Omitted if unknown."`

	Format    string    `json:"format,omitempty" enum:"raw,qcow2,vmdk,vhdx,ova,iso" doc:"The format that rootfs was provided in. An ISO goes into a CD drive."`
	Hardware  Hardware  `json:"hardware,omitzero" doc:"The default hardware of the image's VMs, such as an OVA describes."`
	Resources Resources `json:"resources,omitzero" doc:"The CPU and memory that an OVA asks for."`
}

// File is a file in the blob store.
type File struct {
	SHA256    string `json:"sha256" doc:"The hex digest of the stored bytes."`
	SizeBytes int64  `json:"sizeBytes" doc:"The stored size."`
}

// VMSnapshot is the content of all disks of a VM at one moment. It stays on the VM's host, migrates with
// the VM and is deleted with it. It is Ready while the host has it.
type VMSnapshot = meta.Resource[VMSnapshotSpec, VMSnapshotStatus]

// VMSnapshotSpec is the desired state of a snapshot. It cannot be changed.
type VMSnapshotSpec struct {
	VirtualMachine string `json:"virtualMachine" doc:"The VM to copy."`
}

// VMSnapshotStatus is the observed state of a snapshot.
type VMSnapshotStatus struct {
	meta.Readiness
	VirtualMachineUID string         `json:"virtualMachineUID,omitempty" doc:"The UID of the VM. Another VM with the same name is never copied."`
	Host              string         `json:"host,omitempty" doc:"The host that has the snapshot."`
	ID                string         `json:"id,omitempty" doc:"The ID of the restore point on the host."`
	TakenAt           time.Time      `json:"takenAt,omitzero" doc:"The moment that the snapshot captures."`
	Frozen            bool           `json:"frozen,omitempty" doc:"Whether the guest agent flushed and froze the file systems."`
	Resources         Resources      `json:"resources,omitzero" doc:"The VM's size, which is the default for a clone."`
	StoragePool       string         `json:"storagePool,omitempty" doc:"The VM's spec.storagePool, which is the default for a clone."`
	Network           RoutedNetwork  `json:"network,omitzero" doc:"The VM's network settings, which are the default for a clone. They name no pool or reserved address."`
	Volumes           []CopiedVolume `json:"volumes,omitempty" doc:"The volumes in the snapshot. They cannot be detached while it exists."`

	Hardware Hardware    `json:"hardware,omitzero" doc:"The VM's hardware, which is the default for a clone."`
	NICs     []CopiedNIC `json:"nics,omitempty" doc:"The VM's bridged interfaces, without MAC addresses, which are the default for a clone."`
}
