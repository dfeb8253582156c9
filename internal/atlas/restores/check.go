package restores

import (
	"cmp"
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// target is what a restore writes to.
type target struct {
	// vm is nil until a deleted VM has been created again.
	vm *atlas.VM
	// volumes lacks those that are yet to be created.
	volumes map[string]*atlas.Volume
}

// check returns the source of a restore, or refuses if the restore must not go on.
func check(r store.Reader, restore *atlas.Restore, guard Guard) (*Source, error) {
	source, err := lookupSource(r, restore.Spec.Backup, restore.Spec.Snapshot)
	switch {
	case err != nil:
		return nil, fmt.Errorf("get the source of restore %s: %w", restore.Name, err)
	case restore.Deleting():
		return nil, rest.Conflict("the restore was canceled")
	case restore.Status.Outdated:
		return nil, rest.Conflict("the request comes from an earlier state of the database, and may have been carried out or canceled since; repeat it if you still want it")
	case source == nil || source.metadata.UID != restore.Status.SourceUID:
		return nil, rest.Conflict("%q was deleted", cmp.Or(restore.Spec.Backup, restore.Spec.Snapshot))
	case source.snapshot != nil && atlas.IsTrue(source.readiness, meta.ConditionStalled):
		return nil, rest.Conflict("snapshot %q: %s", source.metadata.Name, atlas.ReadyCondition(source.readiness).Message)
	}
	t, err := loadTarget(r, restore)
	if err != nil {
		return nil, err
	}
	if t.vm == nil {
		return source, checkGone(r, restore, source)
	}
	return source, guard(r, t.vm)
}

// loadTarget refuses unless the VM and the volumes are those that the restore was bound to, and may be overwritten.
func loadTarget(r store.Reader, restore *atlas.Restore) (*target, error) {
	name := restore.Spec.VirtualMachine
	vm, err := atlas.Lookup(r, atlas.VMs, name)
	switch {
	case err != nil:
		return nil, fmt.Errorf("get VM %s: %w", name, err)
	case restore.Status.Recreating && vm != nil:
		return nil, rest.Conflict("a virtual machine named %q has appeared meanwhile", name)
	case restore.Status.Recreating:
	case vm == nil || vm.UID != restore.Status.VirtualMachineUID:
		return nil, rest.Conflict("virtual machine %q was deleted", name)
	case vm.Deleting():
		return nil, rest.Conflict("virtual machine %q is being deleted; restore a backup once it is gone", name)
	case vm.Status.State == atlasv1.StateLost:
		return nil, rest.Conflict(`virtual machine %q is lost; make sure that its host stays off, run "freehold delete vm %[1]s", and then restore a backup`, name)
	case vm.Status.TargetStoragePool != "":
		return nil, rest.Conflict("the boot disk of virtual machine %q is moving to storage pool %s; wait for that, or cancel it", name, vm.Status.TargetStoragePool)
	case isProtected(&vm.Metadata):
		return nil, resource.ProtectedError("VirtualMachine " + name)
	}
	t := &target{vm: vm, volumes: map[string]*atlas.Volume{}}
	for _, to := range restore.Status.Volumes {
		if t.volumes[to.Name], err = loadVolume(r, restore, to); err != nil {
			return nil, err
		}
	}
	return t, nil
}

func isProtected(m *store.Metadata) bool {
	return meta.Protected(m.Annotations) && !atlas.AwaitsRestore(m)
}

// loadVolume returns nil for a volume that the restore has yet to create.
func loadVolume(r store.Reader, restore *atlas.Restore, to atlasv1.RestoredVolume) (*atlas.Volume, error) {
	v, lookupErr := atlas.Lookup(r, atlas.Volumes, to.Name)
	user, userErr := otherUser(r, restore, to.Name)
	switch err := cmp.Or(lookupErr, userErr); {
	case err != nil:
		return nil, fmt.Errorf("check volume %s: %w", to.Name, err)
	case user != "":
		return nil, rest.Conflict("volume %q is in use by virtual machine %q; detach it, or list it in spec.keepVolumes of a restore", to.Name, user)
	case to.UID == "" && isRollback(restore):
		return nil, rest.Conflict(`the database lacks volume %q; adopt it first; see "freehold get differences"`, to.Name)
	case to.UID == "" && v != nil && !restore.Status.Clone:
		return nil, rest.Conflict("volume %q is not the one that was backed up; delete it, or list it in spec.keepVolumes", to.Name)
	case to.UID == "":
		return nil, volumes.CheckCreatable(r, to.Name, poolOf(to))
	case v == nil || v.UID != to.UID || v.Deleting():
		return nil, rest.Conflict("volume %q was deleted; restore again once it is gone", to.Name)
	case v.Status.State == atlasv1.VolumeLost:
		return nil, rest.Conflict(`volume %q is lost; run "freehold delete volume %[1]s", so that a restore creates it again`, to.Name)
	case isProtected(&v.Metadata):
		return nil, resource.ProtectedError("Volume " + to.Name)
	}
	return v, nil
}

func poolOf(to atlasv1.RestoredVolume) string {
	return cmp.Or(to.Source.StoragePool, atlasv1.DefaultStoragePool)
}

// otherUser returns the name of a VM that uses a volume and is not the one to restore, or "".
func otherUser(r store.Reader, restore *atlas.Restore, volume string) (string, error) {
	users, err := atlas.VolumeUsers(r, volume)
	for _, vm := range users {
		if vm.UID != restore.Status.VirtualMachineUID {
			return vm.Name, nil
		}
	}
	return "", err
}

// checkGone refuses to recreate a VM that may still exist, because two would then have one identity.
func checkGone(r store.Reader, restore *atlas.Restore, source *Source) error {
	switch twin, err := vmWithUID(r, source.vmUID); {
	case err != nil:
		return fmt.Errorf("find the VM of backup %s: %w", restore.Spec.Backup, err)
	case twin != nil:
		return rest.Conflict("spec.virtualMachine: the VM still exists as %q; restore that, or create a clone with spec.backup", twin.Name)
	}
	switch pool, err := atlas.LookupPool(r, source.StoragePool); {
	case err != nil:
		return err
	case pool.Missing:
		return rest.Conflict("the VM needs the storage pool %q; create that first, or create a clone with spec.backup in another pool", pool.Name)
	}
	renamed, err := atlas.FindUnknownTwin(r, source.vmUID)
	if err != nil {
		return err
	}
	for _, name := range []string{cmp.Or(renamed, source.VM), restore.Spec.VirtualMachine} {
		host, difference, err := atlas.FindUnknown(r, name)
		if err != nil {
			return err
		}
		if host != "" {
			return rest.Conflict("host %s still has a VM named %q, which the database lacks; %s", host, name, differences.Hint(difference))
		}
	}
	unaccounted, err := atlas.Unaccounted(r, "")
	if unaccounted != "" {
		return rest.Conflict("the VM may still exist, because %s", unaccounted)
	}
	return err
}

// CheckBackupsStored returns a conflict if deleting or overwriting vm, which may be nil, would also lose a
// backup that was requested to preserve it.
func CheckBackupsStored(r store.Reader, vm *atlas.VM) error {
	if vm == nil || vm.Deleting() || atlas.AwaitsRestore(&vm.Metadata) || vm.Status.ID == "" || vm.Status.State == atlasv1.StateLost {
		return nil
	}
	names, err := atlas.UnstoredBackups(r, vm)
	if len(names) > 0 {
		return rest.Conflict("virtual machine %q has backups that are not stored yet: %s; wait for them, or delete them first", vm.Name, atlas.Abbreviate(names, 10))
	}
	return err
}
