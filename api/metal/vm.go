// Package metal defines the wire types of the VM host API that metald serves. Import it as metalv1.
//
// Hosts store [VMSpec] and the types it contains as JSON, and hash that JSON to recognize a repeated
// create request. Keep their field order, and tag new fields omitzero.
package metal

import "time"

// VMSpec is the request that creates a VM.
type VMSpec struct {
	Compute
	DiskMiB        int64             `json:"disk_mib" required:"true" doc:"Disk size. A disk can grow later but cannot shrink."`
	DiskLimits     DiskLimits        `json:"disk_limits,omitzero" required:"false" doc:"Limits on the disk's throughput and operations per second."`
	Image          ImageSpec         `json:"image" required:"true" doc:"The image that the VM boots from, and where to download it."`
	Hostname       string            `json:"hostname" required:"false" doc:"Defaults to the VM ID."`
	SSHKeys        []string          `json:"ssh_keys" required:"false" doc:"Lines of an authorized_keys file, for cloud-init's default user or else for root. At most 100 keys of up to 16 KiB each."`
	UserData       string            `json:"user_data" required:"false" doc:"cloud-init user data. At most 64 KiB."`
	UserDataBase64 string            `json:"user_data_base64,omitzero" required:"false" doc:"Binary user data, such as gzip, in standard base64. At most 64 KiB when decoded. Cannot be combined with user_data."`
	Metadata       map[string]string `json:"metadata" required:"false" doc:"Key-value pairs exposed to the guest. At most 64 KiB in total."`
	Network        NetworkSpec       `json:"network" required:"false" doc:"Addresses, rate limits and firewall. The default is uplink egress without a firewall."`
	Power          PowerState        `json:"power,omitempty" required:"false" enum:"running,stopped,paused" default:"running" doc:"The initial power state."`

	StoragePool string             `json:"storage_pool,omitzero" required:"false" doc:"The shared storage pool of the boot disk. By default, the disk is on this host."`
	Volumes     []VolumeAttachment `json:"volumes,omitzero" required:"false" doc:"Volumes of this host to attach from the first boot."`

	Identity Identity `json:"identity,omitzero" required:"false" doc:"The identity of a VM that this one restores. The host chooses the parts that are omitted."`

	Devices Devices `json:"devices,omitzero" required:"false" doc:"Hardware other than the default."`
	CDs     []CD    `json:"cds,omitzero" required:"false" doc:"The discs in the CD drives."`
}

// Compute is a VM's CPU and memory allocation.
type Compute struct {
	CPUMillicores int `json:"cpu_millicores" required:"true" minimum:"100" maximum:"32000" doc:"CPU limit in thousandths of a CPU. The guest's vCPU count is the limit rounded up to whole CPUs."`
	MemoryMiB     int `json:"memory_mib" required:"true" doc:"Guest memory in MiB."`
}

// PowerState is a VM's desired power state.
type PowerState string

// Power states.
const (
	PowerRunning PowerState = "running"
	PowerStopped PowerState = "stopped"
	PowerPaused  PowerState = "paused"
)

// Power is the request that sets a VM's power state.
type Power struct {
	State PowerState `json:"state" required:"true" enum:"running,stopped,paused" doc:"The desired power state."`
}

// Disk is the request that grows a VM's disk and sets its limits.
type Disk struct {
	DiskMiB int64       `json:"disk_mib" required:"true" doc:"Must be at least the current size."`
	Limits  *DiskLimits `json:"disk_limits,omitzero" required:"false" doc:"Replaces both limits. If omitted, they are unchanged."`
}

// DiskLimits limits a guest's disk reads and writes combined.
type DiskLimits struct {
	ThroughputMiBps int64 `json:"throughput_mibps" required:"false" doc:"MiB per second. 0 means unlimited."`
	IOPS            int64 `json:"iops" required:"false" doc:"Operations per second. 0 means unlimited."`
}

