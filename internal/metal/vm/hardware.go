package vm

import (
	"fmt"

	metalv1 "freehold.dev/freehold/api/metal"
)

// ErrUnsupportedHardware means that the host cannot provide a VM's hardware. It wraps ErrConflict.
var ErrUnsupportedHardware = fmt.Errorf("%w: unsupported virtual hardware", ErrConflict)

// ErrTPMStateLost means that the state of a VM's TPM is missing. It wraps ErrUnsupportedHardware.
var ErrTPMStateLost error = &RejectedError{Err: ErrUnsupportedHardware, Message: "the state of the TPM is lost; " +
	"roll back or restore the virtual machine, or start it once without a TPM to give up its keys"}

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

	// HasTPMState is set if the VM had the state of a TPM at the launch, so that a lost one is never replaced by
	// an empty one.
	HasTPMState bool `json:"has_tpm_state,omitempty"`
	// Devices are those that the spec had at the launch.
	Devices metalv1.Devices `json:"devices,omitzero"`
}

// Firmware identifies a VM's firmware.
type Firmware struct {
	Type metalv1.Firmware `json:"type"`
	// CodeBytes and VarsBytes are the sizes of the UEFI flash devices. A variable store works only
	// with code of the same flash layout.
	CodeBytes int64 `json:"code_bytes,omitempty"`
	VarsBytes int64 `json:"vars_bytes,omitempty"`
	// SecureBoot selects the build that enforces Secure Boot, whose sizes are those of the ordinary one.
	SecureBoot bool `json:"secure_boot,omitempty"`
}

// Paths in the VM's directory of the state that accompanies its disks.
const (
	FirmwareVarsFile = "vars.fd"
	// TPMDir belongs to the VM's user, because swtpm replaces its state by renaming a file.
	TPMDir       = "tpm"
	TPMStateFile = TPMDir + "/tpm2-00.permall"
	// TPMSocket is where the TPM's proxy asks the daemon to save the state for a failover.
	TPMSocket = "tpm.sock"
)

// Limits on the size of that state, well above what OVMF and swtpm write.
const (
	MaxFirmwareVarsBytes = 2 << 20
	MaxTPMStateBytes     = 512 << 10
)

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
