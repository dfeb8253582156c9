package daemon

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"time"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/supervisor"
	"freehold.dev/freehold/internal/metal/network/linux"
	"freehold.dev/freehold/internal/metal/vm"
)

// checkStatus is the outcome of one check.
type checkStatus string

const (
	statusOK   checkStatus = "ok"
	statusWarn checkStatus = "warn" // VMs can run, with a fallback
	statusFail checkStatus = "fail" // VMs cannot run
)

type checkResult struct {
	name   string
	status checkStatus
	detail string
}

// Check tests the host's prerequisites and writes one line for each to out. It returns an error if
// the host cannot run VMs.
func Check(ctx context.Context, cfg Config, out io.Writer) (err error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for _, f := range runChecks(ctx, cfg) {
		if _, err := fmt.Fprintf(out, "%-5s %-16s %s\n", f.status, f.name, f.detail); err != nil {
			return fmt.Errorf("print check result: %w", err)
		}
		if f.status == statusFail {
			err = errors.New("this host cannot run VMs: fix the failed checks")
		}
	}
	return err
}

func runChecks(ctx context.Context, cfg Config) (all []checkResult) {
	if err := requireRoot(); err != nil {
		return []checkResult{{"root", statusFail, err.Error()}}
	}
	all = append(all, checkQEMU(ctx, cfg)...)
	all = append(all, checkTool("qemu-img", "install qemu-utils"))
	all = append(all, checkCgroups(), checkSupervisor())
	for _, f := range linux.Check(ctx, cfg.NamePrefix, cfg.Uplink) {
		all = append(all, checkResult{f.Name, checkStatus(f.Verdict), f.Detail})
	}
	all = append(all, checkCapacity(ctx, cfg)...)
	all = append(all, checkBaseDir(cfg))
	return append(all, checkCredentials(cfg))
}

func checkQEMU(ctx context.Context, cfg Config) []checkResult {
	machine, err := qemu.Detect(ctx, cfg.detectConfig())
	if err != nil {
		return []checkResult{{"QEMU", statusFail, err.Error()}}
	}
	all := []checkResult{{"QEMU", statusOK, fmt.Sprintf("%s, machine type %s", machine.Version, machine.Machine)}}
	switch {
	case machine.Accelerator == vm.KVM:
		all = append(all, checkResult{"KVM", statusOK, "available"})
	case cfg.AllowEmulation:
		all = append(all, checkResult{"KVM", statusWarn, "unavailable: VMs will be emulated, which is much slower"})
	default:
		all = append(all, checkResult{"KVM", statusFail, "unavailable: enable virtualization and load the kvm module, or set --allow-emulation"})
	}
	if machine.Accelerator == vm.KVM || cfg.AllowEmulation {
		result := checkResult{"CPU model", statusOK, machine.CPU.Name}
		if err := machine.Check(); err != nil {
			result.status = statusFail
			result.detail = fmt.Sprintf("%v: choose another --cpu-model", err)
		}
		all = append(all, result)
	}
	if uefi := machine.InstalledUEFI(); uefi != nil {
		return append(all, checkResult{"UEFI", statusOK, uefi.Code})
	}
	return append(all, checkResult{"UEFI", statusWarn, "firmware not found (Debian package ovmf): VMs that need UEFI cannot start"})
}

func checkTool(name, advice string) checkResult {
	path, err := exec.LookPath(name)
	if err != nil {
		return checkResult{name, statusFail, advice}
	}
	return checkResult{name, statusOK, path}
}

func checkCgroups() checkResult {
	const name = "cgroups"
	if supervisor.HasSystemd() {
		return checkResult{name, statusOK, "managed by systemd"}
	}
	root, err := qemu.OpenCgroups("freehold-check")
	if err != nil {
		return checkResult{name, statusWarn, fmt.Sprintf("CPU and memory limits will not be enforced: %v", err)}
	}
	if err := root.Close(); err != nil {
		return checkResult{name, statusWarn, err.Error()}
	}
	return checkResult{name, statusOK, "version " + root.Version()}
}

func checkSupervisor() checkResult {
	if supervisor.HasSystemd() {
		return checkResult{"VM processes", statusOK, "transient systemd units"}
	}
	return checkResult{"VM processes", statusOK, "detached processes (systemd is not running)"}
}

func checkCapacity(ctx context.Context, cfg Config) []checkResult {
	total, err := cfg.meter().Total(ctx)
	if err != nil {
		return []checkResult{{"capacity", statusFail, err.Error()}}
	}
	rate := func(mib int64) checkStatus {
		if mib <= 0 {
			return statusFail
		}
		return statusOK
	}
	return []checkResult{
		{"memory", rate(total.MemoryMiB), fmt.Sprintf("%d MiB for VMs (%d MiB reserved for the host)", total.MemoryMiB, cfg.MemoryReserveMiB)},
		{"disk", rate(total.StorageMiB),
			fmt.Sprintf("%d MiB for VMs and images in %s (%d MiB reserved for the host)", total.StorageMiB, cfg.BaseDir, cfg.StorageReserveMiB)},
		{"CPUs", statusOK, fmt.Sprintf("%d", total.CPUMillicores/1000)},
	}
}

func checkBaseDir(cfg Config) checkResult {
	const name = "base directory"
	if err := baseDirFormat.Check(cfg.BaseDir); err != nil {
		return checkResult{name, statusFail, err.Error()}
	}
	return checkResult{name, statusOK, cfg.BaseDir}
}

func checkCredentials(cfg Config) checkResult {
	const name = "credentials"
	if _, err := cfg.applyMembership(); err != nil {
		return checkResult{name, statusFail, err.Error()}
	}
	if !cfg.hasTLSSettings() {
		return checkResult{name, statusWarn, "not checked: the host has not joined a server, and --tls-cert, --tls-key and --tls-ca are not set"}
	}
	if _, err := cfg.credentials(); err != nil {
		return checkResult{name, statusFail, err.Error()}
	}
	pair, err := tls.LoadX509KeyPair(cfg.TLSCert, cfg.TLSKey)
	if err != nil {
		return checkResult{name, statusFail, err.Error()}
	}
	c := pair.Leaf
	until := c.NotAfter.UTC().Format(time.DateOnly)
	if time.Now().After(c.NotAfter) {
		return checkResult{name, statusFail, fmt.Sprintf("certificate for %s expired on %s: renew it", c.Subject.CommonName, until)}
	}
	return checkResult{name, statusOK, fmt.Sprintf("%s, valid until %s", c.Subject.CommonName, until)}
}
