package qemu

import (
	"context"
	"fmt"
	"slices"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// displayMiB is the memory for the video RAM and the VNC server's copies of the screen.
const displayMiB = 128

// bootIndex returns the option that puts a device into the boot order. The firmware skips those with -1.
func bootIndex(devices metalv1.Devices, device metalv1.BootDevice) string {
	position := slices.Index(vm.BootOrder(devices), device)
	if position < 0 {
		return "bootindex=-1"
	}
	return fmt.Sprintf("bootindex=%d", position+1) // 0 is taken by a kernel that boots directly
}

func bootDiskDevice(m vm.Machine) string {
	devices := m.Hardware.Devices
	model := fmt.Sprintf("virtio-blk-pci,addr=0x3,num-queues=%d", queues(m.Compute))
	if devices.DiskBus == metalv1.DiskSATA {
		// The disk offers no TRIM, because QEMU can deadlock if a snapshot or backup starts during one.
		model = "ide-hd,bus=ide.0,discard_granularity=0"
	}
	return fmt.Sprintf("%s,id=disk,serial=disk,drive=%s,%s,werror=stop,rerror=%s",
		model, bootDiskNode(m.Disk).Node, bootIndex(devices, metalv1.BootFromDisk), onReadError(m.Disk.Shared))
}

const displayDevice = "VGA,id=display,addr=0x10"

// displayArguments adds a screen and a tablet. The VNC server does not listen: it is handed its clients.
func displayArguments(devices metalv1.Devices) []string {
	if !devices.Display {
		return nil
	}
	return []string{
		"-device", displayDevice, "-vnc", "none,share=ignore,power-control=off,display=display",
		"-device", "qemu-xhci,id=usb,addr=0x11", "-device", "usb-tablet,bus=usb.0",
	}
}

func cdDevice(drive int) string { return fmt.Sprintf("cd%d", drive) }

// cdArguments uses -drive instead of -blockdev, because QEMU then closes a disc's file when it is ejected.
func cdArguments(m vm.Machine) (args []string) {
	devices := m.Hardware.Devices
	for drive := range devices.CDDrives {
		id := cdDevice(drive)
		backend := fmt.Sprintf("if=none,id=%s-disc,media=cdrom,readonly=on", id)
		if disc, ok := m.CDs[drive]; ok {
			backend += fmt.Sprintf(",format=%s,file=%s", disc.Format, escape(disc.RootFS))
		}
		device := fmt.Sprintf("ide-cd,id=%s,serial=%[1]s,drive=%[1]s-disc,bus=ide.%d,%s", id, drive+1, bootIndex(devices, vm.CDBootDevice(drive)))
		args = append(args, "-drive", backend, "-device", device)
	}
	return args
}

// ChangeCDs implements [vm.Hypervisor].
func (h *Hypervisor) ChangeCDs(ctx context.Context, id string, cds map[int]image.Files) error {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return err
	}
	drives, err := m.queryBlockDevices(ctx)
	if err != nil {
		return fmt.Errorf("list CD drives: %w", err)
	}
	var commands []command
	for number := range metalv1.MaxCDDrives {
		drive, exists := drives[cdDevice(number)]
		disc, wanted := cds[number]
		// The commands are forced, because a guest locks the tray of a mounted disc.
		switch {
		case !exists || sameFile(drive.Path, disc.RootFS):
		case wanted:
			commands = append(commands, command{"blockdev-change-medium", object{
				"id": drive.Device, "filename": disc.RootFS, "format": disc.Format, "read-only-mode": "read-only", "force": true,
			}})
		default:
			commands = append(commands, command{"eject", object{"id": drive.Device, "force": true}})
		}
	}
	return m.executeAll(ctx, commands...)
}
