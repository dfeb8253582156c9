//go:build integration

package qemu_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// redetect restarts the rig's Hypervisor with another configuration.
func redetect(t *testing.T, r *qemutest.Rig, adjust func(*qemu.DetectConfig)) {
	t.Helper()
	c := r.Config.Host.Config
	adjust(&c)
	host, err := qemu.Detect(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	r.Close()
	r.Config.Host = host
	r.Open()
}

func TestKVMAppearsAfterStart(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	// The wrapper rejects KVM until a file exists, and then substitutes emulation for it.
	wrapper, loaded := filepath.Join(r.Config.BaseDir, "qemu"), filepath.Join(r.Config.BaseDir, "loaded")
	script := fmt.Sprintf(`#!/bin/sh
for a; do
	shift
	if [ "$a" = kvm ]; then [ -e %s ] || exit 1; a=tcg; fi
	set -- "$@" "$a"
done
exec %s "$@"
`, loaded, r.Config.Host.Binary)
	if err := errors.Join(os.WriteFile(wrapper, []byte(script), 0o755), os.Chmod(wrapper, 0o755)); err != nil {
		t.Fatal(err)
	}
	device := filepath.Join(r.Config.BaseDir, "kvm")
	if err := errors.Join(os.WriteFile(device, nil, 0o666), os.Chmod(device, 0o666)); err != nil {
		t.Fatal(err)
	}
	redetect(t, r, func(c *qemu.DetectConfig) {
		c.Binary = wrapper
		c.KVMDevice = device
	})
	m := r.Machine("a", 1, diskBytes)
	if m.Hardware.Accelerator != vm.TCG {
		t.Fatalf("hardware without KVM = %+v", m.Hardware)
	}
	redetect(t, r, func(c *qemu.DetectConfig) { c.AllowEmulation = false })
	if _, err := r.PinHardware(t.Context(), m, ""); !errors.Is(err, vm.ErrUnsupportedHardware) {
		t.Fatalf("PinHardware without KVM or emulation = %v", err)
	}
	if err := r.Launch(t.Context(), m); !errors.Is(err, vm.ErrUnsupportedHardware) {
		t.Fatalf("Launch without KVM or emulation = %v", err)
	}
	// The test guest would succeed now, but is not run while only root can open the device.
	if err := errors.Join(os.WriteFile(loaded, nil, 0o600), os.Chmod(device, 0o600)); err != nil {
		t.Fatal(err)
	}
	if _, err := r.PinHardware(t.Context(), m, ""); !errors.Is(err, vm.ErrUnsupportedHardware) {
		t.Fatalf("PinHardware without access to KVM = %v", err)
	}
	if err := os.Chmod(device, 0o666); err != nil {
		t.Fatal(err)
	}
	hw, err := r.PinHardware(t.Context(), m, "")
	if err != nil || hw.Accelerator != vm.KVM || hw.UUID != m.Hardware.UUID || r.CurrentHost().Accelerator != vm.KVM {
		t.Fatalf("PinHardware with KVM = %+v, %v", hw, err)
	}
	m.Hardware = hw
	mustLaunch(t, r, m)

	// An upgrade of QEMU is noticed too.
	script = strings.Replace(script, "\n", "\n[ \"$1\" = --version ] && exec echo version 99.0\n", 1)
	if err := os.WriteFile(wrapper, []byte(script), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := r.CheckHardware(t.Context(), hw, true); err != nil || r.CurrentHost().Version != "99.0" {
		t.Errorf("after an upgrade: version %s, %v", r.CurrentHost().Version, err)
	}

	// The loss of KVM is noticed after one failed launch.
	if err := errors.Join(r.Kill(t.Context(), "a"), os.Remove(loaded)); err != nil {
		t.Fatal(err)
	}
	if err := r.Launch(t.Context(), m); !errors.Is(err, qemu.ErrLaunch) {
		t.Fatalf("Launch after KVM was lost = %v", err)
	}
	if _, err := r.PinHardware(t.Context(), m, ""); !errors.Is(err, vm.ErrUnsupportedHardware) {
		t.Errorf("PinHardware after KVM was lost = %v", err)
	}
}

func TestCPUBaseline(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	redetect(t, r, func(c *qemu.DetectConfig) { c.CPUModel = "Nehalem" })
	if err := r.CheckHardware(t.Context(), m.Hardware, true); err != nil {
		t.Errorf("a baseline must not reject a running VM that the host supports: %v", err)
	}
	var err error
	if m.Hardware, err = r.PinHardware(t.Context(), m, ""); err != nil {
		t.Fatal(err)
	}
	if cpu := m.Hardware.CPU; !strings.Contains(cpu.Name, "Nehalem") || !strings.Contains(cpu.Features, "sse4.2") || strings.Contains(cpu.Features, "avx") {
		t.Errorf("CPU = %+v", cpu)
	}
	mustLaunch(t, r, m)
	// No current host has the Xeon Phi's features.
	redetect(t, r, func(c *qemu.DetectConfig) { c.CPUModel = "KnightsMill" })
	if err := r.CurrentHost().Check(); err == nil || !strings.Contains(err.Error(), "avx512er") {
		t.Errorf("Check with an unsupported baseline = %v", err)
	}
}

func TestFirmwareIsDetectedFromDisk(t *testing.T) {
	t.Parallel()
	r := qemutest.New(t)
	m := r.Machine("a", 1, diskBytes)
	m.Boot, m.Hardware = metalv1.BootDisk, vm.Hardware{}
	if _, err := r.PinHardware(t.Context(), m, ""); !errors.Is(err, image.ErrNotBootable) {
		t.Errorf("PinHardware with an empty disk = %v", err)
	}
	// The test guest's disk supports both firmwares until its boot code is erased.
	r.QEMUImg("convert", "-O", "qcow2", filepath.Join(os.Getenv("FREEHOLD_GUEST"), "disk.qcow2"), m.Disk.Path)
	r.Own(m.Disk.Path, m.Slot)
	if r.Pin(&m, ""); m.Hardware.Firmware.Type != metalv1.FirmwareBIOS {
		t.Errorf("firmware of a disk with boot code = %+v", m.Hardware.Firmware)
	}
	if out, err := exec.CommandContext(t.Context(), "qemu-io", "-c", "write -z 0 440", m.Disk.Path).CombinedOutput(); err != nil {
		t.Fatalf("qemu-io: %v: %s", err, out)
	}
	if r.Pin(&m, ""); m.Hardware.Firmware.Type != metalv1.FirmwareUEFI {
		t.Errorf("firmware of a disk without boot code = %+v", m.Hardware.Firmware)
	}
	mustLaunch(t, r, m)
}
