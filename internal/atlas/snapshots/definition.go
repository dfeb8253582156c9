// Package snapshots defines the VMSnapshot kind, and keeps it in step with the restore points on hosts.
package snapshots

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

const kind = "VMSnapshot"

// Reasons of the Ready condition.
const (
	reasonPending         = "Pending"
	reasonTaken           = "Taken"
	reasonFailed          = "Failed"
	reasonMissing         = "Missing"
	reasonHostUnreachable = "HostUnreachable"
	reasonDeleting        = "Deleting"
)

type change = resource.Change[atlasv1.VMSnapshotSpec, atlasv1.VMSnapshotStatus]

// Definition defines the VMSnapshot kind.
func Definition() *resource.Definition[atlasv1.VMSnapshotSpec, atlasv1.VMSnapshotStatus] {
	return &resource.Definition[atlasv1.VMSnapshotSpec, atlasv1.VMSnapshotStatus]{
		Info: &resource.Info{
			Kind: kind, Singular: "vm-snapshot", Plural: "vm-snapshots", ShortNames: []string{"vmsnap"},
			Description: "A VM snapshot keeps the content of all disks of a VM on its host, for a rollback or a clone.",
			Loss:        "the VM can no longer be rolled back to it",
			Storage:     atlas.Snapshots.Kind,
			Manifests:   meta.ManifestRules{Reason: "they are data; applying one would take a new snapshot"},
			Verbs:       []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			NewestFirst: true, Finalizers: []string{atlasv1.Finalizer},
			Health: summary.Rules{reasonHostUnreachable: meta.HealthWarning},
			Columns: []meta.Column{
				{Name: "VM", JSONPath: "{.spec.virtualMachine}"},
				{Name: "STATE", JSONPath: `{.status.conditions[?(@.type=="Ready")].reason}`},
				{Name: "TAKEN", JSONPath: "{.status.takenAt}", Format: meta.FormatTime},
				{Name: "DISK", JSONPath: "{.status.resources.diskMiB}", Format: meta.FormatMebibytes},
				{Name: "VOLUMES", JSONPath: "{.status.volumes[*].name}"},
				{Name: "MESSAGE", JSONPath: `{.status.conditions[?(@.type=="Ready")].message}`},
			},
			ManagedAnnotations: []string{annotationSSHKeys},
		},
		GenerateName: func(c *change) (string, error) {
			return atlas.GenerateName(c.Tx, atlas.Snapshots.Kind, c.Input.Spec.VirtualMachine, time.Now())
		},
		Validate:     admit,
		BeforeDelete: beforeDelete,
		Cascade:      cascade,
	}
}

func setState(s *atlas.Snapshot, reason, format string, args ...any) {
	task.SetState(&s.Status.Readiness, reason == reasonTaken, reason == reasonFailed || reason == reasonMissing, reason, fmt.Sprintf(format, args...))
}

func isStalled(s *atlas.Snapshot) bool {
	return atlas.IsTrue(s.Status.Readiness, meta.ConditionStalled)
}

// IsPending reports whether s may still be taken.
func IsPending(s *atlas.Snapshot) bool {
	return s.Status.TakenAt.IsZero() && !isStalled(s) && !s.Deleting()
}

// IsUrgent reports whether s has waited for so long that a backup of its VM must give way.
func IsUrgent(s *atlas.Snapshot) bool {
	return IsPending(s) && time.Since(s.CreatedAt) >= takeDeadline/2
}

// pointID returns the ID that the restore point of s has or will have. It contains the snapshot's name.
func pointID(s *atlas.Snapshot) string {
	return cmp.Or(s.Status.ID, atlas.MetalID(&store.Metadata{Name: s.Name, UID: s.UID}))
}

// named returns the snapshots of any VM that has had the name.
func named(r store.Reader, vm string) ([]*atlas.Snapshot, error) {
	all, _, err := atlas.Snapshots.List(r, store.Query{Index: atlas.ByVM, Value: vm})
	if err != nil {
		return nil, fmt.Errorf("list the snapshots of VM %s: %w", vm, err)
	}
	return all, nil
}

// Of returns the snapshots of vm, apart from those that have failed, are missing or are being deleted.
func Of(r store.Reader, vm *atlas.VM) ([]*atlas.Snapshot, error) {
	all, err := named(r, vm.Name)
	return slices.DeleteFunc(all, func(s *atlas.Snapshot) bool {
		return s.Status.VirtualMachineUID != vm.UID || isStalled(s) || s.Deleting()
	}), err
}

// Including returns the names of the snapshots that keep a volume from being detached from vm.
func Including(r store.Reader, vm *atlas.VM, volume string) (names []string, _ error) {
	all, err := Of(r, vm)
	for _, s := range all {
		if IsPending(s) || slices.ContainsFunc(s.Status.Volumes, func(v atlasv1.CopiedVolume) bool { return v.Name == volume }) {
			names = append(names, s.Name)
		}
	}
	return names, err
}

