package metal

import (
	"encoding/json"
	"time"
)

// MigrationSpec is the request that moves a VM to the host that receives it.
type MigrationSpec struct {
	VirtualMachineID string        `json:"virtual_machine_id" required:"true"`
	Source           string        `json:"source" required:"true" doc:"URL of the coordination API of the host that has the VM, such as https://192.0.2.11:9001."`
	Resize           *Resize       `json:"resize,omitempty" required:"false"`
	Mode             MigrationMode `json:"mode,omitempty" required:"false" enum:"cold,live" default:"cold"`
	ThroughputMiBps  int           `json:"throughput_mibps,omitempty" required:"false" minimum:"0" maximum:"1000000" doc:"Limit on the transfer rate in MiB/s. The default is no limit."`
	TimeoutSeconds   int           `json:"timeout_seconds,omitempty" required:"false" minimum:"0" maximum:"86400" doc:"How long a live migration may take to move the memory. The default is 900."`
	Grant            string        `json:"grant,omitempty" required:"false" maxLength:"4096" doc:"A migration grant, if the source requires one. A repeated request may replace it."`
}

// Resize is the size of a VM on its destination. An omitted field keeps the VM's value.
type Resize struct {
	CPUMillicores int   `json:"cpu_millicores,omitempty" required:"false"`
	MemoryMiB     int   `json:"memory_mib,omitempty" required:"false"`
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
	ID               string          `json:"id"`
	VirtualMachineID string          `json:"virtual_machine_id"`
	Mode             MigrationMode   `json:"mode,omitempty" enum:"cold,live" doc:"A live migration of a VM that is not running or paused becomes cold."`
	Status           MigrationStatus `json:"status" enum:"running,ready,completed,failed,aborted"`
	Phase            MigrationPhase  `json:"phase" doc:"While running: preparing, copying, stopping, starting, finishing or rollback. Otherwise empty."`
	Transfers        []Transfer      `json:"transfers"`
	Error            *Fault          `json:"error" doc:"Why the migration failed or, while it is running, what it is retrying."`
	DowntimeMS       *int64          `json:"downtime_ms" doc:"Milliseconds from stopping the guest on the source to starting it here. It excludes the boot after a cold migration, and is null until the VM has started."`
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
	StartedAt      time.Time  `json:"started_at"`
	FinishedAt     *time.Time `json:"finished_at"`
	TransferredMiB int64      `json:"transferred_mib"`
	TotalMiB       int64      `json:"total_mib"`
	Completed      bool       `json:"completed"`
}

// VMMigration identifies the migration that has locked a VM.
type VMMigration struct {
	ID   string        `json:"id"`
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
	Grant string `json:"grant,omitempty" required:"false" maxLength:"4096"`
}

// SourceVM describes a locked VM.
type SourceVM struct {
	VM    json.RawMessage `json:"vm" doc:"The VM in metald's stored form, including its user data."`
	Image SourceSnapshot  `json:"image" doc:"The base image, whose sequence is 0."`
}

// SourceAck is the request for the next snapshot.
type SourceAck struct {
	ReceivedSequence int `json:"received_sequence" required:"false" minimum:"0" doc:"The last snapshot that the destination has stored, or 0."`
}

// SourceSnapshot lists the files that have changed since the last acknowledged snapshot.
type SourceSnapshot struct {
	Sequence   int          `json:"sequence"`
	SizeBytes  int64        `json:"size_bytes" doc:"The amount of data in the files, without their holes."`
	Files      []SourceFile `json:"files"`
	PoweredOff bool         `json:"powered_off,omitempty" doc:"Set in the final snapshot if the guest had powered itself off."`
}

// SourceFile is one file of a snapshot.
type SourceFile struct {
	Name        string `json:"name"`
	LengthBytes int64  `json:"length_bytes"`
}

// StreamRequest asks the source to serve one transfer.
type StreamRequest struct {
	Sequence        int    `json:"sequence" required:"true" minimum:"0"`
	ResumeToken     string `json:"resume_token,omitempty" required:"false" doc:"Where to continue, as FILE:OFFSET: an index into the snapshot's files and a byte offset."`
	ThroughputMiBps int    `json:"throughput_mibps,omitempty" required:"false" minimum:"0" maximum:"1000000"`
	Live            bool   `json:"live,omitempty" required:"false" doc:"Send the running guest instead of a snapshot. The sequence must follow that of the last snapshot."`
	TimeoutSeconds  int    `json:"timeout_seconds,omitempty" required:"false" minimum:"0" maximum:"86400"`
}

// Stream holds the port and ticket with which the destination fetches a transfer.
type Stream struct {
	Port   int    `json:"port" doc:"The source's stream port."`
	Ticket string `json:"ticket" doc:"Valid once, for 30 seconds, and only with the caller's certificate."`
}
