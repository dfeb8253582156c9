package atlas

import (
	"time"

	"freehold.dev/freehold/api/meta"
)

// Volume is a disk that exists before its VM and outlives it. One VM at a time attaches it, by naming
// it in spec.volumes.
type Volume = meta.Resource[VolumeSpec, VolumeStatus]

// Annotations of the volumes that tenants provision.
const (
	// AnnotationClaim is the NAMESPACE/NAME of the PersistentVolumeClaim that last used the volume.
	AnnotationClaim = "freehold.dev/claim"
	// AnnotationUnclaimed says why no claim uses the volume. Such a volume is kept until it is claimed again or
	// an operator deletes it.
	AnnotationUnclaimed = "freehold.dev/unclaimed"
)

// VolumeSpec is the desired state of a volume.
type VolumeSpec struct {
	SizeMiB     int64  `json:"sizeMiB" doc:"The size in MiB. It can grow while the volume is in use, but cannot shrink."`
	StoragePool string `json:"storagePool,omitempty" doc:"The pool that stores the volume. The default is local. Changing it copies the data, and requires the volume to be detached."`
}

// VolumeStatus is the observed state of a volume.
type VolumeStatus struct {
	meta.Readiness
	State          VolumeState `json:"state,omitempty" enum:"Unallocated,Detached,Attaching,Attached,Detaching,Moving,Unknown,Lost" doc:"The volume's state as last observed."`
	Host           string      `json:"host,omitempty" doc:"The host that has the volume's data."`
	StoragePool    string      `json:"storagePool,omitempty" doc:"The pool that has the volume's data. Set once a host has been chosen."`
	ID             string      `json:"id,omitempty" doc:"The volume's ID on its host. Set once a host has created it."`
	VirtualMachine string      `json:"virtualMachine,omitempty" doc:"The VM that holds the volume. It is cleared once the VM can no longer write to it."`
	Device         string      `json:"device,omitempty" doc:"The volume's path in a Linux guest. It is the same in every VM that sets no deviceName."`
	SizeMiB        int64       `json:"sizeMiB,omitempty" doc:"The size that the host has reserved."`
	UsedMiB        int64       `json:"usedMiB,omitempty" doc:"Roughly the space that the data occupies on the host."`
	Move           *VolumeMove `json:"move,omitempty" doc:"Set while the detached volume moves to another host."`
	Progress       *Progress   `json:"progress,omitempty" doc:"The progress of the move."`

	TargetStoragePool string `json:"targetStoragePool,omitempty" doc:"The pool that the data is being copied to."`
	FormerStoragePool string `json:"formerStoragePool,omitempty" doc:"A shared pool that the volume has left, until the copy there is erased."`

	Recovering  bool        `json:"recovering,omitempty" doc:"Set while its host takes over the shared volume from one that was lost."`
	FailedMove  *FailedMove `json:"failedMove,omitempty" doc:"The last move, if the server abandoned it."`
	StrayCopies []string    `json:"strayCopies,omitempty" doc:"The hosts that have a copy which the server does not use. Each has a difference."`
}

// VolumeState is a volume's observed state.
type VolumeState string

// Volume states.
const (
	VolumeUnallocated VolumeState = "Unallocated" // empty, and on no host until a VM needs it
	VolumeDetached    VolumeState = "Detached"
	VolumeAttaching   VolumeState = "Attaching"
	VolumeAttached    VolumeState = "Attached"
	VolumeDetaching   VolumeState = "Detaching"
	VolumeMoving      VolumeState = "Moving"
	VolumeUnknown     VolumeState = "Unknown" // its host is unreachable
	VolumeLost        VolumeState = "Lost"    // its host was removed, or no longer has it
)

// VolumeMove is the move of a detached volume to another host.
type VolumeMove struct {
	ID          string    `json:"id" doc:"Identifies the move on both hosts."`
	Destination string    `json:"destination" doc:"The host that receives the volume."`
	StartedAt   time.Time `json:"startedAt" doc:"When the move started."`
	AdvancedAt  time.Time `json:"advancedAt,omitzero" doc:"When the copy last made progress."`
	Committed   bool      `json:"committed,omitempty" doc:"Set once the destination has a complete copy. The move can then no longer be canceled."`
}

