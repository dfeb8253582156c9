package metal

import "net/netip"

// A shared disk is an RBD image in a Ceph cluster. Each has a RADOS namespace of its own, which the caller
// creates and erases. A host can reach a namespace only while it has a key for it, and never erases a disk.

// NamespacePrefix starts the name of every namespace.
const NamespacePrefix = "freehold."

// The prefixes of the namespaces of boot disks, volumes and images.
const (
	VMNamespacePrefix     = NamespacePrefix + "vm."
	VolumeNamespacePrefix = NamespacePrefix + "volume."
	ImageNamespacePrefix  = NamespacePrefix + "image."
)

// VMNamespace returns the namespace of the boot disk of the VM with the given ID. Its key must also be able
// to read the namespaces of images.
func VMNamespace(id string) string { return VMNamespacePrefix + id }

// VolumeNamespace returns the namespace of the volume with the given ID.
func VolumeNamespace(id string) string { return VolumeNamespacePrefix + id }

// ImageNamespace returns the namespace of the image whose root file system has the given SHA-256 digest, in
// lowercase hexadecimal. A host needs its key only to import the image.
func ImageNamespace(digest string) string { return ImageNamespacePrefix + digest }

// BaseImage names the RBD image in an [ImageNamespace], and its snapshot that boot disks are cloned from.
// The image appears under this name only once it is complete.
const BaseImage = "base"

// DiskImagePrefix starts the name of the RBD image that is a boot disk or a volume. An image gets such a name only once it
// is complete.
const DiskImagePrefix = "disk."

// StorageKeySpec is the request that lets a host use one namespace of a shared storage pool.
type StorageKeySpec struct {
	Monitors []string `json:"monitors" required:"true" doc:"The addresses of Ceph's monitors, each as IP:PORT of the v2 protocol."`
	Pool     string   `json:"pool" required:"true" doc:"The name of the RADOS pool."`
	User     string   `json:"user" required:"true" doc:"The Ceph user, without the prefix client."`
	Secret   string   `json:"secret" required:"true" doc:"The user's key. The host never returns it."`
}

// StorageKey is a key as the API returns it.
type StorageKey struct {
	Namespace string   `json:"namespace" doc:"The RADOS namespace that the key opens."`
	Monitors  []string `json:"monitors" doc:"The addresses of Ceph's monitors."`
	Pool      string   `json:"pool" doc:"The name of the RADOS pool."`
	User      string   `json:"user" doc:"The Ceph user."`
	Digest    string   `json:"digest" doc:"The SHA-256 digest of the secret, in hexadecimal."`
	InUse     bool     `json:"in_use" doc:"Whether the host has the VM or volume of the namespace. Such a key can be replaced, but not deleted."`

	OpenFrom []netip.Addr `json:"open_from,omitempty" doc:"The addresses from which running storage daemons have the disk open. After a change of routes, a daemon keeps its address until the host has a new key and has stopped it."`
}

// StorageKeyList holds the keys that a host has for one storage pool.
type StorageKeyList struct {
	Keys    []StorageKey `json:"keys" doc:"The keys, sorted by namespace."`
	Address netip.Addr   `json:"address,omitzero" doc:"The address from which the host connects to the monitor in the request. Absent if it has no route."`
	Fault   string       `json:"fault,omitempty" doc:"Why the host cannot use shared storage, such as a program that is not installed."`
}

// StoragePoolUpdate is the request that moves a VM's boot disk.
type StoragePoolUpdate struct {
	StoragePool string `json:"storage_pool" required:"true" doc:"The shared storage pool to copy the disk to. The disk's present pool, which is empty for the host, cancels a move."`
}

// DiskMove is the move of a stopped VM's boot disk to a shared storage pool. The VM cannot start until it has ended.
type DiskMove struct {
	StoragePool string         `json:"storage_pool" doc:"The pool that the disk is copied to. It becomes the VM's once the copy is complete."`
	Progress    VolumeProgress `json:"progress" doc:"The progress of the copy."`
	Error       *Fault         `json:"error,omitempty" doc:"Why the last attempt failed. The host keeps trying."`
}
