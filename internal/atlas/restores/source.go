package restores

import (
	"fmt"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// Source is what the database knows about a backup or snapshot.
type Source struct {
	// VM is the name that its VM had.
	VM          string
	Resources   atlasv1.Resources
	StoragePool string
	Network     atlasv1.RoutedNetwork
	SSHKeys     []string
	Hardware    atlasv1.Hardware
	NICs        []atlasv1.CopiedNIC

	metadata  store.Metadata
	readiness meta.Readiness
	vmUID     string
	volumes   []atlasv1.CopiedVolume
	// migration names the one that is moving a snapshot, if any.
	migration string
	// One of these is set.
	backup   *atlas.Backup
	snapshot *atlas.Snapshot
}

// FindSource returns the source that the fields backup and snapshot of a spec name, or else why it cannot be used.
func FindSource(r store.Reader, backup, snapshot string) (*Source, field.ErrorList, error) {
	path, name := specPath.Child("backup"), backup
	if snapshot != "" {
		path, name = specPath.Child("snapshot"), snapshot
	}
	var problem *field.Error
	switch s, err := lookupSource(r, backup, snapshot); {
	case name == "":
		problem = field.Required(path, "name a backup, or set spec.snapshot")
	case backup != "" && snapshot != "":
		problem = field.Forbidden(path, "cannot be combined with spec.backup")
	case err != nil:
		return nil, nil, fmt.Errorf("get %s: %w", path, err)
	case s == nil:
		problem = field.NotFound(path, resource.Truncate(name))
		problem.Detail = otherKindHint(r, backup, snapshot)
	case s.metadata.Deleting():
		problem = field.Invalid(path, name, "is being deleted")
	case s.backup != nil && s.backup.Status.State == atlasv1.BackupStored:
		return s, nil, nil // a restore checks all that it reads, so it need not wait for a verification
	case !atlas.IsTrue(s.readiness, meta.ConditionReady):
		problem = field.Invalid(path, name, "is not ready: "+atlas.ReadyCondition(s.readiness).Message)
	default:
		return s, nil, nil
	}
	return nil, field.ErrorList{problem}, nil
}

// otherKindHint returns a hint if backup names a snapshot, or snapshot names a backup.
func otherKindHint(r store.Reader, backup, snapshot string) string {
	switch other, err := lookupSource(r, snapshot, backup); {
	case err != nil || other == nil:
		return ""
	case other.snapshot != nil:
		return `that is a snapshot; use --snapshot with "freehold rollback vm" or "freehold create vm"`
	}
	return `that is a backup; use --backup with "freehold restore vm" or "freehold create vm"`
}

// lookupSource returns nil if the source does not exist.
func lookupSource(r store.Reader, backup, snapshot string) (*Source, error) {
	if backup != "" {
		b, err := atlas.Lookup(r, atlas.Backups, backup)
		if b == nil {
			return nil, err
		}
		return &Source{
			VM: b.Spec.VirtualMachine, Resources: b.Status.Resources, Network: b.Status.Network, SSHKeys: b.Status.SSHKeys,
			Hardware: b.Status.Hardware, NICs: b.Status.NICs, StoragePool: b.Status.StoragePool,
			metadata: b.Metadata, readiness: b.Status.Readiness, vmUID: b.Status.VirtualMachineUID, volumes: b.Status.Volumes, backup: b,
		}, nil
	}
	s, err := atlas.Lookup(r, atlas.Snapshots, snapshot)
	if s == nil {
		return nil, err
	}
	source := &Source{
		VM: s.Spec.VirtualMachine, Resources: s.Status.Resources, Network: s.Status.Network,
		Hardware: s.Status.Hardware, NICs: s.Status.NICs, StoragePool: s.Status.StoragePool,
		metadata: s.Metadata, readiness: s.Status.Readiness, vmUID: s.Status.VirtualMachineUID, volumes: s.Status.Volumes, snapshot: s,
	}
	vm, err := vmWithUID(r, source.vmUID)
	if vm != nil {
		source.SSHKeys = vm.Spec.SSHKeys
		source.migration = vm.Status.Migration
	}
	return source, err
}

// vmWithUID returns nil if there is no such VM.
func vmWithUID(r store.Reader, uid string) (*atlas.VM, error) {
	found, err := atlas.FindVMs(r, atlas.ByUID, uid)
	if len(found) == 0 {
		return nil, err
	}
	return found[0], nil
}

// Inherited returns the settings of n that a clone keeps even if an update omits them.
func Inherited(n atlasv1.RoutedNetwork) atlasv1.RoutedNetwork {
	return atlasv1.RoutedNetwork{Firewall: n.Firewall, PrivateMbps: n.PrivateMbps, PublicMbps: n.PublicMbps}
}

// CheckSource applies g to the VM of a backup or snapshot, if they exist. Either name may be empty.
func (g Guard) CheckSource(r store.Reader, backup, snapshot string) error {
	if backup == "" && snapshot == "" {
		return nil
	}
	source, err := lookupSource(r, backup, snapshot)
	if source == nil {
		return err
	}
	vm, err := vmWithUID(r, source.vmUID)
	if vm == nil {
		return err
	}
	return g(r, vm)
}
