package qemu

import (
	"encoding/json"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/vm"
)

// Socket names, in the order of the file descriptors that QEMU inherits.
const (
	monitorSocket = "qmp.sock"
	serialSocket  = "serial.sock"
	agentSocket   = "qga.sock"
)

var sockets = []string{monitorSocket, serialSocket, agentSocket}

// These fw_cfg items record launch parameters on the command line, where parseArguments recovers
// them after a daemon restart.
const (
	restartItem = "opt/freehold/restart-generation"
	cpuItem     = "opt/freehold/cpu-millicores"
)

// vmFiles holds the paths of a VM's files other than the disk and image.
type vmFiles struct {
	// code is the UEFI firmware and vars the VM's variable store. They are empty for BIOS.
	code, vars string
	serialLog  string
	// vhost is set if the launcher opens the vhost-net device.
	vhost bool
}

// cpus returns the number of vCPUs.
func cpus(c metalv1.Compute) int { return (c.CPUMillicores + 999) / 1000 }

// codeBufferMiB returns the size of the TCG translation cache. QEMU's default is 1 GiB per VM.
func codeBufferMiB(c metalv1.Compute) int { return min(max(c.MemoryMiB/8, 32), 256) }

// restorePointCacheMiB returns the most that QEMU caches for the restore points of a disk. Each layer has 1 MiB of
// L2 tables for 8 GiB of the disk, of which QEMU keeps up to 32 MiB.
func restorePointCacheMiB(diskMiB int64) int64 {
	return metalv1.MaxRestorePoints * min(diskMiB/(8<<10), 32)
}

// memoryBytes returns the memory limit of the process: guest memory plus QEMU's overhead.
func memoryBytes(m vm.Machine) int64 {
	const overheadMiB = 256 + metalv1.MaxVolumes*(volumeCacheMiB+volumeMirrorMiB)
	n := int64(m.Compute.MemoryMiB) + overheadMiB + layerCachesMiB(m)
	if m.Hardware.Accelerator == vm.TCG {
		n += int64(codeBufferMiB(m.Compute))
	}
	if m.Hardware.Devices.Display {
		n += displayMiB
	}
	return n << 20
}

// arguments returns the QEMU command line for m. What the guest sees depends only on m; a change
// that the guest can observe requires incrementing the [layout] constant. Each PCI device has a fixed
// address, because guests name devices by it.
func arguments(binary string, m vm.Machine, f vmFiles) []string {
	hw := m.Hardware
	machine := hw.MachineType
	accelerator := string(hw.Accelerator)
	if hw.Accelerator == vm.TCG {
		accelerator += fmt.Sprintf(",thread=multi,tb-size=%d", codeBufferMiB(m.Compute))
	}
	uefi := hw.Firmware.Type == metalv1.FirmwareUEFI
	if uefi {
		machine += ",pflash0=code,pflash1=vars"
	}
	if hw.Firmware.SecureBoot {
		machine += ",smm=on"
	}
	args := []string{
		binary,
		"-name", "debug-threads=on,guest=" + m.ID, "-uuid", hw.UUID,
		"-nodefaults", "-no-user-config", "-display", "none",
		"-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny",
		"-machine", machine, "-accel", accelerator, "-cpu", cpuOption(hw.CPU, m.Compute.MemoryMiB),
		"-smp", strconv.Itoa(cpus(m.Compute)), "-m", memoryOption(hw.Accelerator, m.Compute.MemoryMiB),
		// Start paused so that the booting guest does not delay the QMP handshake.
		"-S",
		// Keep the process after a guest shutdown so that it can be distinguished from a crash.
		"-no-shutdown",
		"-fw_cfg", fmt.Sprintf("name=%s,string=%d", restartItem, m.RestartGeneration),
		"-fw_cfg", fmt.Sprintf("name=%s,string=%d", cpuItem, m.Compute.CPUMillicores),
	}
	args = append(args, bootArguments(m)...)
	if hw.Firmware.SecureBoot {
		// Only the firmware, in System Management Mode, may write the variables.
		args = append(args, "-global", "driver=cfi.pflash01,property=secure,value=on")
	}
	if hw.Devices.TPM {
		args = append(args, tpmArguments()...)
	}
	if m.Incoming {
		args = append(args, "-incoming", "defer")
	}
	for i, name := range []string{"monitor", "serial", "agent"} {
		chardev := fmt.Sprintf("socket,id=%s,fd=%d,server=on,wait=off", name, launcher.SocketFD+i)
		if name == "serial" {
			chardev += ",logfile=" + escape(f.serialLog) + ",logappend=on"
		}
		args = append(args, "-chardev", chardev)
	}
	args = append(args,
		"-mon", "chardev=monitor,mode=control",
		"-serial", "chardev:serial",
		"-device", "virtio-serial-pci,id=ports,addr=0x1",
		"-device", "virtserialport,bus=ports.0,chardev=agent,name=org.qemu.guest_agent.0",
		"-object", "rng-builtin,id=rng", "-device", "virtio-rng-pci,rng=rng,addr=0x2",
	)
	if uefi {
		args = append(args,
			"-blockdev", jsonOption(newRaw("code", f.code, true)),
			"-blockdev", jsonOption(newRaw("vars", f.vars, false)))
	}
	// No disk has an I/O thread, with which QEMU can crash or hang; see "Data path" in docs/explanation/metal.md.
	args = append(args, "-blockdev", jsonOption(bootDiskNode(m.Disk)), "-device", bootDiskDevice(m))
	if m.Seed != "" {
		args = append(args,
			"-blockdev", jsonOption(newRaw("seed", m.Seed, true)),
			"-device", "virtio-blk-pci,id=seed,serial=seed,drive=seed,addr=0x4")
	}
	args = append(args, nicArguments(m, f.vhost)...)
	args = append(args,
		"-device", fmt.Sprintf("virtio-scsi-pci,id=scsi,addr=0x6,num_queues=%d", queues(m.Compute)),
		"-device", "virtio-balloon-pci,id=balloon,addr=0x7,free-page-reporting=on")
	for _, v := range m.Volumes {
		args = append(args, "-blockdev", jsonOption(volumeNode(v)), "-device", jsonOption(volumeDevice(v)))
	}
	args = append(args, cdArguments(m)...)
	args = append(args, displayArguments(hw.Devices)...)
	if m.Boot == metalv1.BootKernel {
		cmdline := "console=ttyS0 root=/dev/vda rw panic=1"
		if m.Cmdline != "" {
			cmdline += " " + m.Cmdline
		}
		args = append(args, "-kernel", m.Kernel, "-append", cmdline)
		if m.Initrd != "" {
			args = append(args, "-initrd", m.Initrd)
		}
	}
	return args
}

