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
	DiskLimits     DiskLimits        `json:"disk_limits,omitzero" required:"false"`
	Image          ImageSpec         `json:"image" required:"true"`
	Hostname       string            `json:"hostname" required:"false" doc:"Defaults to the VM ID."`
	SSHKeys        []string          `json:"ssh_keys" required:"false" doc:"Lines of an authorized_keys file, for cloud-init's default user or else for root. At most 100 keys of up to 16 KiB each."`
	UserData       string            `json:"user_data" required:"false" doc:"cloud-init user data. At most 64 KiB."`
	UserDataBase64 string            `json:"user_data_base64,omitzero" required:"false" doc:"Binary user data, such as gzip, in standard base64. At most 64 KiB when decoded. Cannot be combined with user_data."`
	Metadata       map[string]string `json:"metadata" required:"false" doc:"Key-value pairs exposed to the guest. At most 64 KiB in total."`
	Network        NetworkSpec       `json:"network" required:"false"`
	Power          PowerState        `json:"power,omitempty" required:"false" enum:"running,stopped,paused" default:"running"`
}

// Compute is a VM's CPU and memory allocation.
type Compute struct {
	CPUMillicores int `json:"cpu_millicores" required:"true" minimum:"100" maximum:"32000" doc:"CPU limit in thousandths of a CPU. The guest's vCPU count is the limit rounded up to whole CPUs."`
	MemoryMiB     int `json:"memory_mib" required:"true"`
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
	State PowerState `json:"state" required:"true" enum:"running,stopped,paused"`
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

// VM is a virtual machine as the API returns it. It omits URLs, user data, host paths, PIDs and UIDs.
type VM struct {
	ID       string      `json:"id"`
	Desired  Desired     `json:"desired"`
	Observed Observed    `json:"observed"`
	Image    ImageDigest `json:"image"`
	Network  Interface   `json:"network"`
	Usage    *Usage      `json:"usage,omitzero" required:"false" doc:"Only if it was requested and the VM has a process."`
	// Migration is nil unless the VM is locked.
	Migration *VMMigration `json:"migration,omitempty" doc:"Set while a migration has locked the VM."`
}

// VMList holds all VMs on a host, sorted by ID.
type VMList struct {
	VMs []VM `json:"vms"`
}

// Desired is a VM's desired state.
type Desired struct {
	CPUMillicores     int               `json:"cpu_millicores"`
	MemoryMiB         int               `json:"memory_mib"`
	DiskMiB           int64             `json:"disk_mib"`
	DiskLimits        DiskLimits        `json:"disk_limits"`
	Image             Image             `json:"image"`
	Hostname          string            `json:"hostname"`
	SSHKeys           []string          `json:"ssh_keys"`
	Metadata          map[string]string `json:"metadata"`
	Network           NetworkSpec       `json:"network"`
	Power             PowerState        `json:"power"`
	Generation        int64             `json:"generation" doc:"Incremented whenever the desired state changes."`
	RestartGeneration int64             `json:"restart_generation" doc:"Incremented by every accepted restart."`
}

// Observed is a VM's state as last observed by its host.
type Observed struct {
	State             State      `json:"state" enum:"unknown,created,running,paused,stopped,failed,destroyed"`
	Generation        int64      `json:"generation" doc:"The last generation that was fully applied. The VM is up to date when it equals the desired generation."`
	RestartGeneration int64      `json:"restart_generation"`
	Phase             Phase      `json:"phase" doc:"The reconciliation step in progress."`
	Error             *Fault     `json:"error" doc:"Why the last step failed. It uses the same codes as error responses."`
	StartedAt         *time.Time `json:"started_at"`
	Addresses         []string   `json:"addresses"`
	DiskUsedMiB       int64      `json:"disk_used_mib"`
	RestartRequired   bool       `json:"restart_required" doc:"Whether a change to CPU, memory or a mesh address is waiting for the next start."`
	SSHKeysPending    bool       `json:"ssh_keys_pending" doc:"Whether the guest has yet to confirm the last change to the SSH keys. Until then, replaced keys may still log in."`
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
	ConsoleTTY ConsoleMode = "tty" // the serial port
	ConsoleSSH ConsoleMode = "ssh" // a new root shell
)

// ConsoleTokenHeader carries the single-use token of a console request.
const ConsoleTokenHeader = "X-Console-Token"
