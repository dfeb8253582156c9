package metal

// VolumeSpec is the request that creates a volume: a disk that exists independently of any VM.
type VolumeSpec struct {
	SizeMiB     int64         `json:"size_mib" required:"true" doc:"A volume can grow later but cannot shrink."`
	StoragePool string        `json:"storage_pool,omitempty" required:"false" doc:"The shared storage pool of the data. By default, the data is on this host. A shared volume takes no space here, moves without a copy, and keeps its data when the host deletes it."`
	Existing    bool          `json:"existing,omitempty" required:"false" doc:"Refuse to create a shared volume unless its pool has the data already, as it does if the former host was lost."`
	Manifest    string        `json:"manifest,omitempty" required:"false" doc:"Text of at most 16 KiB that the host keeps with the volume without interpreting it."`
	Source      *VolumeSource `json:"source,omitempty" required:"false" doc:"Copy the volume with the same ID from another host, instead of creating an empty one."`
}

// VolumeSource names a volume that another host has exported.
type VolumeSource struct {
	Move string `json:"move" required:"true" doc:"The ID of the move for which the volume was exported."`
	URL  string `json:"url" required:"true" doc:"URL of the other host's coordination API, such as https://192.0.2.11:9001."`
}

// VolumeUpdate is the request that changes a volume.
type VolumeUpdate struct {
	SizeMiB  int64  `json:"size_mib,omitempty" required:"false" doc:"Must be at least the current size. If omitted, the size is unchanged."`
	Manifest string `json:"manifest,omitempty" required:"false" doc:"Replaces the manifest, unless it is omitted."`

	StoragePool *string `json:"storage_pool,omitempty" required:"false" doc:"Starts to copy a detached volume to this shared storage pool or, if empty, to the host's disk. The volume's present pool cancels that. Excludes the other fields."`
}

// VolumeExport is the request that lets another host copy a detached volume.
type VolumeExport struct {
	Move        string `json:"move" required:"true" doc:"An ID for this move that is never used again: 1 to 64 characters of a-z, 0-9 and '-'."`
	Destination string `json:"destination" required:"true" doc:"The common name in the certificate of the host that may copy the volume."`
}

// Volume is a volume as the API returns it.
type Volume struct {
	ID                string          `json:"id" doc:"The volume's ID, which the caller chose when creating it."`
	State             VolumeState     `json:"state" enum:"ready,migrating,copying,exported,receiving,received,deleting" doc:"Only a volume that is ready can be attached or changed."`
	SizeMiB           int64           `json:"size_mib" doc:"The size that the host has reserved."`
	StoragePool       string          `json:"storage_pool,omitempty" doc:"The shared storage pool of the data. Absent if the data is on this host."`
	TargetStoragePool string          `json:"target_storage_pool,omitempty" doc:"In the state copying, the pool that the data is copied to. Absent if that is the host's disk."`
	AttachedMiB       int64           `json:"attached_mib,omitempty" doc:"The size with which the VM has attached the volume, or will when it starts. Absent until then."`
	UsedMiB           int64           `json:"used_mib" doc:"The space that the volume occupies on the host."`
	VirtualMachineID  string          `json:"virtual_machine_id,omitempty" doc:"The VM that holds the volume. It is cleared once the VM can no longer write to it."`
	Move              string          `json:"move,omitempty" doc:"The ID of the move, in the states exported, receiving and received."`
	Progress          *VolumeProgress `json:"progress,omitempty" doc:"Set in the states copying and receiving."`
	Error             *Fault          `json:"error,omitempty" doc:"Why the volume is unusable, or why the last attempt to copy or receive it failed. The host keeps trying."`
	Manifest          string          `json:"manifest,omitempty" doc:"The caller's text. Lists and the host's status omit it."`
}

// VolumeProgress is the progress of a copy from another host or storage pool.
type VolumeProgress struct {
	Bytes      int64 `json:"bytes" doc:"Bytes stored so far."`
	TotalBytes int64 `json:"total_bytes" doc:"Bytes to copy, or 0 if the source has not responded yet."`
}

// VolumeList holds all volumes on a host, sorted by ID.
type VolumeList struct {
	Volumes []Volume `json:"volumes" doc:"All volumes on the host, sorted by ID."`
}

// VolumeState is the state of one host's copy of a volume.
//
// To move a detached volume, export it, create it on the destination with a source, and wait until it
// is received. Then record that the move is committed, delete the exported copy, and only then activate
// the received one. To cancel instead, activate the exported copy and delete the other. In this order,
// two copies are never ready at once.
type VolumeState string

// Volume states.
const (
	VolumeReady     VolumeState = "ready"
	VolumeMigrating VolumeState = "migrating" // a migration has locked its VM, and decides which copy remains
	VolumeCopying   VolumeState = "copying"   // to another storage pool; the present pool has the data until the copy is complete
	VolumeExported  VolumeState = "exported"  // read-only, for another host to copy
	VolumeReceiving VolumeState = "receiving"
	VolumeReceived  VolumeState = "received" // complete and durable, but not yet activated
	VolumeDeleting  VolumeState = "deleting"
)

// VolumeAttachment attaches a volume of the same host to a VM.
type VolumeAttachment struct {
	ID   string `json:"id" required:"true" doc:"The volume's ID."`
	Name string `json:"name" required:"true" doc:"Identifies the disk in the guest, as /dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_NAME on Linux: 1 to 64 characters of a-z, 0-9 and '-'."`
}

// VolumeDevicePrefix followed by [VolumeAttachment.Name] is a volume's path in a Linux guest with udev.
const VolumeDevicePrefix = "/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_"

// VolumeAttachments is the request that replaces a VM's volumes.
type VolumeAttachments struct {
	Volumes []VolumeAttachment `json:"volumes" required:"true" doc:"At most 32 volumes, in any order."`
}
