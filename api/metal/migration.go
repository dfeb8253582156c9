package metal

import (
	"encoding/json"
	"time"
)

// MigrationSpec is the request that moves a VM. It is sent to the destination host.
type MigrationSpec struct {
	VirtualMachineID string        `json:"virtual_machine_id" required:"true" doc:"The ID of the VM to move, which is the same on both hosts."`
	Source           string        `json:"source" required:"true" doc:"URL of the coordination API of the host that has the VM, such as https://192.0.2.11:9001."`
	Resize           *Resize       `json:"resize,omitempty" required:"false" doc:"The VM's size on the destination. By default, it keeps its size."`
	Mode             MigrationMode `json:"mode,omitempty" required:"false" enum:"cold,live" default:"cold" doc:"cold shuts the guest down and boots it on the destination; live moves it while it runs."`
	ThroughputMiBps  int           `json:"throughput_mibps,omitempty" required:"false" minimum:"0" maximum:"1000000" doc:"Limit on the transfer rate in MiB/s. The default is no limit."`
	TimeoutSeconds   int           `json:"timeout_seconds,omitempty" required:"false" minimum:"0" maximum:"86400" doc:"How long a live migration may take to move the memory and the most recent disk writes. The default is 900, plus 1 for every 10 MiB of volumes."`
	Grant            string        `json:"grant,omitempty" required:"false" maxLength:"4096" doc:"A migration grant, if the source requires one. A repeated request may replace it."`
}

// Resize is the size of a VM on its destination. An omitted field keeps the VM's value.
type Resize struct {
	CPUMillicores int   `json:"cpu_millicores,omitempty" required:"false" doc:"The new CPU limit in thousandths of a CPU. After a live migration, it applies at the next start."`
	MemoryMiB     int   `json:"memory_mib,omitempty" required:"false" doc:"The new guest memory in MiB. After a live migration, it applies at the next start."`
	DiskMiB       int64 `json:"disk_mib,omitempty" required:"false" doc:"Must be at least the current size."`
}

// MigrationMode selects how a VM moves.
type MigrationMode string

// Migration modes.
const (
	MigrationCold MigrationMode = "cold" // shut the guest down and boot it on the destination
	MigrationLive MigrationMode = "live" // move the running guest's memory
)

// Migration is the state of a migration on its destination.
type Migration struct {
	ID               string          `json:"id" doc:"The migration's ID, which the caller chose when creating it."`
	VirtualMachineID string          `json:"virtual_machine_id" doc:"The ID of the VM to move, which is the same on both hosts."`
	Mode             MigrationMode   `json:"mode,omitempty" enum:"cold,live" doc:"A live migration of a VM that is not running or paused becomes cold."`
	Status           MigrationStatus `json:"status" enum:"running,ready,completed,failed,aborted" doc:"ready means that the VM has moved, and the caller must finish or abort the migration. failed and aborted mean that it was rolled back."`
	Phase            MigrationPhase  `json:"phase" doc:"While running: preparing, copying, stopping, starting, finishing or rollback. Otherwise empty."`
	Transfers        []Transfer      `json:"transfers" doc:"The progress of each transfer from the source so far."`
	Error            *Fault          `json:"error" doc:"Why the migration failed or, while it is running, what it is retrying."`
	DowntimeMS       *int64          `json:"downtime_ms" doc:"Milliseconds from stopping the guest on the source to starting it here. It excludes the boot after a cold migration, and is null until the VM has started."`
	GuestShutDown    bool            `json:"guest_shut_down,omitempty" doc:"Whether a cold migration has reached the step that shuts the guest down. If so, a rollback boots a guest that was running again."`
}

// MigrationStatus is the outcome of a migration so far.
type MigrationStatus string

// Migration statuses.
const (
	MigrationRunning   MigrationStatus = "running"
	MigrationReady     MigrationStatus = "ready"     // the VM has moved; finish or abort the migration
	MigrationCompleted MigrationStatus = "completed" // the source's copy is destroyed
	MigrationFailed    MigrationStatus = "failed"    // rolled back after an error
	MigrationAborted   MigrationStatus = "aborted"   // rolled back on request
)

// MigrationPhase is the stage of a running migration.
type MigrationPhase string

// Migration phases.
const (
	MigrationPreparing MigrationPhase = "preparing"
	MigrationCopying   MigrationPhase = "copying"
	MigrationStopping  MigrationPhase = "stopping"
	MigrationStarting  MigrationPhase = "starting"
	MigrationFinishing MigrationPhase = "finishing"
	MigrationRollback  MigrationPhase = "rollback"
)

