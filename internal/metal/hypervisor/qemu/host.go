package qemu

import (
	"bytes"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/fspath"
)

// Host describes the capabilities of the installed QEMU.
type Host struct {
	// Binary is the path of QEMU, and Version its version, such as "7.2.22".
	Binary  string
	Version string
	// Machine is the newest versioned q35 machine type.
	Machine string
	// KVM reports whether a test guest ran under KVM as the VM user. KVMGroups are the
	// supplementary groups needed to open /dev/kvm.
	KVM       bool
	KVMGroups []int
	// MicroVM selects the microvm machine type for direct kernel boots. It is disabled under
	// emulation, where an idle guest uses 5% of a CPU instead of 0.6%.
	MicroVM bool
	// TSCKHz is the host's TSC frequency, or 0 if unknown.
	TSCKHz int
	// Firmware is the UEFI firmware for disk boots. Nil selects BIOS.
	Firmware *Firmware
}

// Firmware holds the paths of the shared UEFI code and of the variable store template.
type Firmware struct {
	Code, Vars string
}

// DetectConfig configures Detect.
type DetectConfig struct {
	// Binary is the name or path of QEMU. If empty, the usual locations are searched.
	Binary string
	// UID and GID are the credentials of the KVM probe.
	UID, GID int
}

// ErrNoQEMU means that QEMU is missing or unusable.
var ErrNoQEMU = errors.New("no usable QEMU for x86-64: install qemu-system-x86 or your distribution's equivalent")

var (
	binaries  = []string{"qemu-system-x86_64", "/usr/libexec/qemu-kvm"}
	firmwares = []Firmware{
		{"/usr/share/OVMF/OVMF_CODE_4M.fd", "/usr/share/OVMF/OVMF_VARS_4M.fd"},
		{"/usr/share/edk2/ovmf/OVMF_CODE.fd", "/usr/share/edk2/ovmf/OVMF_VARS.fd"},
		{"/usr/share/edk2/x64/OVMF_CODE.4m.fd", "/usr/share/edk2/x64/OVMF_VARS.4m.fd"},
		{"/usr/share/OVMF/OVMF_CODE.fd", "/usr/share/OVMF/OVMF_VARS.fd"},
		{"/usr/share/qemu/ovmf-x86_64-code.bin", "/usr/share/qemu/ovmf-x86_64-vars.bin"},
	}
	q35Alias   = regexp.MustCompile(`(?m)^q35\s.*\(alias of (pc-q35-[0-9a-z.-]+)\)`)
	versionPat = regexp.MustCompile(`version (\S+)`)
)

// Detect probes the installed QEMU. It runs a test guest, which can take several seconds. It
// returns ErrNoQEMU if QEMU is missing or unusable.
func Detect(ctx context.Context, c DetectConfig) (Host, error) {
	names := binaries
	if c.Binary != "" {
		names = []string{c.Binary}
	}
	var h Host
	for _, name := range names {
		if path, err := exec.LookPath(name); err == nil {
			if h.Binary, err = fspath.Abs(path); err != nil {
				return Host{}, err
			}
			break
		}
	}
	if h.Binary == "" {
		return Host{}, ErrNoQEMU
	}
	versionOutput, err := exec.CommandContext(ctx, h.Binary, "--version").Output()
	if err != nil {
		return Host{}, fmt.Errorf("%w: %w", ErrNoQEMU, err)
	}
	if m := versionPat.FindSubmatch(versionOutput); m != nil {
		h.Version = string(m[1])
	}
	machines, err := exec.CommandContext(ctx, h.Binary, "-machine", "help").Output()
	if err != nil {
		return Host{}, fmt.Errorf("%w: %w", ErrNoQEMU, err)
	}
	m := q35Alias.FindSubmatch(machines)
	if m == nil {
		return Host{}, fmt.Errorf("%w: no versioned q35 machine type", ErrNoQEMU)
	}
	h.Machine = string(m[1])
	for _, f := range firmwares {
		if exists(f.Code) && exists(f.Vars) {
			h.Firmware = &f
			break
		}
	}
	h.TSCKHz = tscKHz()
	h.KVMGroups = kvmGroups()
	h.KVM = runsGuest(ctx, h.Binary, "kvm", syscall.Credential{Uid: uint32(c.UID), Gid: uint32(c.GID), Groups: toUint32s(h.KVMGroups)})
	h.MicroVM = h.KVM && bytes.Contains(machines, []byte("\nmicrovm "))
	if !h.KVM {
		h.KVMGroups = nil
	}
	return h, nil
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// kvmGroups returns the group of /dev/kvm unless the device is world-accessible.
func kvmGroups() []int {
	info, err := os.Stat("/dev/kvm")
	if err != nil || info.Mode().Perm()&0o006 == 0o006 {
		return nil
	}
	if s, ok := info.Sys().(*syscall.Stat_t); ok && s.Gid != 0 {
		return []int{int(s.Gid)}
	}
	return nil
}

func toUint32s(groups []int) []uint32 {
	var u []uint32
	for _, g := range groups {
		u = append(u, uint32(g))
	}
	return u
}

func tscKHz() int {
	info, err := os.ReadFile("/proc/cpuinfo")
	if err != nil {
		return 0
	}
	for line := range strings.Lines(string(info)) {
		if name, value, _ := strings.Cut(line, ":"); strings.TrimSpace(name) == "cpu MHz" {
			if mhz, err := strconv.ParseFloat(strings.TrimSpace(value), 64); err == nil {
				return int(mhz * 1000)
			}
		}
	}
	return 0
}

//go:embed kvm/probe.bin
var probe []byte

const (
	probeTimeout = 20 * time.Second
	// The probe writes 0x31 to isa-debug-exit, so QEMU exits with 2*0x31+1.
	probeExit = 99
)

// runsGuest reports whether the probe guest runs to completion. Opening /dev/kvm is not enough: on
// some hosts a VM can be created but its vCPU makes no progress.
func runsGuest(ctx context.Context, binary, accelerator string, cred syscall.Credential) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	// The memfd and Pdeathsig ensure that nothing leaks if this process dies.
	fd, err := unix.MemfdCreate("firmware", unix.MFD_CLOEXEC)
	if err != nil {
		return false
	}
	firmware := os.NewFile(uintptr(fd), "firmware")
	defer firmware.Close()
	image := make([]byte, 64<<10)
	copy(image[len(image)-len(probe):], probe)
	if _, err := firmware.Write(image); err != nil {
		return false
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	cmd := exec.CommandContext(ctx, binary, "-machine", "q35", "-accel", accelerator, "-m", "16", "-nodefaults", "-no-user-config",
		"-display", "none", "-bios", "/proc/self/fd/3", "-device", "isa-debug-exit,iobase=0xf4,iosize=4")
	cmd.Dir, cmd.ExtraFiles = "/", []*os.File{firmware}
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &cred, Pdeathsig: syscall.SIGKILL}
	var exit *exec.ExitError
	return errors.As(cmd.Run(), &exit) && exit.ExitCode() == probeExit
}
