package qemu

import (
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"
	"uuid"

	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/vm"
)

// Host describes the capabilities of the installed QEMU.
type Host struct {
	// Config is the configuration that the host was detected with.
	Config DetectConfig
	// Binary is the path of QEMU, and Version its version, such as "7.2.22".
	Binary  string
	Version string
	// Installed is the modification time of Binary.
	Installed time.Time
	// Machines are the versioned q35 machine types, of which Machine is the newest.
	Machine  string
	Machines []string
	// Accelerator is KVM if a test guest ran under KVM as the VM user. KVMGroups are the
	// supplementary groups needed to open /dev/kvm.
	Accelerator vm.Accelerator
	KVMGroups   []int
	// KVMHungAt is when the test guest timed out, or zero if it did not.
	KVMHungAt time.Time
	// CPU is the CPU of new VMs. MaxCPU has every feature that the accelerator supports.
	CPU, MaxCPU vm.CPU
	// UEFI lists the possible locations of UEFI firmware, in order of preference.
	UEFI []UEFIFiles
	// TPM is the name or path of swtpm, which need not be installed.
	TPM string
}

// UEFIFiles holds the paths of the shared UEFI code and of the variable store template.
type UEFIFiles struct {
	Code, Vars string
	// SecureBoot is set if the code enforces Secure Boot and the template has Microsoft's keys.
	SecureBoot bool
}

// DetectConfig configures Detect.
type DetectConfig struct {
	// Binary is the name or path of QEMU. If empty, the usual locations are searched.
	Binary string
	// UID and GID are the credentials of the KVM probe.
	UID, GID int
	// KVMDevice is the path at which QEMU opens KVM. It defaults to /dev/kvm.
	KVMDevice string
	// AllowEmulation lets VMs start while KVM is unavailable.
	AllowEmulation bool
	// UnsafeTPMStorage withholds TPMs, because a power loss could undo their writes.
	UnsafeTPMStorage bool
	// CPUModel is the QEMU CPU model of new VMs. If empty, they get all of the host's features.
	CPUModel string
}

// ErrNoQEMU means that QEMU is missing or unusable.
var ErrNoQEMU = errors.New("no usable QEMU for x86-64: install qemu-system-x86 or your distribution's equivalent")

var (
	binaries  = []string{"qemu-system-x86_64", "/usr/libexec/qemu-kvm"}
	firmwares = []UEFIFiles{
		{Code: "/usr/share/OVMF/OVMF_CODE_4M.fd", Vars: "/usr/share/OVMF/OVMF_VARS_4M.fd"},
		{Code: "/usr/share/edk2/ovmf/OVMF_CODE.fd", Vars: "/usr/share/edk2/ovmf/OVMF_VARS.fd"},
		{Code: "/usr/share/edk2/x64/OVMF_CODE.4m.fd", Vars: "/usr/share/edk2/x64/OVMF_VARS.4m.fd"},
		{Code: "/usr/share/OVMF/OVMF_CODE.fd", Vars: "/usr/share/OVMF/OVMF_VARS.fd"},
		{Code: "/usr/share/qemu/ovmf-x86_64-code.bin", Vars: "/usr/share/qemu/ovmf-x86_64-vars.bin"},

		{Code: "/usr/share/OVMF/OVMF_CODE_4M.ms.fd", Vars: "/usr/share/OVMF/OVMF_VARS_4M.ms.fd", SecureBoot: true},
		{Code: "/usr/share/edk2/ovmf/OVMF_CODE.secboot.fd", Vars: "/usr/share/edk2/ovmf/OVMF_VARS.secboot.fd", SecureBoot: true},
		{Code: "/usr/share/OVMF/OVMF_CODE.ms.fd", Vars: "/usr/share/OVMF/OVMF_VARS.ms.fd", SecureBoot: true},
		{Code: "/usr/share/qemu/ovmf-x86_64-smm-ms-code.bin", Vars: "/usr/share/qemu/ovmf-x86_64-smm-ms-vars.bin", SecureBoot: true},
	}
	q35Alias   = regexp.MustCompile(`(?m)^q35\s.*\(alias of (pc-q35-[0-9a-z.-]+)\)`)
	q35Type    = regexp.MustCompile(`(?m)^pc-q35-[0-9a-z.-]+`)
	versionPat = regexp.MustCompile(`version (\S+)`)
)

// Detect probes the installed QEMU. It runs a test guest, which can take several seconds. It
// returns ErrNoQEMU if QEMU is missing or unusable.
func Detect(ctx context.Context, c DetectConfig) (Host, error) {
	names := binaries
	if c.Binary != "" {
		names = []string{c.Binary}
	}
	h := Host{Config: c, UEFI: firmwares, TPM: "swtpm"}
	for _, name := range names {
		if path, err := exec.LookPath(name); err == nil {
			if h.Binary, err = fspath.Abs(path); err != nil {
				return Host{}, fmt.Errorf("resolve the path of QEMU: %w", err)
			}
			break
		}
	}
	if h.Binary == "" {
		return Host{}, ErrNoQEMU
	}
	h.Installed = modTime(h.Binary)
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
	h.Machines = q35Type.FindAllString(string(machines), -1)
	h.probeKVM(ctx)
	if err := h.detectCPU(ctx); err != nil {
		return Host{}, err
	}
	return h, nil
}

