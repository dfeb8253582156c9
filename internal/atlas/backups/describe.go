package backups

import (
	"cmp"
	"fmt"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/store"
)

func described(m *store.Metadata) atlas.Described {
	return atlas.Described{Name: m.Name, UID: m.UID, Labels: m.Labels, Annotations: m.Annotations}
}

// describeBackup returns the description of b, whose content is the open export e.
func (s *Service) describeBackup(r store.Reader, b *atlas.Backup, e *export) (*atlas.BackupDescription, error) {
	from, err := loadOrigin(r, b) // the VM may have changed while the export was opened
	if err != nil {
		return nil, err
	}
	vm, image := from.vm, e.desired.Image
	d := &atlas.BackupDescription{
		Described: described(&b.Metadata), VirtualMachine: vm.Name, TakenAt: e.takenAt, Policy: b.Status.Policy, ExportID: e.ID, Frozen: e.view.Frozen,
		VM: described(&vm.Metadata), Spec: vm.Spec, Mesh: s.cfg.Mesh, MeshIPv4: vm.Status.MeshIPv4, PublicIPv4: vm.Status.PublicIPv4,
		Identity: e.view.Identity, FirmwareVars: e.view.FirmwareVars, TPMState: e.view.TPMState, Files: e.view.Files,
		Boot: atlasv1.Boot{Architecture: image.Architecture, Cmdline: image.Cmdline, Firmware: string(cmp.Or(e.view.Firmware, image.Firmware))},
	}
	d.Hardware = atlas.HardwareOf(vm)
	d.NICs = atlas.NICIdentities(vm)
	d.SSHKeysPending = e.keysPending || !slices.Equal(vm.Spec.SSHKeys, e.desired.SSHKeys)
	d.Spec.DiskMiB = e.view.Disks[0].SizeMiB
	if err := describeVolumes(r, d, e); err != nil {
		return nil, err
	}
	if err := describeAddress(r, d, vm); err != nil {
		return nil, err
	}
	policies, err := s.loadPolicies(r)
	if err != nil {
		return nil, err
	}
	for _, p := range policies {
		if p.selects(vm) {
			d.Policies = append(d.Policies, atlas.DescribedPolicy{Described: described(&p.Metadata), Spec: p.Spec})
		}
	}
	return d, nil
}

// describeVolumes adds the volumes of e to d, in the same order. It fails if one of the spec is absent.
func describeVolumes(r store.Reader, d *atlas.BackupDescription, e *export) error {
	for _, disk := range e.view.Disks[1:] {
		v, err := atlas.LookupByVolumeID(r, disk.Name)
		if err != nil {
			return err
		}
		if v == nil {
			return fmt.Errorf(`the VM has volume %s, which the server does not know; see "freehold get differences"`, disk.Name)
		}
		i := slices.IndexFunc(d.Spec.Volumes, func(a atlasv1.VolumeAttachment) bool { return a.Name == v.Name })
		if i < 0 { // it is being detached, but the guest still has it
			i = len(d.Spec.Volumes)
			d.Spec.Volumes = append(d.Spec.Volumes, atlasv1.VolumeAttachment{Name: v.Name})
		}
		d.Volumes = append(d.Volumes, atlas.DescribedVolume{
			Described: described(&v.Metadata), ID: disk.Name, DeviceName: d.Spec.Volumes[i].DeviceName, SizeMiB: disk.SizeMiB, StoragePool: v.Spec.StoragePool,
		})
	}
	for _, a := range d.Spec.Volumes {
		if !slices.ContainsFunc(d.Volumes, func(v atlas.DescribedVolume) bool { return v.Name == a.Name }) {
			return fmt.Errorf("host %q did not export volume %q", e.Host, a.Name)
		}
	}
	return nil
}

// describeAddress makes d ask for the public address that vm has, and not for one that it is waiting for.
func describeAddress(r store.Reader, d *atlas.BackupDescription, vm *atlas.VM) error {
	held, err := addresses.SourceOf(r, vm, d.PublicIPv4)
	if err != nil {
		return err
	}
	held.Request(&d.Spec.Network)
	if held.Reserved == "" {
		return nil
	}
	reserved, err := atlas.ReservedAddresses.Get(r, held.Reserved)
	if err != nil {
		return fmt.Errorf("get reserved address %s: %w", held.Reserved, err)
	}
	d.ReservedAddressLabels = reserved.Labels
	return nil
}