// blockNode holds the options of -blockdev and blockdev-add.
type blockNode struct {
	Driver   string     `json:"driver"`
	Node     string     `json:"node-name,omitempty"`
	Filename string     `json:"filename,omitempty"`
	ReadOnly bool       `json:"read-only,omitempty"`
	Discard  string     `json:"discard,omitempty"`
	File     *blockNode `json:"file,omitempty"`

	L2CacheBytes int64     `json:"l2-cache-size,omitempty"`
	Cache        cacheMode `json:"cache,omitzero"`
	AIO          string    `json:"aio,omitempty"`

	Server                *socketAddress `json:"server,omitempty"`
	ReconnectDelaySeconds int            `json:"reconnect-delay,omitempty"`
}

type cacheMode struct {
	Direct  bool `json:"direct"`
	NoFlush bool `json:"no-flush,omitempty"`
}

func newRaw(node, path string, readOnly bool) blockNode {
	file := &blockNode{Driver: "file", Filename: path, ReadOnly: readOnly}
	return blockNode{Driver: "raw", Node: node, ReadOnly: readOnly, File: file}
}

// newLayer returns a writable image, with direct I/O if the existing file at path supports it. QEMU
// opens the backing file named in its header through the page cache, where VMs share it.
func newLayer(format image.Format, path string) blockNode {
	file := &blockNode{Driver: "file", Filename: path, Discard: "unmap"}
	file.Cache.Direct = supportsDirectIO(path)
	if file.Cache.Direct && supportsNativeAIO() {
		file.AIO = "native"
	}
	return blockNode{Driver: string(format), Node: nodeName(path), Discard: "unmap", File: file}
}

func bootDiskNode(d vm.Disk) blockNode {
	if d.Shared {
		return newShared(sharedBootNode, d.Path)
	}
	return newLayer(d.Format, d.Path)
}

// nodeName returns the block node name of a layer. The file name is unique per VM and fits QEMU's
// length limit.
func nodeName(path string) string { return filepath.Base(path) }

func jsonOption(v any) string {
	data, err := json.Marshal(v)
	if err != nil {
		panic(err) // plain data, always encodable
	}
	return string(data)
}

// escape doubles commas, which separate options.
func escape(s string) string { return strings.ReplaceAll(s, ",", ",,") }

// memoryOption returns the value of -m. An emulated guest gets 8 KiB extra, because QEMU before 9.0
// can lose its writes during a live migration if the size is a multiple of 256 KiB. The code for
// such sizes does not reset the emulator's TLB; see QEMU commit 03bfc2188f.
func memoryOption(accelerator vm.Accelerator, mib int) string {
	if accelerator == vm.TCG {
		return fmt.Sprintf("%dk", (mib<<10)+8)
	}
	return strconv.Itoa(mib)
}

// parseArguments recovers the launch parameters from a QEMU command line.
func parseArguments(argv []string) (restart int64, c metalv1.Compute, err error) {
	found := map[string]string{}
	for i := 0; i+1 < len(argv); i++ {
		switch argv[i] {
		case "-m":
			found["-m"] = argv[i+1]
			if text, ok := strings.CutSuffix(argv[i+1], "k"); ok {
				if kib, err := strconv.Atoi(text); err == nil {
					found["-m"] = strconv.Itoa(kib >> 10)
				}
			}
		case "-fw_cfg":
			if name, value, ok := strings.Cut(strings.TrimPrefix(argv[i+1], "name="), ",string="); ok {
				found[name] = value
			}
		}
	}
	number := func(name string) int64 {
		n, e := strconv.ParseInt(found[name], 10, 64)
		if e != nil && err == nil {
			err = fmt.Errorf("process was not started by metald: command line has no %s", name)
		}
		return n
	}
	return number(restartItem), metalv1.Compute{CPUMillicores: int(number(cpuItem)), MemoryMiB: int(number("-m"))}, err
}
