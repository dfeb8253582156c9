package atlas

import (
	"net/netip"
	"time"

	"freehold.dev/freehold/api/meta"
)

// VirtualMachine is a VM that the server places on a host. It is Ready when its host has applied the
// spec and the VM is in the desired power state, whether or not its guest has booted.
type VirtualMachine = meta.Resource[VirtualMachineSpec, VirtualMachineStatus]

// VirtualMachineSpec is the desired state of a VM. By default a VM has 1 CPU, 1 GiB of memory and a
// disk of 10 GiB, or its image's size if that is larger.
type VirtualMachineSpec struct {
	Image    string `json:"image,omitempty" doc:"The image to boot from. If there is none of this name, it is created from the image catalog, which has names such as debian-13. Cannot be changed."`
	Snapshot string `json:"snapshot,omitempty" doc:"The VM snapshot to clone, instead of an image. The clone gets a new identity, and a copy of each volume named VM-VOLUME. Cannot be changed."`
	Backup   string `json:"backup,omitempty" doc:"The VM backup to clone, like snapshot. Cannot be changed."`
	Resources
	StoragePool    string             `json:"storagePool,omitempty" doc:"The pool that stores the boot disk. The default is local. Changing it from a local to a shared pool copies the disk, and requires the VM to be stopped and to have no snapshots. A disk cannot leave a shared pool."`
	DiskLimits     DiskLimits         `json:"diskLimits,omitzero" doc:"Limits on disk reads and writes combined."`
	Volumes        []VolumeAttachment `json:"volumes,omitempty" doc:"Up to 32 volumes to attach, in addition to the boot disk. A change needs no restart. Deleting the VM keeps them."`
	Power          PowerState         `json:"power,omitempty" enum:"running,stopped,paused" doc:"The desired power state. The default is running."`
	Restarts       int64              `json:"restarts,omitempty" doc:"Incrementing this restarts the VM, or starts a guest that powered itself off."`
	Hostname       string             `json:"hostname,omitempty" doc:"The guest's hostname. The default is the VM's name. Cannot be changed."`
	SSHKeys        []string           `json:"sshKeys,omitempty" doc:"Lines of an authorized_keys file. The default is the saved SSH keys of the user who creates the VM."`
	NoSavedSSHKeys bool               `json:"noSavedSSHKeys,omitempty" doc:"Do not default to the user's saved SSH keys. Setting it later removes the keys that were added by default."`
	UserData       string             `json:"userData,omitempty" doc:"NoCloud user data of at most 64 KiB. Redacted for the view role, and in a tenant's VMs for all roles. Cannot be changed."`
	UserDataBase64 string             `json:"userDataBase64,omitempty" doc:"Binary user data in base64, instead of userData."`
	Metadata       map[string]string  `json:"metadata,omitempty" doc:"Key-value pairs that the guest can read."`
	Network        RoutedNetwork      `json:"network,omitzero" doc:"Addresses, isolation and rate limits."`
	Placement      Placement          `json:"placement,omitzero" doc:"Constraints on the VM's host. A change applies to the next migration."`
	Failover       bool               `json:"failover,omitempty" doc:"Start the VM on another host if its own is lost. Requires the boot disk and all volumes to be in shared storage pools."`
	StreamNode     bool               `json:"streamNode,omitempty" doc:"Install the agent with cloud-init and enroll the VM as a Hub node with the VM's name and labels. Cannot be changed."`

	ManagementAccess bool `json:"managementAccess,omitempty" doc:"Let the guest connect to metald on the hosts, and to Talos machines in maintenance mode. That is enough to take over such a machine."`

	Hardware Hardware `json:"hardware,omitzero" doc:"Firmware, device models and boot order. A change takes effect at the next start."`
	CDROMs   []CDROM  `json:"cdroms,omitempty" doc:"Up to two CD drives. A VM that is created with a disc and no image gets a blank disk. Changing a disc needs no restart; adding or removing a drive does."`
	NICs     []NIC    `json:"nics,omitempty" doc:"Up to 8 interfaces on bridged networks. A change takes effect at the next start."`
}

// ConditionEnrolled is present once a VM with spec.streamNode has a node. It is True when the guest's
// agent has enrolled.
const ConditionEnrolled = "Enrolled"

// PowerState is a VM's desired power state.
type PowerState string

// Power states.
const (
	PowerRunning PowerState = "running"
	PowerStopped PowerState = "stopped"
	PowerPaused  PowerState = "paused"
)

// DiskLimits limits a guest's disk. Zero means unlimited.
type DiskLimits struct {
	ThroughputMiBps int64 `json:"throughputMiBps,omitempty" doc:"MiB per second."`
	IOPS            int64 `json:"iops,omitempty" doc:"Operations per second."`
}

