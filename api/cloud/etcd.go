package cloud

import (
	"time"

	"freehold.dev/freehold/api/meta"
)

// FinalizerSnapshotData keeps an etcd snapshot until its data has been deleted.
const FinalizerSnapshotData = "rezuscloud.io/snapshot-data"

// ConditionSnapshotsFailing is True while an automatic etcd snapshot of a tenant cannot be taken.
const ConditionSnapshotsFailing = "SnapshotsFailing"

// DefaultSnapshotRetention is the default of [EtcdSnapshotPolicy.Retain].
const DefaultSnapshotRetention = 7

// Values of [EtcdSnapshotPolicy.Interval].
const (
	DefaultSnapshotInterval = "6h"
	// SnapshotIntervalNever turns scheduled snapshots off.
	SnapshotIntervalNever = "never"
)

// EtcdSnapshotPolicy configures the automatic etcd snapshots of a tenant.
type EtcdSnapshotPolicy struct {
	Interval          string `json:"interval,omitempty" doc:"The time between scheduled snapshots, at least 1m, or never to turn them off. Defaults to 6h."`
	Retain            int    `json:"retain,omitempty" doc:"How many snapshots to keep for each automatic trigger. At most 1000. Defaults to 7."`
	SkipBeforeUpgrade bool   `json:"skipBeforeUpgrade,omitempty" doc:"Upgrade Talos and Kubernetes without taking a snapshot first."`
}

// EtcdSnapshot is an encrypted copy of a tenant's etcd database.
type EtcdSnapshot = meta.Resource[EtcdSnapshotSpec, EtcdSnapshotStatus]

// EtcdSnapshotSpec is the desired state of an etcd snapshot.
type EtcdSnapshotSpec struct {
	Description string `json:"description,omitempty" maxLength:"200" doc:"A note for operators."`
}

// SnapshotTrigger is the reason that an etcd snapshot was taken.
type SnapshotTrigger string

// Snapshot triggers. Manual and uploaded snapshots are never pruned.
const (
	TriggerManual    SnapshotTrigger = "manual"
	TriggerScheduled SnapshotTrigger = "scheduled"
	TriggerUpgrade   SnapshotTrigger = "upgrade"
	// TriggerMidUpgrade marks a snapshot that was taken while an upgrade was in progress.
	TriggerMidUpgrade SnapshotTrigger = "mid-upgrade"
	// TriggerUpload marks a snapshot that was uploaded. When it was taken is unknown.
	TriggerUpload SnapshotTrigger = "upload"
)

// SnapshotPhase is the progress of an etcd snapshot.
type SnapshotPhase string

// Snapshot phases.
const (
	SnapshotPending SnapshotPhase = "pending"
	SnapshotReady   SnapshotPhase = "ready"
	SnapshotFailed  SnapshotPhase = "failed"
	// SnapshotMissing means that the blob store lacks the data. The snapshot is ready again if it returns.
	SnapshotMissing SnapshotPhase = "missing"
)

// Reasons of the Ready condition in the phase [SnapshotMissing].
const (
	ReasonBlobMissing = "BlobMissing"
	ReasonBlobDamaged = "BlobDamaged"
)

