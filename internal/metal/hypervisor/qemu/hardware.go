package qemu

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"uuid"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

// layout is the version of the devices that arguments creates. Increment it with any change that a
// guest or a migration stream can observe.
const layout = 3

// PinHardware implements [vm.Hypervisor].
func (h *Hypervisor) PinHardware(ctx context.Context, m vm.Machine, firmware metalv1.Firmware) (vm.Hardware, error) {
	host, err := h.refreshHost(ctx)
	if err != nil {
		return vm.Hardware{}, err
	}
	defer h.lockVM(m.ID)()
	// An interrupted launch must not start later with the previous hardware.
	if err := h.retryClaim(ctx, func() error { return revokeLaunch(h.vmDir(m.ID)) }); err != nil {
		return vm.Hardware{}, err
	}
	hw := m.Hardware
	if m.Incoming {
		return hw, host.check(hw) // The guest is running, and would crash if its hardware changed.
	}
	if hw.Firmware == (vm.Firmware{}) {
		hw.UUID = cmp.Or(hw.UUID, uuid.New().String())
		if hw.Firmware, err = h.firstFirmware(ctx, host, m, firmware); err != nil {
			return vm.Hardware{}, err
		}
	}
	if hw, err = host.repin(hw); err != nil {
		return vm.Hardware{}, err
	}
	hw.HasTPMState, err = h.ensureTPMState(ctx, host, m)
	return hw, err
}

// firstFirmware chooses the firmware for a VM's first launch. If want is empty, it detects the
// firmware from the disk.
func (h *Hypervisor) firstFirmware(ctx context.Context, host Host, m vm.Machine, want metalv1.Firmware) (vm.Firmware, error) {
	restoredVars := fileSize(filepath.Join(h.vmDir(m.ID), varsName))
	secureBoot := m.Hardware.Devices.SecureBoot
	if secureBoot {
		want = metalv1.FirmwareUEFI
	}
	switch {
	case m.Boot != metalv1.BootDisk:
		want = metalv1.FirmwareBIOS
	case restoredVars > 0 && want != metalv1.FirmwareBIOS:
		return host.uefiFor(restoredVars, secureBoot), nil
	case want == "":
		user := qcow2.User{UID: h.UIDBase + m.Slot, GID: h.UIDBase}
		path := m.Disk.Path
		if m.Disk.Shared {
			path = "json:" + jsonOption(object{"file": newConnection("", path)})
		}
		start, err := qcow2.ReadStart(ctx, user, path, m.Disk.Format, diskimage.BootProbeBytes)
		if err != nil {
			return vm.Firmware{}, fmt.Errorf("detect firmware: %w", err)
		}
		want = metalv1.Firmware(diskimage.DetectFirmware(start))
		if want == "" {
			return vm.Firmware{}, image.ErrNotBootable
		}
	}
	if installed := host.InstalledUEFI(secureBoot); installed != nil && want == metalv1.FirmwareUEFI {
		return installed.firmware(), nil
	}
	return vm.Firmware{Type: want, SecureBoot: secureBoot}, nil // BIOS, or UEFI that is not installed
}

// CheckHardware returns a *vm.RejectedError that wraps vm.ErrUnsupportedHardware if this host
// cannot run a VM with hw. Unless live is set, it ignores the parts that the next launch can replace.
func (h *Hypervisor) CheckHardware(ctx context.Context, hw vm.Hardware, live bool) error {
	host, err := h.refreshHost(ctx)
	if err != nil {
		return err
	}
	if live {
		return host.check(hw)
	}
	_, err = host.repin(hw)
	return err
}

// repin replaces the parts of hw that the host does not offer, except for the firmware and UUID.
func (h Host) repin(hw vm.Hardware) (vm.Hardware, error) {
	if !slices.Contains(h.Machines, hw.MachineType) {
		hw.MachineType = h.Machine
	}
	if hw.Accelerator != h.Accelerator || len(h.lacksCPU(hw.CPU, h.CPU)) > 0 {
		hw.Accelerator = h.Accelerator
		hw.CPU = h.CPU
	}
	hw.Layout = layout
	if err := h.check(hw); err != nil {
		return vm.Hardware{}, err
	}
	return hw, nil
}