// Special values in [RoutedNetwork].
const (
	DefaultNetwork  = "default"
	NoRoutedNetwork = "none"
	NoAddressPool   = "none"
)

// RoutedNetwork is the configuration of a VM's routed interface.
type RoutedNetwork struct {
	Name            string    `json:"name,omitempty" doc:"VMs reach each other on the mesh only if they have the same network name. With none, the VM has no routed interface. The default is none if the VM is created with nics and no other setting here, and otherwise default. Cannot be changed."`
	AddressPool     string    `json:"addressPool,omitempty" doc:"The pool of the VM's public address, or none. By default, a new VM uses the default pool if there is one. A change needs no restart."`
	ReservedAddress string    `json:"reservedAddress,omitempty" doc:"The reserved address to use as the public address, instead of one from a pool. To detach it, remove this and set addressPool to none."`
	Egress          string    `json:"egress,omitempty" enum:"uplink,mesh,none" doc:"What the VM can reach: the uplink and the mesh (the default), only the mesh, or nothing."`
	PrivateMbps     int       `json:"privateMbps,omitempty" doc:"Rate limit for mesh traffic in each direction."`
	PublicMbps      int       `json:"publicMbps,omitempty" doc:"Rate limit for all other traffic in each direction."`
	Firewall        *Firewall `json:"firewall,omitempty" doc:"If set, only replies and the traffic that a rule allows pass."`
}

// Firewall is an allowlist.
type Firewall struct {
	Ingress []FirewallRule `json:"ingress,omitempty" doc:"Connections that the VM may accept."`
	Egress  []FirewallRule `json:"egress,omitempty" doc:"Connections that the VM may open. To reach another network, name a prefix inside the mesh's range. To reach the VM's own host, name its address alone, such as 192.0.2.10/32."`
}

// FirewallRule allows traffic to or from a set of prefixes.
type FirewallRule struct {
	Protocol string         `json:"protocol" enum:"any,tcp,udp,icmp" doc:"The IP protocol."`
	Ports    string         `json:"ports,omitempty" doc:"A port (N) or range (N-M), for tcp and udp only. By default, all ports."`
	Prefixes []netip.Prefix `json:"prefixes,omitempty" doc:"IPv4 or IPv6 prefixes without host bits. By default, all addresses."`
}

// Placement constrains the host of a VM.
type Placement struct {
	HostSelector string `json:"hostSelector,omitempty" doc:"A label selector that the host must match. Every host has the label freehold.dev/host with its name."`
	Group        string `json:"group,omitempty" doc:"VMs with the same group are spread over hosts, and a drain moves only one of them at a time."`
	AntiAffinity string `json:"antiAffinity,omitempty" enum:"preferred,required" doc:"With required, two VMs of the group never share a host. The default is preferred."`
}

// LabelHost is the label that holds a host's own name.
const LabelHost = "freehold.dev/host"

// Values of [Placement.AntiAffinity].
const (
	AntiAffinityPreferred = "preferred"
	AntiAffinityRequired  = "required"
)