// EtcdSnapshotStatus is the observed state of an etcd snapshot.
type EtcdSnapshotStatus struct {
	meta.Readiness
	Phase             SnapshotPhase   `json:"phase,omitempty" doc:"One of pending, ready, failed or missing. The last means that the blob store lacks the data, or has damaged it."`
	Trigger           SnapshotTrigger `json:"trigger,omitempty" doc:"One of manual, upload, scheduled, upgrade or mid-upgrade. The last means that an upgrade was in progress."`
	Upgrade           string          `json:"upgrade,omitempty" doc:"The versions that the tenant was about to be upgraded to."`
	Final             bool            `json:"final,omitempty" doc:"Whether it is the last snapshot of a cluster whose control plane was deleted. It then does not expire."`
	TakenAt           time.Time       `json:"takenAt,omitzero" doc:"When the snapshot was taken or uploaded or, until then, requested."`
	CheckedAt         time.Time       `json:"checkedAt,omitzero" doc:"When the data was last read back or found missing."`
	Machine           string          `json:"machine,omitempty" doc:"The machine that it was taken from."`
	WithoutQuorum     bool            `json:"withoutQuorum,omitempty" doc:"Whether it is a copy of that machine's database, made while etcd had no quorum. It may lack the last changes."`
	KubernetesVersion string          `json:"kubernetesVersion,omitempty" doc:"The Kubernetes version of that machine."`
	Size              int64           `json:"size,omitempty" doc:"The size of the decrypted snapshot in bytes."`
	SHA256            string          `json:"sha256,omitempty" doc:"The digest of the decrypted snapshot."`
	Key               string          `json:"key,omitempty" doc:"The location of the encrypted snapshot in the server's blob store."`
}

// EtcdRestore is a request to replace a tenant's etcd data with a snapshot. Deleting it cancels it.
type EtcdRestore = meta.Resource[EtcdRestoreSpec, EtcdRestoreStatus]

// EtcdRestoreSpec is the desired state of a restore. It cannot be changed.
type EtcdRestoreSpec struct {
	Snapshot         string `json:"snapshot,omitempty" doc:"The name of the etcd snapshot. Defaults to the newest ready one."`
	Force            bool   `json:"force,omitempty" doc:"Restore even if etcd has quorum, discarding its data."`
	AcceptVolumeLoss bool   `json:"acceptVolumeLoss,omitempty" doc:"Restore even if that erases the volumes that are now on the EPHEMERAL partitions of the reachable control-plane machines. A dry run lists them."`
}

// RestorePhase is the progress of a restore.
type RestorePhase string

// Restore phases, in order. No machine is wiped before RestoreWiping.
const (
	RestoreVerifying  RestorePhase = "verifying"
	RestorePreparing  RestorePhase = "preparing"
	RestoreWiping     RestorePhase = "wiping"
	RestoreRecovering RestorePhase = "recovering"
	RestoreDone       RestorePhase = "restored"
	RestoreFailed     RestorePhase = "failed"
)

// Ended reports whether the phase is final.
func (p RestorePhase) Ended() bool { return p == RestoreDone || p == RestoreFailed }

// EtcdRestoreStatus is the observed state of a restore.
type EtcdRestoreStatus struct {
	meta.Readiness
	Phase        RestorePhase     `json:"phase,omitempty" doc:"One of verifying, preparing, wiping, recovering, restored or failed."`
	Recovery     EtcdRecovery     `json:"recovery,omitzero" doc:"The latest attempt to start etcd from the snapshot."`
	AcceptedLoss []MachineVolumes `json:"acceptedLoss,omitempty" doc:"The volumes that spec.acceptVolumeLoss covers. The restore fails rather than erase any other."`
}

// MachineVolumes is the workload data on the EPHEMERAL partition of one machine.
type MachineVolumes struct {
	Machine     string   `json:"machine" doc:"The name of the machine."`
	DisplayName string   `json:"displayName,omitempty" doc:"Its display name."`
	Address     string   `json:"address" doc:"Its management address."`
	Paths       []string `json:"paths,omitempty" doc:"The directories and files that hold the data."`
	Error       string   `json:"error,omitempty" doc:"Why the machine could not list them. For as long as it cannot, the entry stands for any data on the partition."`
}

// EtcdRecovery is an attempt to start etcd from a snapshot.
type EtcdRecovery struct {
	Machine    string    `json:"machine,omitempty" doc:"The machine that the snapshot was uploaded to."`
	BootID     string    `json:"bootId,omitempty" doc:"The boot of that machine at the time."`
	UploadedAt time.Time `json:"uploadedAt,omitzero" doc:"When the upload finished."`
	Accepted   bool      `json:"accepted,omitempty" doc:"Whether the machine accepted the request to start etcd from it."`
}
