package restores

import (
	"context"
	"fmt"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// reclaimDevices gives a deleted VM, which is about to be stored again, the hardware and MAC addresses in d.
// With replaceTaken, it replaces an address that another VM has taken.
func reclaimDevices(r store.Reader, vm *atlas.VM, d *atlas.BackupDescription, replaceTaken bool) error {
	if len(d.NICs) != len(d.Spec.NICs) {
		return rest.Conflict("the backup lacks the VM's MAC addresses; create a clone with spec.backup instead")
	}
	vm.Status.Hardware = d.Hardware
	vm.Status.NICs = slices.Clone(d.NICs)
	vm.Spec.NICs = slices.Clone(d.Spec.NICs)
	for i, nic := range d.NICs {
		user, err := atlas.MACUser(r, nic.MAC)
		switch {
		case err != nil:
			return err
		case user == "":
			continue
		case !replaceTaken:
			return rest.Conflict("the VM's MAC address %s belongs to %s; to give it another, restore with --new-addresses (spec.newAddresses)", nic.MAC, user)
		}
		vm.Spec.NICs[i].MAC = ""
		if vm.Status.NICs[i].MAC, err = atlas.NewMAC(r); err != nil {
			return err
		}
	}
	return nil
}

// lacksBootLoader reports whether the source has a CD drive, and a disk from which firmware cannot boot.
func lacksBootLoader(ctx context.Context, reader atlas.BackupReader) (bool, error) {
	d := reader.Description()
	if len(d.Spec.CDROMs) == 0 || slices.Contains(d.Files, atlasv1.FileKernel) {
		return false, nil
	}
	start := make([]byte, diskimage.BootProbeBytes)
	for e, err := range reader.Disk(ctx, metalv1.BootDiskName) {
		if err != nil {
			return false, fmt.Errorf("read the boot sector: %w", err)
		}
		copy(start[min(e.Offset, diskimage.BootProbeBytes):], e.Data)
		if e.End() >= diskimage.BootProbeBytes {
			break
		}
	}
	return diskimage.DetectFirmware(start) == "", nil
}

func hasDisc(spec *atlasv1.VirtualMachineSpec) bool {
	return slices.ContainsFunc(spec.CDROMs, func(drive atlasv1.CDROM) bool { return drive.Image != "" })
}

// prefersDisc reports whether the boot order tries a drive that has a disc before the disk.
func prefersDisc(spec *atlasv1.VirtualMachineSpec) bool {
	drives := []metalv1.BootDevice{metalv1.BootFromFirstCD, metalv1.BootFromSecondCD}
	for _, device := range spec.Hardware.BootOrder {
		i := slices.Index(drives, metalv1.BootDevice(device))
		if i < 0 {
			break
		}
		if i < len(spec.CDROMs) && spec.CDROMs[i].Image != "" {
			return true
		}
	}
	return false
}

// provideDiscs gives spec the discs from which the guest of source boots. A deleted VM waits for a missing one
// only if its disk cannot boot. It returns a conflict if the VM would start with nothing to boot.
func provideDiscs(r store.Reader, s *atlasv1.VMRestoreStatus, spec, source *atlasv1.VirtualMachineSpec, noBootLoader bool) error {
	bootsDisc := prefersDisc(source) || (noBootLoader && hasDisc(source))
	if s.Recreating && !noBootLoader {
		return ejectUnavailable(r, spec)
	}
	inherits := s.Clone && len(spec.CDROMs) == 0 && len(spec.Hardware.BootOrder) == 0
	if bootsDisc && inherits {
		spec.CDROMs = source.CDROMs
		spec.Hardware.BootOrder = source.Hardware.BootOrder
	}
	needsDisc := noBootLoader && (bootsDisc || s.Clone)
	if needsDisc && !hasDisc(spec) && spec.Power != atlasv1.PowerStopped {
		return rest.Conflict("the disk has no boot loader, and the VM has no disc in spec.cdroms; first insert one, or stop the VM")
	}
	return nil
}

// ejectUnavailable empties the drives whose ISO is gone. A backup does not include it.
func ejectUnavailable(r store.Reader, spec *atlasv1.VirtualMachineSpec) error {
	spec.CDROMs = slices.Clone(spec.CDROMs)
	for i, drive := range spec.CDROMs {
		image, err := atlas.Lookup(r, atlas.Images, drive.Image)
		if err != nil {
			return fmt.Errorf("get image %s: %w", drive.Image, err)
		}
		available := image != nil && image.Status.Content.Format == atlasv1.FormatISO && atlas.IsTrue(image.Status.Readiness, meta.ConditionReady)
		if !available {
			spec.CDROMs[i].Image = ""
		}
	}
	return nil
}

// warnOfHardware warns if the VM, which keeps its spec, has devices for which the guest in source may lack drivers or keys.
func warnOfHardware(c *change, source *Source) error {
	vm, err := vmWithUID(c.Tx, source.vmUID)
	if vm == nil || c.New.Status.Clone || source.Hardware.DiskBus == "" {
		return err
	}
	then, now := source.Hardware, atlas.HardwareOf(vm)
	if then.DiskBus != now.DiskBus || then.NICModel != now.NICModel || then.TPM != now.TPM {
		c.Warnings = append(c.Warnings, fmt.Sprintf("the VM keeps its present spec.hardware; the restored guest had diskBus %s, nicModel %s and tpm %t",
			then.DiskBus, then.NICModel, then.TPM))
	}
	return nil
}
