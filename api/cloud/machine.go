package cloud

import (
	"time"

	"freehold.dev/freehold/api/meta"
)

// Machine is a physical or virtual machine.
type Machine = meta.Resource[MachineSpec, MachineStatus]

// MachineSpec is projected from the tenant's OpenTofu state or, for an unassigned machine, set at
// registration.
type MachineSpec struct {
	ManagementAddress string   `json:"managementAddress" doc:"The address of the Talos API: host or host:port (default port 50000). Editing it does not replace a tenant's machine: the hardware at the new address must be the same."`
	FormerAddresses   []string `json:"formerAddresses,omitempty" readOnly:"true" doc:"The other addresses that the machine has had since it was bound. A node group that lists one of them keeps the machine."`
	InstallDisk       string   `json:"installDisk,omitempty" doc:"The disk to install Talos on, such as /dev/nvme0n1. It overrides config patches and the automatic choice, and has no effect on a configured machine."`
	Connected         bool     `json:"connected" readOnly:"true" doc:"A copy of status.connected."`
	Restart           *Restart `json:"restart,omitempty" readOnly:"true" doc:"The most recent restart request and its progress."`
}

// Stage is the lifecycle stage of a machine.
type Stage string

// Machine stages.
const (
	StageInitializing Stage = "initializing" // Talos booting, no config applied yet
	StageInstalling   Stage = "installing"
	StageConfiguring  Stage = "configuring" // config applied, services starting
	StageReady        Stage = "ready"
	StageRestarting   Stage = "restarting"
	StageStopping     Stage = "stopping"
	StageOff          Stage = "off"
	StageUpdating     Stage = "updating"
	StageRemoving     Stage = "removing"
)

// Stages that appear only in MachineStatus.DisplayStage.
const (
	StageMaintenance Stage = "maintenance" // unassigned and available
	StageUnreachable Stage = "unreachable" // and not because of an operation
	StageNotReady    Stage = "not-ready"   // booted, but not healthy
)

// MachineStatus is the last observed state of a machine.
type MachineStatus struct {
	DisplayName        string            `json:"displayName,omitempty" doc:"The name to show: the node group and slot, such as prod-worker-0, or the address of an unassigned machine. Unlike metadata.name, it can pass to another machine. Read-only."`
	DisplayStage       Stage             `json:"displayStage,omitempty" enum:"initializing,installing,configuring,ready,restarting,stopping,off,updating,removing,maintenance,unreachable,not-ready" doc:"The stage to show: the value of stage, or else maintenance, unreachable or not-ready where that says more. Read-only."`
	Connected          bool              `json:"connected" doc:"Whether the Talos API is reachable."`
	Stage              Stage             `json:"stage,omitempty" doc:"One of initializing, installing, configuring, ready, restarting, stopping, off, updating or removing."`
	Ready              bool              `json:"ready" doc:"Whether all services are healthy."`
	Role               Role              `json:"role,omitempty" doc:"The role that the machine is configured with."`
	TalosVersion       string            `json:"talosVersion,omitempty" doc:"The running Talos version."`
	RequestedTalos     string            `json:"requestedTalosVersion,omitempty" doc:"The Talos version last requested for the machine. It is downgraded only if the spec falls below this."`
	KubernetesVersion  string            `json:"kubernetesVersion,omitempty" doc:"The running Kubernetes version."`
	ConfigUpToDate     bool              `json:"configUpToDate" doc:"Whether the machine runs the desired configuration."`
	ConfigDigest       string            `json:"configDigest,omitempty" doc:"A digest of the running configuration. It reveals no secrets."`
	Maintenance        bool              `json:"maintenance" doc:"Whether the machine is in maintenance mode, waiting for a configuration."`
	Hardware           Hardware          `json:"hardware,omitzero" doc:"The CPUs, memory and disks."`
	Network            Network           `json:"network,omitzero" doc:"The hostname, addresses and gateways."`
	Schematic          Schematic         `json:"schematic,omitzero" doc:"The image schematic and its extensions."`
	Platform           string            `json:"platform,omitempty" doc:"The Talos platform, such as metal or openstack."`
	SecureBoot         bool              `json:"secureBoot,omitempty" doc:"Whether the machine booted with Secure Boot."`
	Install            *Install          `json:"install,omitempty" doc:"How the machine's installation differs from its node group's configuration."`
	Settings           *ResolvedSettings `json:"settings,omitempty" doc:"The machine's own settings, from its node group's spec.machines and the tenant's VIP."`
	ListedAddress      string            `json:"listedAddress,omitempty" doc:"The address by which the machine's node group lists it. It does not change when the machine gets another address."`
	HadDataDisks       bool              `json:"hadDataDisks,omitempty" doc:"Whether the machine has run in its tenant with other internal disks than the system disk. If so, reinstalling it requires spec.installDisk."`
	Drain              *Drain            `json:"drain,omitempty" doc:"The drain for a reboot or removal, until the Node is uncordoned."`
	LastError          string            `json:"lastError" doc:"The most recent error, if any."`
	DisconnectedAt     *time.Time        `json:"disconnectedAt,omitempty" doc:"When the machine became unreachable."`
	BootID             string            `json:"bootId,omitempty" doc:"The kernel's boot ID, which changes with every reboot."`
	APIServerError     string            `json:"apiServerError,omitempty" doc:"Why the Kubernetes API server on this control-plane machine does not serve. The machine is then not ready, whatever Talos reports."`
	NodeRegistered     bool              `json:"nodeRegistered,omitempty" doc:"Whether the machine has had a Node since it booted. If so, a missing Node counts as unreachable."`
	NodeUnreachable    bool              `json:"nodeUnreachable,omitempty" doc:"Whether Kubernetes has stopped hearing from the machine's kubelet. The machine is then not ready, whatever Talos reports."`
	EtcdMemberID       string            `json:"etcdMemberId,omitempty" doc:"The hexadecimal ID that the machine's etcd member last reported. It is kept until the machine is released."`
	ObservedGeneration int64             `json:"observedGeneration,omitempty" doc:"The metadata.generation that the Ready condition was computed from."`
	Conditions         []meta.Condition  `json:"conditions,omitempty" doc:"The machine's conditions, including Ready."`
}

