package restores

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"k8s.io/apimachinery/pkg/labels"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/task"
	"freehold.dev/freehold/internal/atlas/volumes"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// prepare stores all that the controllers of VMs and volumes need to provide the disks.
func (r *run) prepare(ctx context.Context) error {
	if isRollback(r.restore) {
		return r.update(ctx, func(_ store.Tx, restore *atlas.Restore) error {
			setState(restore, atlasv1.RestoreCopying, "preparing the rollback")
			return nil
		})
	}
	ctx, cancel := context.WithTimeout(ctx, idleTimeout)
	defer cancel()
	return r.read(ctx, func(reader atlas.BackupReader) error {
		d := reader.Description()
		err := r.cfg.Store.View(ctx, func(view store.Reader) error {
			original, err := vmWithUID(view, d.VM.UID)
			return cmp.Or(err, r.cfg.Guard(view, cmp.Or(original, &atlas.VM{Name: d.VM.Name, Labels: d.VM.Labels})))
		})
		if err != nil {
			return err
		}
		noBootLoader, err := lacksBootLoader(ctx, reader)
		if err != nil {
			return err
		}
		blank := r.vm == nil || atlas.AwaitsRestore(&r.vm.Metadata)
		if blank && !HasContent(r.restore) {
			if err := r.storeContent(ctx, reader); err != nil {
				return err
			}
		}
		return r.update(ctx, func(tx store.Tx, restore *atlas.Restore) error { return r.provide(tx, restore, d, noBootLoader) })
	})
}

// storeContent stores the files of a blank VM. The disk comes last; see [HasContent].
func (r *run) storeContent(ctx context.Context, reader atlas.BackupReader) error {
	d := reader.Description()
	for _, name := range []string{atlasv1.FileKernel, atlasv1.FileInitrd} {
		if !slices.Contains(d.Files, name) {
			continue
		}
		file, err := reader.File(ctx, name)
		if err != nil {
			return fmt.Errorf("read the %s: %w", name, err)
		}
		err = r.storeFile(ctx, d, name, file)
		_ = file.Close() // it was only read
		if err != nil {
			return err
		}
	}
	return r.storeFile(ctx, d, atlasv1.FileRootFS, bytes.NewReader(atlas.BlankDisk()))
}

func (r *run) storeFile(ctx context.Context, d *atlas.BackupDescription, name string, content io.Reader) error {
	err := r.cfg.StoreFile(ctx, name, content, func(tx store.Tx, file atlasv1.File) error {
		restore, err := task.Current(tx, atlas.Restores, r.restore)
		if err != nil {
			return err
		}
		files := map[string]atlasv1.File{}
		maps.Copy(files, restore.Status.Content.Files)
		files[name] = file
		restore.Status.Content = atlasv1.Content{Boot: d.Boot, DiskMiB: d.Spec.DiskMiB, Files: files}
		if !restore.Status.Clone {
			restore.Status.Identity = atlasv1.GuestIdentity(d.Identity)
		}
		return atlas.Restores.Update(tx, restore)
	})
	if err != nil {
		return fmt.Errorf("store the %s for the host: %w", name, err)
	}
	return nil
}

func (r *run) provide(tx store.Tx, restore *atlas.Restore, d *atlas.BackupDescription, noBootLoader bool) error {
	if _, err := check(tx, restore, r.cfg.Guard); err != nil {
		return err
	}
	if restore.Status.Recreating {
		if err := r.recreate(tx, restore, d); err != nil {
			return err
		}
	}
	vm, err := atlas.VMs.Get(tx, restore.Spec.VirtualMachine)
	if err != nil {
		return err
	}
	if err := provideDiscs(tx, &restore.Status, &vm.Spec, &d.Spec, noBootLoader); err != nil {
		return err
	}
	vm.Status.Hardware.BootOrder = vm.Spec.Hardware.BootOrder
	restore.Status.Recreating = false
	setState(restore, atlasv1.RestoreCopying, "waiting for the host to provide the disks")
	return provideDisks(tx, restore, r.source, vm, d.Volumes)
}