// probeKVM runs the test guest under KVM and sets Accelerator, KVMGroups and KVMHungAt from the result.
func (h *Host) probeKVM(ctx context.Context) {
	h.Accelerator = vm.TCG
	h.KVMGroups = nil
	h.KVMHungAt = time.Time{}
	groups, mayOpen := kvmAccess(cmp.Or(h.Config.KVMDevice, "/dev/kvm"), h.Config.UID)
	if !mayOpen {
		return // a host that emulates gets here before each launch, and QEMU takes a while to fail
	}
	cred := syscall.Credential{Uid: uint32(h.Config.UID), Gid: uint32(h.Config.GID), Groups: toUint32s(groups)}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if runsGuest(ctx, h.Binary, "kvm", cred) {
		h.Accelerator = vm.KVM
		h.KVMGroups = groups
	} else if ctx.Err() != nil {
		h.KVMHungAt = time.Now()
	}
}

// detectCPU sets CPU and MaxCPU for the current accelerator.
func (h *Host) detectCPU(ctx context.Context) (err error) {
	if h.MaxCPU, err = expandCPU(ctx, h.Binary, h.Accelerator, "max"); err != nil {
		return fmt.Errorf("%w: %w", ErrNoQEMU, err)
	}
	h.CPU = h.MaxCPU
	if model := h.Config.CPUModel; model != "" && model != "host" {
		if h.CPU, err = expandCPU(ctx, h.Binary, h.Accelerator, model); err != nil {
			return fmt.Errorf("--cpu-model: %w", err)
		}
		// The feature "lm" (long mode) indicates 64-bit support.
		if !slices.Contains(strings.Fields(h.CPU.Features), "lm") {
			return fmt.Errorf("--cpu-model: %s is not a 64-bit CPU", model)
		}
	}
	return nil
}

// Check returns an error that names what the host lacks to start a new BIOS VM.
func (h Host) Check() error {
	_, err := h.repin(vm.Hardware{UUID: uuid.Nil().String(), Firmware: vm.Firmware{Type: metalv1.FirmwareBIOS}})
	return err
}

// hungProbeInterval is the minimum delay before KVM is probed again after the test guest hung. A probe
// that hangs occupies a CPU for all of probeTimeout.
const hungProbeInterval = 5 * time.Minute

// CurrentHost returns the host's capabilities as last detected.
func (h *Hypervisor) CurrentHost() Host { return *h.host.Load() }

// refreshHost detects what may have changed since the daemon started: KVM can come and go, and
// QEMU can be upgraded.
func (h *Hypervisor) refreshHost(ctx context.Context) (host Host, err error) {
	h.refreshing.Lock()
	defer h.refreshing.Unlock()
	host = h.CurrentHost()
	before := host.Accelerator
	switch {
	case !modTime(host.Binary).Equal(host.Installed):
		host, err = Detect(ctx, host.Config)
	case (before != vm.KVM || h.suspectKVM.Swap(false)) && time.Since(host.KVMHungAt) >= hungProbeInterval:
		host.probeKVM(ctx)
		if host.Accelerator != before {
			err = host.detectCPU(ctx)
		}
	}
	if err := cmp.Or(ctx.Err(), err); err != nil {
		return Host{}, err
	}
	if host.Accelerator != before {
		h.Logger.InfoContext(ctx, "accelerator changed; running VMs keep theirs until their next start", "accelerator", host.Accelerator)
	}
	h.host.Store(&host)
	return host, nil
}

// modTime returns the zero time if the file is missing.
func modTime(path string) time.Time {
	info, err := os.Stat(path)
	if err != nil {
		return time.Time{}
	}
	return info.ModTime()
}

// kvmAccess reports whether the user with uid may be able to open the device, and returns the group that it needs
// for that. It returns no group if the device is world-accessible or owned by the root group.
func kvmAccess(device string, uid int) (groups []int, mayOpen bool) {
	var stat unix.Stat_t
	if err := unix.Stat(device, &stat); err != nil {
		return nil, false
	}
	// If the device has an ACL, the group's bits are the most that any of its entries grants.
	groupMayOpen := stat.Mode&0o060 == 0o060
	othersMayOpen := stat.Mode&0o006 == 0o006
	if !othersMayOpen && stat.Gid != 0 {
		groups = []int{int(stat.Gid)}
	}
	return groups, groupMayOpen || othersMayOpen || int(stat.Uid) == uid || uid == 0
}

func toUint32s(groups []int) []uint32 {
	var u []uint32
	for _, g := range groups {
		u = append(u, uint32(g))
	}
	return u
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
	// The memfd and Pdeathsig ensure that nothing leaks if this process dies.
	fd, err := unix.MemfdCreate("firmware", unix.MFD_CLOEXEC)
	if err != nil {
		return false
	}
	firmware := os.NewFile(uintptr(fd), "firmware")
	defer firmware.Close()
	// The probe goes at the end of the 64 KiB firmware image, where an x86 CPU starts executing.
	image := make([]byte, 64<<10)
	copy(image[len(image)-len(probe):], probe)
	if _, err := firmware.Write(image); err != nil {
		return false
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	cmd := exec.CommandContext(ctx, binary, "-machine", "q35", "-accel", accelerator, "-m", "16", "-nodefaults", "-no-user-config",
		"-display", "none", "-bios", "/proc/self/fd/3", "-device", "isa-debug-exit,iobase=0xf4,iosize=4")
	cmd.Dir = "/"
	cmd.ExtraFiles = []*os.File{firmware}
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &cred, Pdeathsig: syscall.SIGKILL}
	var exit *exec.ExitError
	return errors.As(cmd.Run(), &exit) && exit.ExitCode() == probeExit
}
