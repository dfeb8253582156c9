package vm

import (
	"fmt"

	metalv1 "freehold.dev/freehold/api/metal"
)

// ErrUnsupportedHardware means that the host cannot provide a VM's hardware. It wraps ErrConflict.
var ErrUnsupportedHardware = fmt.Errorf("%w: unsupported virtual hardware", ErrConflict)

// Hardware is a VM's pinned virtual hardware. Two processes with equal Hardware, compute and
// devices look the same to the guest on any host, which live migration requires.
type Hardware struct {
	// UUID is the SMBIOS system UUID. It never changes.
	UUID string `json:"uuid"`
	// Firmware never changes.
	Firmware Firmware `json:"firmware"`

	// The remaining fields can change: a launch replaces any value that the host does not support.

	// MachineType is a versioned QEMU machine type, such as "pc-q35-7.2".
	MachineType string      `json:"machine_type"`
	Accelerator Accelerator `json:"accelerator"`
	CPU         CPU         `json:"cpu"`
	// Layout is the version of the set, order and options of the VM's devices.
	Layout int `json:"layout"`
}

// Firmware identifies a VM's firmware.
type Firmware struct {
	Type metalv1.Firmware `json:"type"`
	// CodeBytes and VarsBytes are the sizes of the UEFI flash devices. A variable store works only
	// with code of the same flash layout.
	CodeBytes int64 `json:"code_bytes,omitempty"`
	VarsBytes int64 `json:"vars_bytes,omitempty"`
}

// FirmwareVarsFile is the name of the UEFI variable store in the VM's directory. It migrates with
// the disk.
const FirmwareVarsFile = "vars.fd"

// Accelerator is the mechanism that runs a guest's instructions.
type Accelerator string

// Accelerators.
const (
	KVM Accelerator = "kvm"
	TCG Accelerator = "tcg" // emulation
)

// CPU describes a virtual CPU without reference to a host or to a named model.
type CPU struct {
	Vendor   string `json:"vendor"`
	Name     string `json:"name"`
	Family   int    `json:"family"`
	Model    int    `json:"model"`
	Stepping int    `json:"stepping"`
	// Level and ExtendedLevel are the highest basic and extended CPUID leaves.
	Level         uint32 `json:"level"`
	ExtendedLevel uint32 `json:"extended_level"`
	// Features holds QEMU's names of the enabled features, sorted and separated by spaces.
	Features string `json:"features"`
}