// Transfer is the progress of one stream from the source.
type Transfer struct {
	Sequence       int        `json:"sequence" doc:"0 is the base image, which is copied only if the destination lacks it. The last transfer of a live migration is the memory."`
	StartedAt      time.Time  `json:"started_at" doc:"When the transfer started."`
	FinishedAt     *time.Time `json:"finished_at" doc:"When the transfer finished, or null if it has not."`
	TransferredMiB int64      `json:"transferred_mib" doc:"The data transferred so far, in MiB."`
	TotalMiB       int64      `json:"total_mib" doc:"The data to transfer, in MiB. For memory, it is an estimate that changes."`
	Completed      bool       `json:"completed" doc:"Whether the destination has received all of the data."`
}

// VMMigration identifies the migration that has locked a VM.
type VMMigration struct {
	ID   string        `json:"id" doc:"The migration's ID, which the caller chose when creating it."`
	Role MigrationRole `json:"role" enum:"source,destination" doc:"This host's part in the migration."`
}

// MigrationRole is a host's part in a migration.
type MigrationRole string

// Migration roles.
const (
	RoleSource      MigrationRole = "source"
	RoleDestination MigrationRole = "destination"
)

// The remaining types belong to the coordination API, which a destination calls on its source.

// SourceLock is the request that locks a VM on its source.
type SourceLock struct {
	Grant string `json:"grant,omitempty" required:"false" maxLength:"4096" doc:"A migration grant, if the source requires one."`
}

// SourceVM describes a locked VM.
type SourceVM struct {
	VM    json.RawMessage `json:"vm" doc:"The VM in metald's stored form, including its user data."`
	Image SourceSnapshot  `json:"image" doc:"The base image, whose sequence is 0."`
}

// SourceAck acknowledges the snapshots received so far and requests the next one.
type SourceAck struct {
	ReceivedSequence int `json:"received_sequence" required:"false" minimum:"0" doc:"The last snapshot that the destination has stored, or 0."`
}

// SourceSnapshot lists the files that have changed since the last acknowledged snapshot.
type SourceSnapshot struct {
	Sequence   int          `json:"sequence" doc:"The snapshot's number. 0 is the base image."`
	SizeBytes  int64        `json:"size_bytes" doc:"The amount of data in the files, without their holes."`
	Files      []SourceFile `json:"files" doc:"The files, in the order in which they are sent."`
	PoweredOff bool         `json:"powered_off,omitempty" doc:"Set in the final snapshot if the guest had powered itself off."`
}

// SourceFile is one file of a snapshot.
type SourceFile struct {
	Name        string `json:"name" doc:"The file's name, without a directory."`
	LengthBytes int64  `json:"length_bytes" doc:"The file's length, including its holes."`
}

// StreamRequest asks the source to serve one transfer.
type StreamRequest struct {
	Sequence        int    `json:"sequence" required:"true" minimum:"0" doc:"The number of the snapshot to send."`
	ResumeToken     string `json:"resume_token,omitempty" required:"false" doc:"Where to continue, as FILE:OFFSET: an index into the snapshot's files and a byte offset."`
	ThroughputMiBps int    `json:"throughput_mibps,omitempty" required:"false" minimum:"0" maximum:"1000000" doc:"Limit on the transfer rate in MiB/s. The default is no limit."`
	Live            bool   `json:"live,omitempty" required:"false" doc:"Send the running guest instead of a snapshot. The sequence must follow that of the last snapshot."`
	TimeoutSeconds  int    `json:"timeout_seconds,omitempty" required:"false" minimum:"0" maximum:"86400" doc:"How long a live transfer may take. The default is 900."`
	Volumes         int    `json:"volumes,omitempty" required:"false" minimum:"0" maximum:"32" doc:"The number of the VM's volumes that are not shared. A live transfer has a connection for each."`
	SharedBootDisk  bool   `json:"shared_boot_disk,omitempty" required:"false" doc:"Set if a live transfer has no connection for the boot disk."`
}

// Stream holds the port and ticket with which the destination fetches a transfer.
type Stream struct {
	Port   int    `json:"port" doc:"The source's stream port."`
	Ticket string `json:"ticket" doc:"Valid once, for 30 seconds, and only with the caller's certificate."`
}
