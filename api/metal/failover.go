package metal

// RecordObject names the RADOS object in a [VMNamespace] to which the VM's host saves all that is not on the VM's disks.
const RecordObject = "record"

// VariablesObject names the RADOS object in a [VMNamespace] that has the VM's latest UEFI variables.
const VariablesObject = "uefi-variables"

// Recovery is the request that takes over a VM whose host is lost, from the record in the namespace of its boot disk.
// The caller asserts that no other host can write to the VM's disks. The VM arrives stopped and without discs.
type Recovery struct {
	StoragePool string            `json:"storage_pool" required:"true" doc:"The shared storage pool of the boot disk."`
	Network     NetworkSpec       `json:"network" required:"false" doc:"Replaces the network configuration in the record."`
	Image       *ImageSpec        `json:"image,omitempty" required:"false" doc:"Replaces the URLs in the record, if it has the same ref. The host needs them only to boot a kernel directly."`
	Volumes     []RecoveredVolume `json:"volumes,omitempty" required:"false" doc:"The shared volumes to take over with the VM. Others in the record are left alone."`
}

// RecoveredVolume is a volume in a [Recovery].
type RecoveredVolume struct {
	VolumeAttachment
	SizeMiB     int64  `json:"size_mib" required:"true" doc:"The size, unless the record has a larger one."`
	StoragePool string `json:"storage_pool" required:"true" doc:"The shared storage pool of the data."`
}