// SSHKeys is the request that replaces a VM's SSH keys.
type SSHKeys struct {
	SSHKeys []string `json:"ssh_keys" required:"true" doc:"At most 100 keys of up to 16 KiB each."`
}

// Metadata is the request that replaces the metadata exposed to the guest.
type Metadata struct {
	Metadata map[string]string `json:"metadata" required:"true" doc:"At most 64 KiB in total."`
}

// Manifest is what a VM's controller stores with it, in order to recognize the VM after it has lost
// its own data. The host does not interpret it, and the guest cannot read it.
type Manifest struct {
	Sequence int64  `json:"sequence" required:"true" doc:"Orders the manifests of a VM. It must be positive, and cannot decrease. 0 in a response means that the VM has no manifest."`
	Data     string `json:"data" required:"true" doc:"Opaque text of at most 768 KiB."`
}

// VM is a virtual machine as the API returns it. It omits URLs, user data, host paths, PIDs and UIDs.
type VM struct {
	ID       string      `json:"id" doc:"The VM's ID, which the caller chose when creating it."`
	Desired  Desired     `json:"desired" doc:"The state that callers have requested."`
	Observed Observed    `json:"observed" doc:"The state that the host last observed."`
	Image    ImageDigest `json:"image" doc:"The content of the image that the VM was created from."`
	Network  Interface   `json:"network" doc:"The VM's network interface."`
	Usage    *Usage      `json:"usage,omitzero" required:"false" doc:"Only if it was requested and the VM has a process."`
	// Migration is nil unless the VM is locked.
	Migration *VMMigration `json:"migration,omitempty" doc:"Set while a migration has locked the VM."`

	IsCaller bool `json:"is_caller,omitempty" doc:"Whether the request came from this VM's guest. Set only in the response to a GET of one VM."`

	ManifestSequence int64 `json:"manifest_sequence,omitempty" doc:"The sequence number of the VM's manifest, if it has one."`

	RestorePoints []RestorePoint `json:"restore_points,omitempty" doc:"The VM's restore points, oldest first."`
	Restore       *Restore       `json:"restore,omitempty" doc:"The VM's latest restore."`
	DiskMove      *DiskMove      `json:"disk_move,omitempty" doc:"Set while the boot disk moves to another storage pool."`
}

// VMList holds all VMs on a host, sorted by ID.
type VMList struct {
	VMs []VM `json:"vms" doc:"All VMs on the host, sorted by ID."`
}

// Desired is a VM's desired state.
type Desired struct {
	CPUMillicores     int               `json:"cpu_millicores" doc:"CPU limit in thousandths of a CPU."`
	MemoryMiB         int               `json:"memory_mib" doc:"Guest memory in MiB."`
	DiskMiB           int64             `json:"disk_mib" doc:"Disk size in MiB."`
	DiskLimits        DiskLimits        `json:"disk_limits" doc:"Limits on the disk's throughput and operations per second."`
	Image             Image             `json:"image" doc:"The image that the VM was created from, without its URLs."`
	Hostname          string            `json:"hostname" doc:"The guest's hostname."`
	SSHKeys           []string          `json:"ssh_keys" doc:"Lines of an authorized_keys file, for cloud-init's default user or else for root."`
	Metadata          map[string]string `json:"metadata" doc:"Key-value pairs exposed to the guest."`
	Network           NetworkSpec       `json:"network" doc:"Addresses, rate limits and firewall."`
	Power             PowerState        `json:"power" enum:"running,stopped,paused" doc:"The desired power state."`
	Generation        int64             `json:"generation" doc:"Incremented whenever the desired state changes."`
	RestartGeneration int64             `json:"restart_generation" doc:"Incremented by every accepted restart."`

	StoragePool string             `json:"storage_pool,omitempty" doc:"The shared storage pool of the boot disk. Absent if the disk is on this host."`
	Volumes     []VolumeAttachment `json:"volumes,omitempty" doc:"The volumes to attach, sorted by ID."`

	Devices Devices      `json:"devices,omitzero" required:"false" doc:"The hardware for the next start. Default values are omitted, and interfaces are sorted by index."`
	CDs     []InsertedCD `json:"cds,omitempty" doc:"The discs, sorted by drive."`
}

