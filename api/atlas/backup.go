package atlas

import (
	"time"

	"freehold.dev/freehold/api/meta"
)

// VMBackup is an encrypted copy of a VM and all its disks in the blob store. It outlives the VM, its host
// and the server's database. It is Ready while it is complete and no damage has been found.
type VMBackup = meta.Resource[VMBackupSpec, VMBackupStatus]

// LabelVirtualMachine is set by the server on each backup. Its value is spec.virtualMachine.
const LabelVirtualMachine = "freehold.dev/virtual-machine"

// VMBackupSpec is the desired state of a backup.
type VMBackupSpec struct {
	VirtualMachine string `json:"virtualMachine" doc:"The VM to back up. Cannot be changed."`
	Verifications  int64  `json:"verifications,omitempty" doc:"Incrementing this reads and checks all data of the backup."`
}

// VMBackupStatus is the observed state of a backup.
type VMBackupStatus struct {
	meta.Readiness
	State             BackupState    `json:"state,omitempty" enum:"Pending,Running,Stored,Failed,Damaged" doc:"The backup's state."`
	Location          string         `json:"location,omitempty" doc:"The backup's key in the blob store."`
	VirtualMachineUID string         `json:"virtualMachineUID,omitempty" doc:"The UID of the VM. Another VM with the same name is never copied."`
	Policy            string         `json:"policy,omitempty" doc:"The policy that took the backup, and deletes it when it expires."`
	Discovered        bool           `json:"discovered,omitempty" doc:"Whether the server found the backup in the blob store without having a record of it."`
	TakenAt           time.Time      `json:"takenAt,omitzero" doc:"The moment that the backup captures."`
	Frozen            bool           `json:"frozen,omitempty" doc:"Whether the guest agent flushed and froze the file systems."`
	Resources         Resources      `json:"resources,omitzero" doc:"The VM's size, which is the default for a clone."`
	StoragePool       string         `json:"storagePool,omitempty" doc:"The VM's spec.storagePool, which is the default for a clone."`
	Network           RoutedNetwork  `json:"network,omitzero" doc:"The VM's network settings, which are the default for a clone. They name no pool or reserved address."`
	SSHKeys           []string       `json:"sshKeys,omitempty" doc:"The VM's SSH keys, which a clone gets if it would otherwise have none."`
	Volumes           []CopiedVolume `json:"volumes,omitempty" doc:"The volumes in the backup."`
	DataBytes         int64          `json:"dataBytes,omitempty" doc:"The data on all disks, before compression."`
	AddedBytes        int64          `json:"addedBytes,omitempty" doc:"What the backup added to the blob store. It shares the rest with earlier backups."`
	VerifiedAt        time.Time      `json:"verifiedAt,omitzero" doc:"When all data was last read and checked."`
	Verifications     int64          `json:"verifications,omitempty" doc:"The last value of spec.verifications that has been carried out."`
	Progress          *Progress      `json:"progress,omitempty" doc:"The copy or verification in progress."`

	Hardware Hardware    `json:"hardware,omitzero" doc:"The VM's hardware, which is the default for a clone."`
	NICs     []CopiedNIC `json:"nics,omitempty" doc:"The VM's bridged interfaces, without MAC addresses, which are the default for a clone."`
}

// BackupState is the state of a backup.
type BackupState string

// Backup states.
const (
	BackupPending BackupState = "Pending"
	BackupRunning BackupState = "Running"
	BackupStored  BackupState = "Stored"
	BackupFailed  BackupState = "Failed"  // never completed, and is not tried again
	BackupDamaged BackupState = "Damaged" // was stored, but some of its data is missing or corrupt
)

// CopiedVolume is a volume in a snapshot or backup.
type CopiedVolume struct {
	Name        string `json:"name" doc:"The volume's name."`
	DeviceName  string `json:"deviceName,omitempty" doc:"The name that the guest saw, if it was another."`
	SizeMiB     int64  `json:"sizeMiB" doc:"Its size at the time."`
	StoragePool string `json:"storagePool,omitempty" doc:"Its storage pool."`
	OriginalUID string `json:"originalUID,omitempty" doc:"In a backup, the UID that the volume had before any restore. Another volume with the same name is never overwritten."`
}

// VMBackupPolicy backs up the VMs that match a selector, and deletes its expired backups. It is Ready while
// each of them has a recent, good backup. Deleting the policy keeps the backups.
type VMBackupPolicy = meta.Resource[VMBackupPolicySpec, VMBackupPolicyStatus]

// VMBackupPolicySpec is the desired state of a backup policy.
type VMBackupPolicySpec struct {
	Selector  string    `json:"selector,omitempty" doc:"A label selector for VMs. By default, all VMs that belong to no tenant."`
	Schedule  string    `json:"schedule,omitempty" doc:"A cron expression in UTC unless it starts with CRON_TZ=ZONE, or an interval such as @every 6h. The default is 0 2 * * *. A VM's first backup starts at once."`
	Retention Retention `json:"retention,omitzero" doc:"Which backups of each VM to keep. The default is 7 daily, 4 weekly and 6 monthly."`
	Paused    bool      `json:"paused,omitempty" doc:"Neither take nor delete backups."`
}