// recreate stores a deleted VM again, with blank disks.
func (r *run) recreate(tx store.Tx, restore *atlas.Restore, d *atlas.BackupDescription) error {
	name := restore.Spec.VirtualMachine
	id := atlas.RecreatedID(restore)
	vm := &atlas.VM{
		Name: name, UID: restore.Status.VirtualMachineUID, Finalizers: []string{atlasv1.Finalizer},
		Labels: d.VM.Labels, Annotations: labels.Merge(d.VM.Annotations, labels.Set{atlasv1.AnnotationID: id}),
		Spec:   d.Spec,
		Status: atlasv1.VirtualMachineStatus{State: atlasv1.StatePending, MeshIPv4: d.MeshIPv4, PublicIPv4: d.PublicIPv4},
	}
	markBlank(vm, restore)
	if vm.Spec.Backup != "" || vm.Spec.Snapshot != "" { // it began as a clone
		vm.Status.InheritedNetwork = Inherited(vm.Spec.Network)
	}
	vm.Spec.Volumes = nil
	for _, a := range d.Spec.Volumes {
		user, err := otherUser(tx, restore, a.Name)
		if err != nil {
			return fmt.Errorf("find the VM of volume %s: %w", a.Name, err)
		}
		if user == "" { // one of spec.keepVolumes stays with its new VM
			vm.Spec.Volumes = append(vm.Spec.Volumes, a)
		}
	}
	if err := reclaimDevices(tx, vm, d, restore.Spec.NewAddresses); err != nil {
		return err
	}
	err := addresses.Reclaim(tx, vm, r.cfg.Mesh, d.ReservedAddressLabels, restore.Spec.NewAddresses)
	if errors.As(err, new(*addresses.UnavailableError)) {
		return rest.Conflict("the VM cannot get its addresses back: %s; to give it others, restore with --new-addresses (spec.newAddresses)", err)
	}
	if err != nil {
		return err
	}
	if r.source.backup.Status.Discovered { // otherwise the operator has deleted those that are missing
		if err := d.RecreatePolicies(tx); err != nil {
			return err
		}
	}
	return atlas.VMs.Create(tx, vm)
}

// provideDisks creates, grows and attaches disks until vm has room for all of source. It stores vm; the caller
// stores the restore.
func provideDisks(tx store.Tx, restore *atlas.Restore, source *Source, vm *atlas.VM, described []atlas.DescribedVolume) error {
	vm.Spec.DiskMiB = max(vm.Spec.DiskMiB, source.Resources.DiskMiB)
	attached, err := atlas.LookupVolumes(tx, atlas.VolumeNames(&vm.Spec))
	if err != nil {
		return err
	}
	for name, v := range attached {
		inSource := slices.ContainsFunc(restore.Status.Volumes, func(to atlasv1.RestoredVolume) bool { return to.Name == name })
		if !inSource && atlas.AwaitsRestore(&v.Metadata) {
			detach(&vm.Spec, name) // an attempt with another backup has left it
		}
	}
	for i := range restore.Status.Volumes {
		to := &restore.Status.Volumes[i]
		if err := provideVolume(tx, restore, to, described); err != nil {
			return err
		}
		to.Attached = atlas.Attachment(&vm.Spec, to.Name) == nil
		if err := attach(&vm.Spec, *to); err != nil {
			return err
		}
	}
	return atlas.VMs.Update(tx, vm)
}

func provideVolume(tx store.Tx, restore *atlas.Restore, to *atlasv1.RestoredVolume, described []atlas.DescribedVolume) error {
	if to.UID != "" {
		v, err := atlas.Volumes.Get(tx, to.Name)
		if err != nil {
			return err
		}
		v.Spec.SizeMiB = max(v.Spec.SizeMiB, to.Source.SizeMiB)
		if isEmpty(v) {
			markOrigin(v, restore, to.Source)
		}
		return atlas.SaveVolume(tx, v)
	}
	v := &atlas.Volume{Name: to.Name, Spec: atlasv1.VolumeSpec{SizeMiB: to.Source.SizeMiB, StoragePool: poolOf(*to)}}
	for _, d := range described {
		if d.Name == to.Name {
			v.Labels, v.Annotations = d.Labels, d.Annotations
		}
	}
	markOrigin(v, restore, to.Source)
	err := volumes.CreateBlank(tx, v)
	to.UID = v.UID
	return err
}

// attach adds a volume to spec under the name that the guest in the source knows.
func attach(spec *atlasv1.VirtualMachineSpec, to atlasv1.RestoredVolume) error {
	device := cmp.Or(to.Source.DeviceName, to.Source.Name)
	for _, a := range spec.Volumes {
		switch sameVolume, sameDevice := a.Name == to.Name, atlas.DeviceName(a) == device; {
		case sameVolume && sameDevice:
			return nil
		case sameVolume || sameDevice:
			return rest.Conflict("the guest must see volume %q as %q; first remove %q from spec.volumes", to.Name, device, a.Name)
		}
	}
	if len(spec.Volumes) >= metalv1.MaxVolumes {
		return rest.Conflict("spec.volumes has no room for volume %q; first remove another", to.Name)
	}
	a := atlasv1.VolumeAttachment{Name: to.Name}
	if device != to.Name {
		a.DeviceName = device
	}
	spec.Volumes = append(spec.Volumes, a)
	return nil
}

func detach(spec *atlasv1.VirtualMachineSpec, volume string) {
	spec.Volumes = slices.DeleteFunc(spec.Volumes, func(a atlasv1.VolumeAttachment) bool { return a.Name == volume })
}

// markOrigin records that the empty volume v waits for restore, and what it then is.
func markOrigin(v *atlas.Volume, restore *atlas.Restore, from atlasv1.CopiedVolume) {
	v.Annotations = labels.Merge(v.Annotations, labels.Set{atlasv1.AnnotationAwaitsRestore: restore.Name})
	if restore.Status.Clone {
		v.Annotations[atlasv1.AnnotationCopyOf] = from.Name
	} else {
		v.Annotations[atlasv1.AnnotationOriginalUID] = from.OriginalUID
	}
}