// VirtualMachineStatus is the observed state of a VM.
type VirtualMachineStatus struct {
	meta.Readiness
	State           State         `json:"state,omitempty" enum:"Pending,Creating,Running,Paused,Stopped,Failed,Unknown,Lost" doc:"The VM's state as last observed."`
	Host            string        `json:"host,omitempty" doc:"The host that has the VM."`
	ID              string        `json:"id,omitempty" doc:"The VM's ID on its host. Set once the host has accepted the VM."`
	MeshIPv4        netip.Addr    `json:"meshIPv4,omitzero" doc:"The address at which VMs of the same network reach this one."`
	PublicIPv4      netip.Addr    `json:"publicIPv4,omitzero" doc:"The VM's address on the LAN."`
	StartedAt       time.Time     `json:"startedAt,omitzero" doc:"When the guest last started."`
	Restarts        int64         `json:"restarts,omitempty" doc:"The last value of spec.restarts that the host has accepted."`
	HostRestarts    int64         `json:"hostRestarts,omitempty" doc:"The host's own count of restarts at that time. It shows whether an interrupted request was accepted."`
	RestartRequired bool          `json:"restartRequired,omitempty" doc:"Whether a change to CPU, memory or hardware is waiting for the next start."`
	SSHKeysPending  bool          `json:"sshKeysPending,omitempty" doc:"Whether the guest has yet to confirm the last change to the SSH keys."`
	Migration       string        `json:"migration,omitempty" doc:"The migration that is moving the VM."`
	Restore         string        `json:"restore,omitempty" doc:"The restore that is writing the VM's disks."`
	LastMigrationID string        `json:"lastMigrationID,omitempty" doc:"The hosts' ID of the last migration that ended. A host that missed its end is updated when it returns."`
	LastRestoreID   string        `json:"lastRestoreID,omitempty" doc:"The hosts' ID of the last restore that ended."`
	SharedDisk      bool          `json:"sharedDisk,omitempty" doc:"Whether the boot disk is in a shared storage pool, and so takes no space on hosts. Set once the VM is placed."`
	Reservations    []Reservation `json:"reservations,omitempty" doc:"The capacity that the VM holds: on its host and, while it migrates, on the destination."`
	Volumes         []string      `json:"volumes,omitempty" doc:"The volumes for which the VM holds space on each of those hosts: those that its host has accepted, or that it was just placed with."`

	TargetStoragePool string `json:"targetStoragePool,omitempty" doc:"The shared pool that the boot disk is moving to. The disk is on its host meanwhile."`
	FormerStoragePool string `json:"formerStoragePool,omitempty" doc:"The target of a canceled move, until the copy there is erased."`

	Failover *FailoverStatus `json:"failover,omitempty" doc:"The latest failover, if there has been one."`
	Content  *Content        `json:"content,omitempty" doc:"Set if a VM with a shared disk boots a kernel directly. The server keeps these files for a failover."`

	Progress *Progress `json:"progress,omitempty" doc:"The download, restore or move of the boot disk that the VM is waiting for."`

	InheritedNetwork RoutedNetwork `json:"inheritedNetwork,omitzero" doc:"The firewall and rate limits of a clone's source. They apply where the spec has none."`

	ReleasingIPv4 []netip.Addr `json:"releasingIPv4,omitempty" doc:"Other public addresses that the host may still have for the VM. Nothing else gets them until it confirms that it has dropped them."`
	AddressUnused bool         `json:"addressUnused,omitempty" doc:"Set until the guest has run with a newly attached address. Until then, a pool replaces one that another machine has."`

	FailedAttempts []FailedAttempt `json:"failedAttempts,omitempty" doc:"The hosts that failed to create the VM, and from which it was taken before it had ever run."`

	Manifest  ManifestStatus `json:"manifest,omitzero" doc:"The copy of the VM that the server keeps on its host. A newer one there shows that the database is out of date."`
	AdoptedAt time.Time      `json:"adoptedAt,omitzero" doc:"When the server adopted the VM, if it did not create it."`

	Hardware Hardware    `json:"hardware,omitzero" doc:"spec.hardware with the defaults applied, including those of the image or of a clone's source."`
	NICs     []NICStatus `json:"nics,omitempty" doc:"The bridged interfaces, in the order of spec.nics."`

	ReleasingNICs []NICStatus `json:"releasingNICs,omitempty" doc:"Former interfaces that the guest may have until it stops or restarts. Their MAC addresses and networks stay in use."`
}

// ManifestStatus identifies the last manifest that the server has begun to send to a VM's host.
type ManifestStatus struct {
	Sequence int64  `json:"sequence" doc:"A number that increases with each manifest."`
	Digest   string `json:"digest,omitempty" doc:"Identifies the manifest's content."`
	Pending  bool   `json:"pending,omitempty" doc:"Set while the host may lack the manifest, or a part of the spec in it."`
	Restored bool   `json:"restored,omitempty" doc:"Set if the VM had a request pending in a backup that has been restored, until it is compared with its host."`
}

// AnnotationID holds the ID of an adopted or restored VM on its host, if that does not derive from its name and UID.
const AnnotationID = "freehold.dev/vm-id"

// ReasonImageNotReady is the reason of the Ready condition while a VM waits for its image.
const ReasonImageNotReady = "ImageNotReady"

// ReasonUnschedulable is the reason of the Ready condition while no host can take a VM.
const ReasonUnschedulable = "Unschedulable"

// ReasonNoAddress is the reason of the Ready condition while there is no free address for a VM.
const ReasonNoAddress = "NoAddress"

// ReasonBootFailed is the reason of the Ready condition if the host has applied the spec, but the guest has failed to boot.
const ReasonBootFailed = "BootFailed"

// ReasonAddressInUse is the reason of the Ready condition while another machine has a VM's public address.
const ReasonAddressInUse = "AddressInUse"

// Reservation is capacity that a VM holds on a host.
type Reservation struct {
	Host string `json:"host" doc:"The host's name."`
	Resources
}

// State is a VM's observed state.
type State string

// VM states.
const (
	StatePending  State = "Pending"  // not placed yet
	StateCreating State = "Creating" // placed, but never started
	StateRunning  State = "Running"
	StatePaused   State = "Paused"
	StateStopped  State = "Stopped"
	StateFailed   State = "Failed"  // the host cannot run it, and keeps trying
	StateUnknown  State = "Unknown" // its host is unreachable or cannot observe it
	StateLost     State = "Lost"    // its host was removed, or no longer has it
)
