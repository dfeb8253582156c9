package qemu

import (
	"encoding/json"
	"flag"
	"path/filepath"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit"
)

var update = flag.Bool("update", false, "update golden files")

func TestCommandLines(t *testing.T) {
	const binary = "/usr/bin/qemu-system-x86_64"
	emulated := vm.Hardware{
		UUID: testUUID, Firmware: bios, MachineType: "pc-q35-7.2", Accelerator: vm.TCG, Layout: layout,
		CPU: vm.CPU{Vendor: "GenuineIntel", Name: "Xeon, old", Family: 6, Model: 44, Stepping: 1, Level: 11, ExtendedLevel: 0x80000008, Features: "aes lm sse4.2"},
	}
	accelerated, uefi := emulated, emulated
	accelerated.Accelerator, uefi.Firmware.Type = vm.KVM, metalv1.FirmwareUEFI
	line := func(hw vm.Hardware, m vm.Machine, f vmFiles) []string {
		m.Hardware = hw
		return arguments(binary, m, f)
	}
	kernel := vm.Machine{
		ID: "web-1", Slot: 3, RestartGeneration: 2, Compute: metalv1.Compute{CPUMillicores: 1500, MemoryMiB: 1024}, Boot: metalv1.BootKernel,
		Kernel: "/base/images/ab/kernel", Initrd: "/base/images/ab/initrd", Cmdline: "quiet",
		Disk: vm.Disk{Path: "/base/vms/web-1/disk.0.qcow2", Format: image.QCOW2}, Seed: "/base/vms/web-1/seed.iso",
		MAC: "52:54:00:01:02:03", Link: network.Link{Namespace: "/run/netns/fh-3", Tap: "tap0", MTU: 1420},
	}
	disk := kernel
	disk.Boot, disk.Kernel, disk.Initrd, disk.Cmdline = metalv1.BootDisk, "", "", ""
	bare := vm.Machine{
		ID: "bare", Slot: 4, Compute: metalv1.Compute{CPUMillicores: 100, MemoryMiB: 128}, Boot: metalv1.BootKernel, Kernel: "/k",
		Disk: vm.Disk{Path: "/base/with,comma/disk.2.qcow2", Format: image.Raw},
	}
	vars := vmFiles{code: "/usr/share/OVMF/OVMF_CODE_4M.fd", vars: "/base/vms/web-1/vars.fd", serialLog: "/base/vms/web-1/serial.log"}
	plain := vmFiles{serialLog: "/base/with,comma/serial.log"}
	for name, args := range map[string][]string{
		"kernel-kvm":    line(accelerated, kernel, vmFiles{serialLog: plain.serialLog, vhost: true}),
		"kernel-tcg":    line(emulated, kernel, plain),
		"disk-uefi":     line(uefi, disk, vars),
		"disk-bios-kvm": line(accelerated, disk, plain),
		"bare":          line(emulated, bare, plain),
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join("testdata", name+".args")
			got := strings.Join(args, "\n") + "\n"
			diff := testkit.GoldenDiff(t, path, got, *update)
			if diff != "" {
				t.Errorf("command line differs (run with -update to accept):\n%s", diff)
			}
			for i, a := range args {
				if a == "-blockdev" && !json.Valid([]byte(args[i+1])) {
					t.Errorf("invalid JSON: %s", args[i+1])
				}
			}
			if _, _, err := parseArguments(args); err != nil {
				t.Error(err)
			}
		})
	}
	if restart, compute, err := parseArguments(line(emulated, kernel, plain)); err != nil || restart != 2 || compute != kernel.Compute {
		t.Errorf("parseArguments = %d, %+v, %v", restart, compute, err)
	}
	if _, _, err := parseArguments([]string{"/usr/bin/qemu-system-x86_64", "-m", "128"}); err == nil {
		t.Error("parseArguments accepted a foreign command line")
	}
}

func TestFilename(t *testing.T) {
	for name, want := range map[string]string{
		"/base/disk.0.qcow2": "/base/disk.0.qcow2",
		`json:{"backing": {"driver": "qcow2", "file": {"driver": "file", "filename": "/b/disk.0.qcow2"}}, "driver": "qcow2", "file": {"driver": "file", "filename": "/b/disk.1.qcow2"}}`: "/b/disk.1.qcow2",
		"json:{": "json:{",
	} {
		if got := filename(name); got != want {
			t.Errorf("filename(%s) = %s", name, got)
		}
	}
}