// Reasons of a machine's Ready condition on which clients depend.
const (
	ReasonRestarting = "Restarting"
	ReasonNotHealthy = "NotHealthy"
)

// Install holds the install settings that were chosen for one machine.
type Install struct {
	Disk       string `json:"disk,omitempty" doc:"The install disk, unless it is that of the node group."`
	Image      string `json:"image,omitempty" doc:"The installer image, unless it is that of the node group."`
	Address    string `json:"address,omitempty" doc:"The static address in the management network that the machine's own patches install it with."`
	Encrypted  bool   `json:"encrypted,omitempty" doc:"Whether the tenant's spec.diskEncryption applies to the machine."`
	Error      string `json:"error,omitempty" doc:"Why Talos cannot be installed."`
	WrongMedia bool   `json:"wrongMedia,omitempty" doc:"Whether the error concerns the Talos that the machine has booted, and not its disks."`
}

// Hardware is the hardware that a machine reports.
type Hardware struct {
	UUID          string         `json:"uuid,omitempty" doc:"The system UUID from SMBIOS."`
	MACAddresses  []string       `json:"macAddresses,omitempty" doc:"The permanent addresses of the physical network interfaces. Together with uuid, they identify the machine."`
	Processors    []Processor    `json:"processors,omitempty" doc:"One entry for each CPU socket."`
	MemoryModules []MemoryModule `json:"memoryModules,omitempty" doc:"The installed memory modules."`
	BlockDevices  []BlockDevice  `json:"blockDevices,omitempty" doc:"The writable disks, sorted by name."`
}

// Processor is one CPU socket.
type Processor struct {
	CoreCount   int    `json:"coreCount" doc:"The number of cores."`
	Description string `json:"description,omitempty" doc:"The CPU's model."`
}

// MemoryModule is one module; its size is in MiB.
type MemoryModule struct {
	SizeMB int `json:"sizeMb" doc:"The module's size in MiB."`
}

// BlockDevice is one disk; its size is in bytes.
type BlockDevice struct {
	Name       string   `json:"name,omitempty" doc:"The device path, such as /dev/sda."`
	Size       int64    `json:"size" doc:"The disk's size in bytes."`
	Type       string   `json:"type,omitempty" doc:"One of nvme, ssd or hdd."`
	Transport  string   `json:"transport,omitempty" doc:"How the disk is attached, such as nvme, sata, virtio or usb."`
	Links      []string `json:"links,omitempty" doc:"Stable paths of the disk, under /dev/disk."`
	SystemDisk bool     `json:"systemDisk" doc:"Whether Talos is installed on this disk."`
}

// Network is the network configuration that a machine reports.
type Network struct {
	Hostname        string   `json:"hostname,omitempty" doc:"The machine's hostname."`
	Addresses       []string `json:"addresses,omitempty" doc:"The machine's IP addresses."`
	DefaultGateways []string `json:"defaultGateways,omitempty" doc:"The gateways of the default routes."`
	Links           []Link   `json:"links,omitempty" doc:"The physical links, and other links that have one of the addresses."`
}

// Link is a network link and its addresses.
type Link struct {
	Name      string   `json:"name" doc:"The interface name, such as eth0."`
	MAC       string   `json:"mac,omitempty" doc:"The MAC address, if the link is physical and uses its permanent one."`
	Addresses []string `json:"addresses,omitempty" doc:"The addresses of the link, with their prefix lengths."`
}

// Schematic identifies the Image Factory schematic that a machine was installed from.
type Schematic struct {
	ID         string   `json:"id,omitempty" doc:"The schematic's ID in the Image Factory."`
	Extensions []string `json:"extensions,omitempty" doc:"The installed system extensions."`
	Overlay    string   `json:"overlay,omitempty" doc:"The overlay that a single-board computer boots with."`
	Installer  string   `json:"installer,omitempty" doc:"The installer image in the running configuration."`
}
