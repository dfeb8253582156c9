package atlas

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/kernel/store"
)

type (
	// Backup is a stored VM backup.
	Backup = store.Resource[atlasv1.VMBackupSpec, atlasv1.VMBackupStatus]
	// BackupPolicy is a stored backup policy.
	BackupPolicy = store.Resource[atlasv1.VMBackupPolicySpec, atlasv1.VMBackupPolicyStatus]
	// Restore is a stored VM restore.
	Restore = store.Resource[atlasv1.VMRestoreSpec, atlasv1.VMRestoreStatus]
)

// ByVMUID indexes [Backups] and [Restores] by the UID of their VM.
const ByVMUID = "vm-uid"

var (
	// Backups is the stored kind of [Backup].
	Backups = store.Type[atlasv1.VMBackupSpec, atlasv1.VMBackupStatus]{
		Kind: store.Kind{Name: "vmbackup", Indexes: indexes{ByVM: vmOf, ByVMUID: vmUIDOf}},
	}
	// BackupPolicies is the stored kind of [BackupPolicy].
	BackupPolicies = store.Type[atlasv1.VMBackupPolicySpec, atlasv1.VMBackupPolicyStatus]{Kind: store.Kind{Name: "vmbackuppolicy"}}
	// Restores is the stored kind of [Restore]. [BySpec] indexes a restore under the [Reference] of its
	// backup or snapshot.
	Restores = store.Type[atlasv1.VMRestoreSpec, atlasv1.VMRestoreStatus]{
		Kind: store.Kind{Name: "vmrestore", Indexes: indexes{ByVM: vmOf, ByVMUID: vmUIDOf, BySpec: restoreSourceOf, ByBlob: neededBlobsOf}},
	}
)

func vmUIDOf(o *store.Object) []string {
	var status struct{ VirtualMachineUID string }
	_ = json.Unmarshal(o.Status, &status) // a malformed object fails when it is read
	return []string{status.VirtualMachineUID}
}

func restoreSourceOf(o *store.Object) []string {
	var spec atlasv1.VMRestoreSpec
	_ = json.Unmarshal(o.Spec, &spec)
	if spec.Backup != "" {
		return []string{Reference("backup", spec.Backup)}
	}
	return []string{Reference("snapshot", spec.Snapshot)}
}

// RestoreEnded reports whether r has completed or failed.
func RestoreEnded(r *Restore) bool {
	return r.Status.State == atlasv1.RestoreCompleted || r.Status.State == atlasv1.RestoreFailed
}

// BackupUnfinished reports whether b has yet to be stored or to fail.
func BackupUnfinished(b *Backup) bool {
	return b.Status.State == atlasv1.BackupPending || b.Status.State == atlasv1.BackupRunning
}

// UnstoredBackups returns the names of the backups of vm that a user has requested, and that are still on
// their way to the blob store.
func UnstoredBackups(r store.Reader, vm *VM) (names []string, _ error) {
	backups, _, err := Backups.List(r, store.Query{Index: ByVMUID, Value: vm.UID})
	if err != nil {
		return nil, fmt.Errorf("list the backups of VM %s: %w", vm.Name, err)
	}
	for _, b := range backups {
		if BackupUnfinished(b) && !b.Deleting() && b.Status.Policy == "" {
			names = append(names, b.Name)
		}
	}
	return names, nil
}

// KeepBackups exempts the backups of a VM from retention. It is for a database that may have lost their
// protection, or a longer retention.
func KeepBackups(tx store.Tx, vmUID string) error {
	list, err := tx.List(store.Query{Kind: Backups.Kind.Name, Index: ByVMUID, Value: vmUID})
	if err != nil {
		return fmt.Errorf("list backups: %w", err)
	}
	for _, object := range list.Objects {
		b, err := Backups.Decode(object)
		if err != nil || b.Status.Policy == "" { // What cannot be decoded is not pruned either.
			continue
		}
		b.Annotations = labels.Merge(b.Annotations, labels.Set{meta.AnnotationRecovered: "true"})
		if err := Backups.Update(tx, b); err != nil {
			return fmt.Errorf("keep backup %s: %w", b.Name, err)
		}
	}
	return nil
}