// Observed is a VM's state as last observed by its host.
type Observed struct {
	State             State      `json:"state" enum:"unknown,created,running,paused,stopped,failed,destroyed" doc:"The VM's life cycle state. unknown means that the host could not determine it."`
	Generation        int64      `json:"generation" doc:"The last generation that was fully applied. The VM is up to date when it equals the desired generation."`
	RestartGeneration int64      `json:"restart_generation" doc:"The last restart generation that was applied. A restart is pending while it is below the desired one."`
	NetworkGeneration int64      `json:"network_generation,omitempty" doc:"The last generation whose network was applied. Once it equals the desired generation, the host has dropped the VM's earlier addresses."`
	Phase             Phase      `json:"phase" doc:"The reconciliation step in progress."`
	Error             *Fault     `json:"error" doc:"Why the last step failed. It uses the same codes as error responses."`
	StartedAt         *time.Time `json:"started_at" doc:"When the VM's process started, or null if it has none."`
	Addresses         []string   `json:"addresses" doc:"The VM's public address, if any, followed by the addresses assigned to the guest."`
	DiskUsedMiB       int64      `json:"disk_used_mib" doc:"The space that the disk occupies on the host, in MiB."`
	RestartRequired   bool       `json:"restart_required" doc:"Whether a change to CPU, memory, devices or a mesh address is waiting for the next start."`
	HasRun            bool       `json:"has_run,omitempty" doc:"Whether the guest may ever have run on this host, so that its disk may have data. Absent if it has not."`
	SSHKeysPending    bool       `json:"ssh_keys_pending" doc:"Whether the guest has yet to confirm the last change to the SSH keys. Until then, replaced keys may still log in."`
	Recovering        bool       `json:"recovering,omitempty" doc:"Whether the host has taken the VM over from a lost one, but has yet to install its saved state."`

	BootFailure string           `json:"boot_failure,omitempty" doc:"Why the running guest has failed to boot, if its output shows that."`
	Interfaces  []GuestInterface `json:"interfaces,omitempty" doc:"The addresses of the bridged interfaces, if the guest agent reports them."`
}

// State is a VM's observed lifecycle state.
type State string

// VM states.
const (
	StateUnknown   State = "unknown"
	StateCreated   State = "created"
	StateRunning   State = "running"
	StatePaused    State = "paused"
	StateStopped   State = "stopped"
	StateFailed    State = "failed"
	StateDestroyed State = "destroyed"
)

// Phase is the reconciliation step in progress. It is recorded before the step starts.
type Phase string

// Phases, in order.
const (
	PhaseImage           Phase = "image"
	PhaseDisk            Phase = "disk"
	PhaseNetwork         Phase = "network"
	PhaseLaunch          Phase = "launch"
	PhaseGuest           Phase = "guest"
	PhaseReady           Phase = "ready"
	PhaseTeardownRuntime Phase = "teardown.runtime"
	PhaseTeardownNetwork Phase = "teardown.network"
	PhaseTeardownDisk    Phase = "teardown.disk"
)

// ConsoleMode selects the kind of console to open.
type ConsoleMode string

// Console modes.
const (
	ConsoleTTY  ConsoleMode = "tty"  // the serial port
	ConsoleSSH  ConsoleMode = "ssh"  // a new root shell
	ConsoleExec ConsoleMode = "exec" // an SSH connection that is logged in as root
	ConsoleVNC  ConsoleMode = "vnc"  // the display, as an RFB stream in binary messages
)

// Valid reports whether m is a known mode.
func (m ConsoleMode) Valid() bool {
	return m == ConsoleTTY || m == ConsoleSSH || m == ConsoleExec || m == ConsoleVNC
}

// ConsoleTokenHeader carries the single-use token of a console request.
const ConsoleTokenHeader = "X-Console-Token"