// FailedMove is a move that was canceled because it made no progress.
type FailedMove struct {
	Destination string    `json:"destination" doc:"The host that did not receive the volume."`
	Message     string    `json:"message" doc:"What the move was waiting for."`
	At          time.Time `json:"at" doc:"When the move was canceled."`
}

// UnknownVolume is a volume that the server has no record of, or a stray copy of one that it knows.
type UnknownVolume struct {
	ID          string `json:"id" doc:"The volume's ID on its host."`
	SizeMiB     int64  `json:"sizeMiB" doc:"The size that the host has reserved."`
	StoragePool string `json:"storagePool,omitempty" doc:"The shared storage pool of its data. Absent if the data is on the host."`
}

// VolumeAttachment attaches a volume to a VM.
type VolumeAttachment struct {
	Name       string `json:"name" doc:"The volume's name."`
	DeviceName string `json:"deviceName,omitempty" doc:"The name that the guest sees. The default is the volume's name. A clone sees its copies under the original names. Cannot be changed while the volume is attached."`
}

// StoragePool is a place that stores volumes.
type StoragePool = meta.Resource[StoragePoolSpec, StoragePoolStatus]

// DefaultStoragePool is the name of the built-in pool, which uses the local disks of all hosts.
const DefaultStoragePool = "local"

// Storage drivers.
const (
	DriverLocal = "local" // each disk is a qcow2 file on one host
	DriverCeph  = "ceph"  // each disk is an RBD image, which any host of the pool can open
)

// StoragePoolSpec is the desired state of a storage pool.
type StoragePoolSpec struct {
	Driver       string    `json:"driver,omitempty" enum:"local,ceph" doc:"How disks are stored. local, the default, keeps each one on one host, and ceph in a Ceph cluster. Cannot be changed."`
	HostSelector string    `json:"hostSelector,omitempty" doc:"A label selector for the hosts that may store the pool's volumes, and so run their VMs. By default, all hosts."`
	Ceph         *CephPool `json:"ceph,omitempty" doc:"How to reach the Ceph cluster. Required with the driver ceph."`
}

// CephPool locates a RADOS pool of an existing Ceph cluster.
type CephPool struct {
	Monitors []string `json:"monitors" doc:"The IP addresses of up to 9 monitors. The default port is 3300."`
	Pool     string   `json:"pool" doc:"The name of the RADOS pool. Cannot be changed."`
	User     string   `json:"user" doc:"The Ceph user with which the server manages the pool, without the prefix client."`
	Key      string   `json:"key,omitempty" doc:"The user's key. It is stored encrypted and never returned. An update that omits it keeps the stored one."`
}

// StoragePoolStatus is the observed state of a storage pool.
type StoragePoolStatus struct {
	meta.Readiness
	Shared       bool  `json:"shared" required:"false" doc:"Whether a volume can change hosts without being copied."`
	Hosts        int64 `json:"hosts" required:"false" doc:"The number of hosts in the pool."`
	Volumes      int64 `json:"volumes" required:"false" doc:"The number of volumes."`
	AllocatedMiB int64 `json:"allocatedMiB" required:"false" doc:"The total size of the volumes and, in a shared pool, of the boot disks."`
	AvailableMiB int64 `json:"availableMiB" required:"false" doc:"The unreserved space of the pool's hosts, which boot disks and other local pools share. In a shared pool, roughly the free space that Ceph reports, or 0 if it has no manager daemon."`

	UsedMiB    int64       `json:"usedMiB,omitempty" doc:"In a shared pool, roughly the size of the data, without replicas."`
	ClusterID  string      `json:"clusterID,omitempty" doc:"The fsid of the Ceph cluster. It cannot change while the pool has disks."`
	HostFaults []HostFault `json:"hostFaults,omitempty" doc:"The hosts of a shared pool that cannot use it. They are given none of its disks."`
}

// HostFault is why a host cannot use a storage pool.
type HostFault struct {
	Host    string `json:"host" doc:"The host's name."`
	Message string `json:"message" doc:"What is wrong."`
}