// admit validates a snapshot, and binds a new one to its VM.
func admit(c *change) (field.ErrorList, error) {
	if c.Old != nil {
		return task.Unchanged(c.Old.Spec, c.New.Spec), nil
	}
	name := c.New.Spec.VirtualMachine
	path := field.NewPath("spec", "virtualMachine")
	vm, err := atlas.Lookup(c.Tx, atlas.VMs, name)
	switch {
	case name == "":
		return field.ErrorList{field.Required(path, "")}, nil
	case err != nil:
		return nil, fmt.Errorf("get VM %s: %w", name, err)
	case vm == nil:
		return field.ErrorList{field.NotFound(path, resource.Truncate(name))}, nil
	case len(c.New.Name) > atlas.IDNameLength:
		return field.ErrorList{field.TooLong(field.NewPath("metadata", "name"), "", atlas.IDNameLength)}, nil
	case vm.Deleting():
		return nil, rest.Conflict("virtual machine %q is being deleted", name)
	case vm.Status.Restore != "" || atlas.AwaitsRestore(&vm.Metadata):
		return nil, rest.Conflict("the restore of virtual machine %q has not completed; take the snapshot afterward", name)
	case vm.Status.TargetStoragePool != "":
		return nil, rest.Conflict("the boot disk of virtual machine %q is moving to storage pool %s; take the snapshot afterward", name, vm.Status.TargetStoragePool)
	}
	others, err := Of(c.Tx, vm)
	if len(others) >= metalv1.MaxRestorePoints {
		return nil, rest.Conflict("virtual machine %q has %d snapshots, which is the limit; delete one, or take a backup instead", name, len(others))
	}
	bind(c.New, vm)
	return nil, err
}

// bind makes s a snapshot of vm that is yet to be taken.
func bind(s *atlas.Snapshot, vm *atlas.VM) {
	s.Spec.VirtualMachine = vm.Name
	s.Status = atlasv1.VMSnapshotStatus{VirtualMachineUID: vm.UID, Resources: vm.Spec.Resources, StoragePool: vm.Spec.StoragePool, Network: vm.Spec.Network}
	s.Status.Hardware = atlas.HardwareOf(vm)
	s.Status.NICs = atlas.CopiedNICs(vm.Spec.NICs, vm.Status.NICs)
	n := &s.Status.Network
	n.ReservedAddress = ""
	if n.AddressPool != atlasv1.NoAddressPool { // the pool may not outlive the snapshot
		n.AddressPool = ""
	}
	setState(s, reasonPending, "waiting to take the snapshot")
}

func beforeDelete(_ context.Context, c *change) error {
	if err := checkUnused(c.Tx, c.Name, ""); err != nil {
		return err
	}
	s := *c.Old
	setState(&s, reasonDeleting, "waiting for the host to delete the snapshot")
	return atlas.Snapshots.Update(c.Tx, &s)
}

// CheckNotCopied returns a conflict if a clone or an image is being made from a snapshot of vm.
func CheckNotCopied(r store.Reader, vm *atlas.VM) error {
	all, err := Of(r, vm)
	for _, s := range all {
		err = cmp.Or(err, checkUnused(r, s.Name, vm.UID))
	}
	return err
}

// checkUnused ignores the restores of the VM whose UID is except.
func checkUnused(r store.Reader, name, except string) error {
	readers, restoresErr := atlas.UnfinishedRestores(r, atlas.BySpec, atlas.Reference("snapshot", name))
	images, _, imagesErr := atlas.Images.List(r, store.Query{})
	if err := cmp.Or(restoresErr, imagesErr); err != nil {
		return fmt.Errorf("find the users of snapshot %s: %w", name, err)
	}
	var users []meta.ObjectReference
	for _, restore := range readers {
		if restore.Status.VirtualMachineUID != except {
			users = append(users, atlas.Users("VMRestore", restore.Name)...)
		}
	}
	for _, img := range images {
		if _, complete := img.Status.Content.Files[atlasv1.FileRootFS]; !complete && img.Spec.Snapshot == name {
			users = append(users, atlas.Users("Image", img.Name)...)
		}
	}
	if len(users) == 0 {
		return nil
	}
	return rest.InUse(users, "snapshot %q is used by %s; wait for that, or delete it", name, atlas.DescribeUsers(users))
}

// cascade lists the snapshots of VMs that are deleted.
func cascade(r store.Reader, lost resource.Losses) (list []meta.Consequence, _ error) {
	for _, vm := range lost.Of("VirtualMachine") {
		all, err := named(r, vm.Name)
		if err != nil {
			return nil, err
		}
		for _, s := range all {
			list = append(list, meta.Consequence{Effect: meta.EffectDelete, Kind: kind, Name: s.Name, Message: "a snapshot is deleted with its VM; only a backup outlives it"})
		}
	}
	return list, nil
}
