package vms

import (
	"cmp"
	"fmt"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

// Values in [atlasv1.Hardware].
const (
	bios, uefi = string(metalv1.FirmwareBIOS), string(metalv1.FirmwareUEFI)
	virtio     = "virtio"
	sata       = string(metalv1.DiskSATA)
	e1000      = string(metalv1.NICE1000)
)

var hardwarePath = specPath.Child("hardware")

// isComplete reports whether h, which is from a status, has its defaults. A VM gets them when it is placed,
// because its image may not be ready before, and may be deleted afterward.
func isComplete(h atlasv1.Hardware) bool { return h.DiskBus != "" }

func bootsKernel(content atlasv1.Content) bool {
	_, found := content.Files[atlasv1.FileKernel]
	return found
}

// completeHardware returns the hardware of a VM that is created from content.
func completeHardware(vm *atlas.VM, content atlasv1.Content) atlasv1.Hardware {
	h, fromImage := atlas.HardwareOf(vm), content.Hardware
	if cmp.Or(h.Firmware, content.Firmware) == bios {
		fromImage.SecureBoot = false
	}
	fromImage.Firmware = cmp.Or(content.Firmware, fromImage.Firmware)
	h = atlas.WithDefaults(h, fromImage)
	if h.SecureBoot {
		h.Firmware = uefi
	}
	defaults := atlasv1.Hardware{DiskBus: virtio, NICModel: virtio, Display: atlasv1.DisplayVGA}
	if bootsKernel(content) || vm.Labels[cloudv1.LabelTenant] != "" {
		defaults.Display = atlasv1.DisplayNone
	}
	return atlas.WithDefaults(h, defaults)
}

// hardwareOnHost returns the hardware that a host has accepted for a VM.
func hardwareOnHost(d *metalv1.Desired) atlasv1.Hardware {
	h := atlasv1.Hardware{
		Firmware: string(d.Image.Firmware), SecureBoot: d.Devices.SecureBoot, TPM: d.Devices.TPM,
		DiskBus: cmp.Or(string(d.Devices.DiskBus), virtio), NICModel: virtio, Display: atlasv1.DisplayNone,
	}
	if d.Devices.RoutedNIC == metalv1.NICE1000 {
		h.NICModel = e1000
	}
	if d.Devices.Display {
		h.Display = atlasv1.DisplayVGA
	}
	return h
}

// updateHardware applies a change to status.hardware. A model that the spec omits stays as it is, because the
// guest may have no driver for another.
func updateHardware(c *change) {
	status := &c.New.Status.Hardware
	if c.Old != nil && c.Old.Spec.Hardware.TPM {
		status.TPM = false // it was no default, so the new spec decides
	}
	if isComplete(*status) {
		*status = atlas.HardwareOf(c.New)
	}
}

// optionalOneOf is like oneOf, but allows the empty string.
func optionalOneOf(path *field.Path, value string, allowed ...string) field.ErrorList {
	if value == "" {
		return nil
	}
	return oneOf(path, value, allowed...)
}

func validateHardware(h atlasv1.Hardware, drives int) field.ErrorList {
	if drives > metalv1.MaxCDDrives {
		return field.ErrorList{field.TooMany(cdromsPath, drives, metalv1.MaxCDDrives)}
	}
	errs := slices.Concat(
		optionalOneOf(hardwarePath.Child("firmware"), h.Firmware, bios, uefi),
		optionalOneOf(hardwarePath.Child("diskBus"), h.DiskBus, virtio, sata),
		optionalOneOf(hardwarePath.Child("nicModel"), h.NICModel, virtio, e1000),
		optionalOneOf(hardwarePath.Child("display"), h.Display, atlasv1.DisplayVGA, atlasv1.DisplayNone),
	)
	if h.SecureBoot && h.Firmware == bios {
		errs = append(errs, field.Forbidden(hardwarePath.Child("secureBoot"), "requires the firmware uefi"))
	}
	devices := []metalv1.BootDevice{metalv1.BootFromDisk, metalv1.BootFromFirstCD, metalv1.BootFromSecondCD}
	for i, device := range h.BootOrder {
		path := hardwarePath.Child("bootOrder").Index(i)
		switch position := slices.Index(devices, metalv1.BootDevice(device)); {
		case position < 0:
			return append(errs, field.NotSupported(path, resource.Truncate(device), devices))
		case position > drives:
			return append(errs, field.Invalid(path, device, "spec.cdroms has no such drive"))
		case slices.Contains(h.BootOrder[:i], device):
			return append(errs, field.Duplicate(path, device))
		}
	}
	return errs
}

// validateBoot checks that a VM with spec s can boot from content.
func validateBoot(s *atlasv1.VirtualMachineSpec, content atlasv1.Content) (errs field.ErrorList) {
	if content.Format == atlasv1.FormatISO {
		return field.ErrorList{field.Invalid(specPath.Child("image"), s.Image,
			"is an ISO; to install from it, create the VM with it in spec.cdroms (--cdrom) and without an image")}
	}
	forbid := func(name string, set bool) {
		if set && bootsKernel(content) {
			errs = append(errs, field.Forbidden(hardwarePath.Child(name), "does not apply to an image that boots a kernel directly"))
		}
	}
	forbid("firmware", s.Hardware.Firmware != "")
	forbid("secureBoot", s.Hardware.SecureBoot)
	forbid("diskBus", s.Hardware.DiskBus == sata)
	forbid("bootOrder", len(s.Hardware.BootOrder) > 0)
	return errs
}

// validateFirmware checks that requested has no other firmware than the one that the guest was installed with.
func validateFirmware(requested, installed atlasv1.Hardware, detail string) (errs field.ErrorList) {
	if requested.Firmware != "" && requested.Firmware != installed.Firmware {
		errs = append(errs, field.Forbidden(hardwarePath.Child("firmware"), detail))
	}
	if requested.SecureBoot && !installed.SecureBoot {
		errs = append(errs, field.Forbidden(hardwarePath.Child("secureBoot"), detail))
	}
	return errs
}

// admitDevices checks the discs, interfaces and hardware that a change adds against other objects.
func admitDevices(c *change) (field.ErrorList, error) {
	old := cmp.Or(c.Old, &atlas.VM{})
	discErrs, discErr := admitDiscs(c.Tx, old.Spec.CDROMs, c.New.Spec.CDROMs)
	nicErrs, nicErr := admitNICs(c.Tx, old, c.New)
	errs, err := slices.Concat(discErrs, nicErrs, validateUnrouted(c.New)), cmp.Or(discErr, nicErr)
	if err != nil || c.Old == nil || resource.EqualJSON(old.Spec.Hardware, c.New.Spec.Hardware) {
		return errs, err
	}
	hardwareErrs, err := admitHardwareChange(c.Tx, old, &c.New.Spec)
	return append(errs, hardwareErrs...), err
}

func admitHardwareChange(r store.Reader, old *atlas.VM, s *atlasv1.VirtualMachineSpec) (errs field.ErrorList, _ error) {
	before := atlas.HardwareOf(old)
	if old.Status.Host != "" || atlas.AwaitsRestore(&old.Metadata) {
		errs = validateFirmware(s.Hardware, before, cannotChange)
		if old.Spec.Hardware.SecureBoot && !s.Hardware.SecureBoot {
			errs = append(errs, field.Forbidden(hardwarePath.Child("secureBoot"), cannotChange))
		}
	}
	image, err := resolve(r, s.Image)
	if err != nil {
		return nil, err
	}
	if bootsKernel(image.Content) { // if the image is gone, the host makes this check
		errs = append(errs, validateBoot(s, image.Content)...)
	}
	hostErrs, err := checkHostsProvide(r, old, hardwarePath.Child("tpm"), placement.Needs{TPM: s.Hardware.TPM && !before.TPM})
	return append(errs, hostErrs...), err
}

// checkHostsProvide refuses a change with which vm would fail at its next start.
func checkHostsProvide(r store.Reader, vm *atlas.VM, path *field.Path, needs placement.Needs) (field.ErrorList, error) {
	for _, held := range vm.Status.Reservations {
		host, err := atlas.Lookup(r, atlas.Hosts, held.Host)
		if err != nil {
			return nil, fmt.Errorf("get host %s: %w", held.Host, err)
		}
		if host == nil {
			continue
		}
		if unmet := needs.Unmet(host.Status.Features); unmet != "" {
			return field.ErrorList{field.Forbidden(path, fmt.Sprintf("the VM's host cannot provide it (%s: %s); set up the host, or migrate the VM first", host.Name, unmet))}, nil
		}
	}
	return nil, nil
}
