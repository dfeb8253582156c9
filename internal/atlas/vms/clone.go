package vms

import (
	"cmp"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/restores"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

func isClone(s *atlasv1.VirtualMachineSpec) bool { return s.Snapshot != "" || s.Backup != "" }

// inherit gives a new clone what it takes from its source, and returns the defaults for the rest of its spec.
func inherit(c *change) (base atlasv1.VirtualMachineSpec, _ error) {
	s := &c.New.Spec
	source, _, err := restores.FindSource(c.Tx, s.Backup, s.Snapshot)
	if source == nil {
		return base, err // validation says why
	}
	c.New.Status.InheritedNetwork = restores.Inherited(source.Network)
	c.New.Status.Hardware = source.Hardware
	if source.Hardware.TPM {
		c.Warnings = append(c.Warnings, "the clone shares the TPM keys of VM "+source.VM+", so that it can unlock encrypted disks; "+
			"for a new TPM, create the VM from an image instead: freehold create image NAME --snapshot SNAPSHOT")
	}
	if s.NICs == nil {
		s.NICs = withNICsOf(source).Spec.NICs
	}
	if s.SSHKeys == nil && !s.NoSavedSSHKeys && len(source.SSHKeys) > 0 {
		s.SSHKeys = source.SSHKeys
		c.New.Annotations[atlasv1.AnnotationSSHKeysFrom] = "vm/" + source.VM
	}
	return atlasv1.VirtualMachineSpec{Resources: source.Resources, StoragePool: source.StoragePool, Network: source.Network}, nil
}

// withNICsOf returns a VM that has only the bridged interfaces of source, without MAC addresses.
func withNICsOf(source *restores.Source) *atlas.VM {
	vm := &atlas.VM{}
	for _, nic := range source.NICs {
		vm.Spec.NICs = append(vm.Spec.NICs, atlasv1.NIC{Network: nic.Network, Model: nic.Model})
		vm.Status.NICs = append(vm.Status.NICs, atlasv1.NICStatus{Network: nic.Network, Index: nic.Index})
	}
	return vm
}

// knownToGuest returns the VM for whose interfaces the guest of vm is configured: the source of a new clone, or
// else old, which is zero for a new VM.
func knownToGuest(r store.Reader, old, vm *atlas.VM) (*atlas.VM, error) {
	if old.Name != "" || !isClone(&vm.Spec) {
		return old, nil
	}
	source, _, err := restores.FindSource(r, vm.Spec.Backup, vm.Spec.Snapshot)
	if source == nil {
		return old, err // validateClone says why
	}
	return withNICsOf(source), nil
}

func validateClone(r store.Reader, s *atlasv1.VirtualMachineSpec) (field.ErrorList, error) {
	source, errs, err := restores.FindSource(r, s.Backup, s.Snapshot)
	if source == nil {
		return errs, err
	}
	errs = validateFirmware(s.Hardware, source.Hardware, "a clone has the firmware of its source; omit this")
	return append(errs, validateDiskFits(s, source.Resources.DiskMiB, cmp.Or(s.Backup, s.Snapshot))...), nil
}

// keepCopies keeps the manifest of a clone from detaching the copies of its source's volumes, which the
// server has added to the spec. A manifest can replace one by giving its device name to another volume.
func keepCopies(w *resource.SetWrite, s *atlasv1.VirtualMachineSpec, old atlasv1.VirtualMachineSpec) error {
	if !isClone(&old) {
		return nil
	}
	attached, err := atlas.LookupVolumes(w.Tx, atlas.VolumeNames(&old))
	if err != nil {
		return err
	}
	for _, a := range old.Volumes {
		isCopy := attached[a.Name] != nil && attached[a.Name].Annotations[atlasv1.AnnotationCopyOf] != ""
		mentioned := slices.ContainsFunc(s.Volumes, func(b atlasv1.VolumeAttachment) bool { return b.Name == a.Name || atlas.DeviceName(b) == a.DeviceName })
		if isCopy && !mentioned {
			s.Volumes = append(s.Volumes, a)
		}
	}
	return nil
}