// BackupDescription is what a backup says about itself and its VM. Backups outlive the server that wrote
// them, so fields may be added, but never renamed or given another meaning.
type BackupDescription struct {
	// Described is the backup itself.
	Described
	// VirtualMachine repeats the VM's name for those who read backups without a server.
	VirtualMachine string    `json:"virtualMachine"`
	TakenAt        time.Time `json:"takenAt"`
	// Policy is the name of the policy that took the backup, if any.
	Policy string `json:"policy,omitempty"`
	// ExportID is the ID of the host's export. The next backup asks for the changes since then.
	ExportID string `json:"exportID"`
	Frozen   bool   `json:"frozen,omitempty"`

	VM Described `json:"vm"`
	// Spec has the actual size of the boot disk, exactly the volumes in the backup, and the pool or
	// reserved address that PublicIPv4 came from.
	Spec                  atlasv1.VirtualMachineSpec `json:"spec"`
	Mesh                  netip.Prefix               `json:"mesh"`
	MeshIPv4              netip.Addr                 `json:"meshIPv4"`
	PublicIPv4            netip.Addr                 `json:"publicIPv4"`
	ReservedAddressLabels map[string]string          `json:"reservedAddressLabels,omitempty"`
	Identity              metalv1.Identity           `json:"identity"`
	// Boot has the firmware that the VM used, even if its image left that to be detected.
	Boot         atlasv1.Boot `json:"boot"`
	FirmwareVars []byte       `json:"firmwareVars,omitempty"`
	TPMState     []byte       `json:"tpmState,omitempty"`
	// Files lists the kernel and initrd, if the VM boots them directly.
	Files   []string          `json:"files,omitempty"`
	Volumes []DescribedVolume `json:"volumes,omitempty"`
	// Policies are those that selected the VM.
	Policies []DescribedPolicy `json:"policies,omitempty"`
	// Hardware is that of Spec, with the defaults that the VM had.
	Hardware atlasv1.Hardware `json:"hardware,omitzero"`
	// NICs has the index and MAC address of each bridged interface of Spec.
	NICs []atlasv1.NICStatus `json:"nics,omitempty"`
	// SSHKeysPending is set if the disk may have keys that were removed from Spec.
	SSHKeysPending bool `json:"sshKeysPending,omitempty"`
}

// Described is the metadata of an object in a [BackupDescription].
type Described struct {
	Name        string            `json:"name"`
	UID         string            `json:"uid"`
	Labels      map[string]string `json:"labels,omitempty"`
	Annotations map[string]string `json:"annotations,omitempty"`
}

// DescribedVolume is a volume in a [BackupDescription].
type DescribedVolume struct {
	Described
	// ID is the ID that the volume had on its host.
	ID          string `json:"id"`
	DeviceName  string `json:"deviceName,omitempty"`
	SizeMiB     int64  `json:"sizeMiB"`
	StoragePool string `json:"storagePool"`
}

// DescribedPolicy is a backup policy in a [BackupDescription].
type DescribedPolicy struct {
	Described
	Spec atlasv1.VMBackupPolicySpec `json:"spec"`
}

// RecreatePolicies creates the policies of d that do not exist.
func (d *BackupDescription) RecreatePolicies(tx store.Tx) error {
	for _, p := range d.Policies {
		existing, err := Lookup(tx, BackupPolicies, p.Name)
		if err != nil {
			return fmt.Errorf("get backup policy %s: %w", p.Name, err)
		}
		if existing != nil {
			continue
		}
		policy := &BackupPolicy{Name: p.Name, Labels: p.Labels, Annotations: p.Annotations, Spec: p.Spec}
		if err := BackupPolicies.Create(tx, policy); err != nil {
			return fmt.Errorf("create backup policy %s: %w", p.Name, err)
		}
	}
	return nil
}

// ErrBackupDamaged means that data of a backup is missing or corrupt, so reading it again will not help.
var ErrBackupDamaged = errors.New("the backup is damaged")

// OpenBackup opens a backup that has been stored. If it or the [BackupReader] finds damage, it marks the
// backup as damaged, and the error wraps [ErrBackupDamaged]. Any other error may be temporary.
type OpenBackup func(context.Context, *Backup) (BackupReader, error)

// BackupReader reads a backup, and checks all that it reads.
type BackupReader interface {
	Description() *BackupDescription
	// Disk returns the data of [metalv1.BootDiskName] or of the named volume. Omitted ranges are zero.
	Disk(ctx context.Context, name string) extent.Seq
	// File opens one of [BackupDescription.Files].
	File(ctx context.Context, name string) (io.ReadCloser, error)
}