// check returns an error that names everything that the host lacks to provide exactly hw. It also
// validates hw, which may come from another host.
func (h Host) check(hw vm.Hardware) error {
	var lacks []string
	switch {
	case h.Accelerator == vm.TCG && !h.Config.AllowEmulation:
		lacks = append(lacks, "KVM (enable it, or set --allow-emulation)")
	case hw.Accelerator != h.Accelerator:
		lacks = append(lacks, fmt.Sprintf("accelerator %s (it uses %s)", hw.Accelerator, h.Accelerator))
	default:
		lacks = h.lacksCPU(hw.CPU, h.MaxCPU)
	}
	if !slices.Contains(h.Machines, hw.MachineType) {
		lacks = append(lacks, "machine type "+hw.MachineType)
	}
	if hw.Layout != layout {
		lacks = append(lacks, fmt.Sprintf("device layout %d (it has %d)", hw.Layout, layout))
	}
	if lack := h.lacksForTPM(); hw.Devices.TPM && lack != "" {
		lacks = append(lacks, lack)
	}
	uefi := "UEFI"
	if hw.Firmware.SecureBoot {
		uefi = "Secure Boot"
	}
	switch f := hw.Firmware; {
	case f.SecureBoot != hw.Devices.SecureBoot:
		return unsupported("Secure Boot cannot be changed after the first start")
	case f == vm.Firmware{Type: metalv1.FirmwareBIOS} || h.uefiFiles(f) != nil:
		// The firmware is available.
	case f.Type != metalv1.FirmwareUEFI:
		lacks = append(lacks, fmt.Sprintf("firmware %q", f.Type))
	case f.VarsBytes == 0:
		lacks = append(lacks, uefi+" firmware (install OVMF)")
	default:
		lacks = append(lacks, fmt.Sprintf("%s firmware with %d KiB of flash for variables (install that build of OVMF)", uefi, f.VarsBytes>>10))
	}
	if len(lacks) > 0 {
		return unsupported("this host lacks " + strings.Join(lacks, "; "))
	}
	if id, err := uuid.Parse(hw.UUID); err != nil || id.String() != hw.UUID {
		return unsupported(fmt.Sprintf("hardware UUID %q is invalid", hw.UUID))
	}
	return nil
}

func unsupported(message string) error {
	return &vm.RejectedError{Err: vm.ErrUnsupportedHardware, Message: message}
}

// Features returns the optional hardware whose software is installed.
func (h Host) Features() metalv1.HostFeatures {
	return metalv1.HostFeatures{UEFI: h.InstalledUEFI(false) != nil, SecureBoot: h.InstalledUEFI(true) != nil, TPM: h.lacksForTPM() == ""}
}

// lacksCPU describes the parts of want that are missing from have.
func (h Host) lacksCPU(want, have vm.CPU) (lacks []string) {
	if h.Accelerator == vm.KVM && want.Vendor != have.Vendor {
		lacks = append(lacks, "a CPU from vendor "+want.Vendor)
	}
	if missing := missingFeatures(want, have); len(missing) > 0 {
		lacks = append(lacks, "CPU features "+strings.Join(missing, ", "))
	}
	return lacks
}

// uefiFiles returns the installed files that provide f, or nil.
func (h Host) uefiFiles(f vm.Firmware) *UEFIFiles {
	for _, files := range h.UEFI {
		if f.CodeBytes > 0 && f.VarsBytes > 0 && files.firmware() == f {
			return &files
		}
	}
	return nil
}

// uefiFor returns the firmware for an existing variable store. If none is installed, [Host.check] rejects it.
func (h Host) uefiFor(varsBytes int64, secureBoot bool) vm.Firmware {
	for _, files := range h.UEFI {
		if f := files.firmware(); f.CodeBytes > 0 && f.VarsBytes == varsBytes && f.SecureBoot == secureBoot {
			return f
		}
	}
	return vm.Firmware{Type: metalv1.FirmwareUEFI, VarsBytes: varsBytes, SecureBoot: secureBoot}
}

// InstalledUEFI returns the firmware that new UEFI VMs get, or nil if there is none.
func (h Host) InstalledUEFI(secureBoot bool) *UEFIFiles {
	for _, files := range h.UEFI {
		if found := h.uefiFiles(files.firmware()); found != nil && found.SecureBoot == secureBoot {
			return found
		}
	}
	return nil
}

func (f UEFIFiles) firmware() vm.Firmware {
	return vm.Firmware{Type: metalv1.FirmwareUEFI, CodeBytes: fileSize(f.Code), VarsBytes: fileSize(f.Vars), SecureBoot: f.SecureBoot}
}

// fileSize returns 0 if the file is missing.
func fileSize(path string) int64 {
	info, err := os.Stat(path)
	if err != nil {
		return 0
	}
	return info.Size()
}