// Retention keeps the good backups that any of its rules selects. Periods without one do not count.
type Retention struct {
	Last    int `json:"last,omitempty" doc:"Keep this many of the latest backups."`
	Daily   int `json:"daily,omitempty" doc:"Keep the latest backup of this many days."`
	Weekly  int `json:"weekly,omitempty" doc:"Keep the latest backup of this many weeks, which start on Monday."`
	Monthly int `json:"monthly,omitempty" doc:"Keep the latest backup of this many months."`
}

// VMBackupPolicyStatus is the observed state of a backup policy.
type VMBackupPolicyStatus struct {
	meta.Readiness
	VirtualMachines int64     `json:"virtualMachines" required:"false" doc:"The number of VMs that match."`
	Unprotected     []string  `json:"unprotected,omitempty" doc:"The VMs whose latest backup has failed, is damaged or is overdue."`
	NextAt          time.Time `json:"nextAt,omitzero" doc:"When the next backup is due."`
}

// VMBackupKeys holds the keys of VM backups. Only an administrator can read them, or add those of another
// server.
type VMBackupKeys struct {
	Keys []string `json:"keys" doc:"age identities. In a response, the first one encrypts new backups."`
}

// VMRestore returns a VM to a snapshot or backup, once. A VM that exists keeps its spec, and keeps running
// until all data has arrived. A deleted VM comes back with its spec, addresses and identity. The restore is
// Ready when it has completed. Deleting it cancels it, unless the disks are already being replaced.
type VMRestore = meta.Resource[VMRestoreSpec, VMRestoreStatus]

// VMRestoreSpec is the desired state of a restore. It cannot be changed.
type VMRestoreSpec struct {
	Backup         string   `json:"backup,omitempty" doc:"The backup to restore."`
	Snapshot       string   `json:"snapshot,omitempty" doc:"The snapshot to roll back to, instead of a backup."`
	VirtualMachine string   `json:"virtualMachine,omitempty" doc:"The VM to restore. The default is the name that it had."`
	Overwrite      bool     `json:"overwrite,omitempty" doc:"Confirms that the present data of the VM and its volumes is lost. Required if any of them exists."`
	KeepVolumes    []string `json:"keepVolumes,omitempty" doc:"Existing volumes that keep their present data. Only with a backup."`
	NewAddresses   bool     `json:"newAddresses,omitempty" doc:"Give a deleted VM other addresses if its own are unavailable, instead of failing."`
}

// VMRestoreStatus is the observed state of a restore.
type VMRestoreStatus struct {
	meta.Readiness
	State             RestoreState `json:"state,omitempty" enum:"Pending,Copying,Replacing,Completed,Failed" doc:"The restore's state. One that has failed has changed no data."`
	VirtualMachineUID string       `json:"virtualMachineUID,omitempty" doc:"The UID of the VM that is being restored."`
	Progress          *Progress    `json:"progress,omitempty" doc:"The copy in progress."`
	FinishedAt        time.Time    `json:"finishedAt,omitzero" doc:"When the restore completed or failed."`

	SourceUID  string           `json:"sourceUID,omitempty" doc:"The UID of the backup or snapshot."`
	Clone      bool             `json:"clone,omitempty" doc:"Whether the source is that of another VM."`
	Recreating bool             `json:"recreating,omitempty" doc:"Set until a deleted VM exists again."`
	Volumes    []RestoredVolume `json:"volumes,omitempty" doc:"The volumes whose data is replaced."`
	Content    Content          `json:"content,omitzero" doc:"The blank disk and the kernel from which a host creates a VM that it does not have yet."`
	Identity   GuestIdentity    `json:"identity,omitzero" doc:"The identity that a deleted VM gets back."`
	AdvancedAt time.Time        `json:"advancedAt,omitzero" doc:"When the restore last made progress."`
	Outdated   bool             `json:"outdated,omitempty" doc:"Set if the restore comes from an earlier state of the database. It then fails, unless the host has already carried it out."`
}

// RestoredVolume is a volume whose data a restore replaces.
type RestoredVolume struct {
	Name     string       `json:"name" doc:"The volume's name."`
	UID      string       `json:"uid,omitempty" doc:"Its UID. Omitted until the restore has created a missing volume."`
	Source   CopiedVolume `json:"source" doc:"The volume in the backup or snapshot."`
	Attached bool         `json:"attached,omitempty" doc:"Whether the restore has attached the volume. It detaches it again if it fails."`
}

// GuestIdentity is what a guest recognizes its machine by.
type GuestIdentity struct {
	MAC        string `json:"mac,omitempty" doc:"The MAC address of the network interface."`
	UUID       string `json:"uuid,omitempty" doc:"The SMBIOS system UUID."`
	InstanceID string `json:"instanceID,omitempty" doc:"The NoCloud instance ID."`
}

// AnnotationAwaitsRestore marks a VM or volume that was created empty for a restore, until one has completed.
// Its value is the name of the latest attempt. Such a VM does not boot.
const AnnotationAwaitsRestore = "freehold.dev/awaits-restore"

// RestoreState is the state of a restore.
type RestoreState string

// Restore states.
const (
	RestorePending   RestoreState = "Pending"
	RestoreCopying   RestoreState = "Copying"
	RestoreReplacing RestoreState = "Replacing"
	RestoreCompleted RestoreState = "Completed"
	RestoreFailed    RestoreState = "Failed"
)

// Annotations of a volume that a restore has filled.
const (
	AnnotationOriginalUID = "freehold.dev/original-uid" // the UID of the deleted volume that it replaces
	AnnotationCopyOf      = "freehold.dev/copy-of"      // the name of the volume that was copied for a clone
)
