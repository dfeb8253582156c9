package atlas

import (
	"time"

	"freehold.dev/freehold/api/meta"
)

// Migration moves a VM to another host. It is Ready once it has completed, and Stalled if it failed.
// Deleting it cancels it, unless the VM already runs on the destination.
type Migration = meta.Resource[MigrationSpec, MigrationStatus]

// MigrationSpec is the desired state of a migration. It cannot be changed.
type MigrationSpec struct {
	VirtualMachine  string `json:"virtualMachine" doc:"The VM to move."`
	Host            string `json:"host,omitempty" doc:"The destination. By default, the best host that the VM fits on, and the next best if that one fails."`
	Mode            string `json:"mode,omitempty" enum:"auto,live,cold" doc:"live, the default, keeps the guest running, and cold reboots it. auto reboots it only if it cannot move live."`
	ThroughputMiBps int    `json:"throughputMiBps,omitempty" doc:"Limit on the transfer rate."`
}

// Migration modes.
const (
	MigrationAuto = "auto"
	MigrationLive = "live"
	MigrationCold = "cold"
)

// LabelReason records why the server created a migration or snapshot. Those created by users omit it.
const LabelReason = "freehold.dev/reason"

// Values of [LabelReason].
const (
	ReasonDrain  = "drain"
	ReasonResize = "resize"
)

// MigrationStatus is the observed state of a migration.
type MigrationStatus struct {
	meta.Readiness
	Phase            MigrationPhase `json:"phase,omitempty" enum:"Pending,Copying,Switching,Finishing,RollingBack,Completed,Failed" doc:"The current step."`
	Source           string         `json:"source,omitempty" doc:"The host that the VM leaves."`
	Destination      string         `json:"destination,omitempty" doc:"The host that the VM moves to."`
	Mode             string         `json:"mode,omitempty" enum:"live,cold" doc:"How the VM moves."`
	Progress         *Progress      `json:"progress,omitempty" doc:"The disk and memory transferred."`
	DowntimeMS       int64          `json:"downtimeMS,omitempty" doc:"How long the guest was stopped, excluding the boot after a cold migration."`
	StartedAt        time.Time      `json:"startedAt,omitzero" doc:"When the destination was reserved."`
	ID               string         `json:"id,omitempty" doc:"The migration's ID on hosts."`
	VirtualMachineID string         `json:"virtualMachineID,omitempty" doc:"The VM's ID on hosts. A later VM of the same name is not moved."`

	FailedAttempts []FailedAttempt `json:"failedAttempts,omitempty" doc:"The destinations that failed to take the VM, in the order in which they were tried."`
}

// FailedAttempt records that a host failed to take a VM.
type FailedAttempt struct {
	Host     string `json:"host" doc:"The host's name."`
	Message  string `json:"message" doc:"The reason that the host gave."`
	LiveOnly bool   `json:"liveOnly,omitempty" doc:"Whether the host may still take the VM in a cold migration."`
}

// ConditionLive is present, and False, if a migration in mode auto had to fall back to cold.
const ConditionLive = "Live"

// MigrationPhase is a step of a migration.
type MigrationPhase string

// Migration phases.
const (
	MigrationPending     MigrationPhase = "Pending"
	MigrationCopying     MigrationPhase = "Copying"
	MigrationSwitching   MigrationPhase = "Switching" // the guest stops on the source and starts on the destination
	MigrationFinishing   MigrationPhase = "Finishing" // the source's copy is being deleted
	MigrationRollingBack MigrationPhase = "RollingBack"
	MigrationCompleted   MigrationPhase = "Completed"
	MigrationFailed      MigrationPhase = "Failed" // the VM is on the source, unless a host was lost
)

// Done reports whether a migration in this phase has ended.
func (p MigrationPhase) Done() bool { return p == MigrationCompleted || p == MigrationFailed }
