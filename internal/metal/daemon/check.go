package daemon

import (
	"context"
	"crypto/tls"
	"fmt"
	"os/exec"
	"path/filepath"
	"time"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/supervisor"
	"freehold.dev/freehold/internal/metal/membership"
	"freehold.dev/freehold/internal/metal/network/linux"
	"freehold.dev/freehold/internal/metal/preflight"
	"freehold.dev/freehold/internal/metal/storage/shared"
	"freehold.dev/freehold/internal/metal/vm"
)

// Check tests the host's prerequisites.
func Check(ctx context.Context, cfg Config) preflight.Report {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	joined, _ := membership.In(cfg.BaseDir).Load() // checkCredentials reports the error
	return preflight.Report{Results: runChecks(ctx, cfg), Membership: joined}
}

func result(name string, status preflight.Status, detail string) preflight.Result {
	return preflight.Result{Name: name, Status: status, Detail: detail}
}

func runChecks(ctx context.Context, cfg Config) (all []preflight.Result) {
	if err := requireRoot(); err != nil {
		return []preflight.Result{result("root", preflight.Fail, err.Error())}
	}
	all = append(all, checkQEMU(ctx, cfg)...)
	all = append(all, checkTool("qemu-img", "install qemu-utils"), checkTool("qemu-nbd", "install qemu-utils"))
	all = append(all, checkCgroups(), checkSupervisor())
	for _, f := range linux.Check(ctx, cfg.NamePrefix, cfg.Uplink) {
		all = append(all, result(f.Name, preflight.Status(f.Verdict), f.Detail))
	}
	all = append(all, checkCapacity(ctx, cfg)...)
	all = append(all, checkBaseDir(cfg))
	return append(all, checkCredentials(cfg))
}

func checkQEMU(ctx context.Context, cfg Config) []preflight.Result {
	machine, err := qemu.Detect(ctx, cfg.detectConfig())
	if err != nil {
		return []preflight.Result{result("QEMU", preflight.Fail, err.Error())}
	}
	all := []preflight.Result{result("QEMU", preflight.OK, fmt.Sprintf("%s, machine type %s", machine.Version, machine.Machine))}
	switch {
	case machine.Accelerator == vm.KVM:
		all = append(all, result(preflight.KVM, preflight.OK, "available"))
	case cfg.AllowEmulation:
		all = append(all, result(preflight.KVM, preflight.Warn, "unavailable: VMs will be emulated, which is much slower"))
	default:
		all = append(all, result(preflight.KVM, preflight.Fail, "unavailable: enable virtualization and load the kvm module, or set --allow-emulation"))
	}
	if machine.Accelerator == vm.KVM || cfg.AllowEmulation {
		cpu := result("CPU model", preflight.OK, machine.CPU.Name)
		if err := machine.Check(); err != nil {
			cpu.Status = preflight.Fail
			cpu.Detail = fmt.Sprintf("%v: choose another --cpu-model", err)
		}
		all = append(all, cpu)
	}
	all = append(all,
		checkDataPath("disk I/O", "direct, with native AIO", qemu.CheckDirectIO(filepath.Join(cfg.BaseDir, "vms"))),
		checkDataPath("network I/O", "vhost-net", machine.CheckVhost()))
	return append(all,
		checkFirmware("UEFI", machine.InstalledUEFI(false)),
		checkFirmware("Secure Boot", machine.InstalledUEFI(true)),
		checkTPM(machine, cfg.BaseDir),
		checkCeph(ctx, cfg.BaseDir))
}

func checkCeph(ctx context.Context, baseDir string) preflight.Result {
	if err := shared.CheckHost(ctx, baseDir); err != nil {
		return result("Ceph", preflight.Warn, fmt.Sprintf("the host cannot use Ceph pools: %v", err))
	}
	return result("Ceph", preflight.OK, "rbd and QEMU's RBD driver")
}

func checkDataPath(name, fast string, err error) preflight.Result {
	if err != nil {
		return result(name, preflight.Warn, fmt.Sprintf("using a slower fallback: %v", err))
	}
	return result(name, preflight.OK, fast)
}

func checkTool(name, advice string) preflight.Result {
	path, err := exec.LookPath(name)
	if err != nil {
		return result(name, preflight.Fail, advice)
	}
	return result(name, preflight.OK, path)
}

func checkCgroups() preflight.Result {
	const name = "cgroups"
	if supervisor.HasSystemd() {
		return result(name, preflight.OK, "managed by systemd")
	}
	root, err := qemu.OpenCgroups("freehold-check")
	if err != nil {
		return result(name, preflight.Warn, fmt.Sprintf("CPU and memory limits will not be enforced: %v", err))
	}
	if err := root.Close(); err != nil {
		return result(name, preflight.Warn, err.Error())
	}
	return result(name, preflight.OK, "version "+root.Version())
}

func checkSupervisor() preflight.Result {
	if supervisor.HasSystemd() {
		return result("VM processes", preflight.OK, "transient systemd units")
	}
	return result("VM processes", preflight.OK, "detached processes (systemd is not running)")
}

func checkCapacity(ctx context.Context, cfg Config) []preflight.Result {
	total, err := cfg.meter().Total(ctx)
	if err != nil {
		return []preflight.Result{result("capacity", preflight.Fail, err.Error())}
	}
	rate := func(mib int64) preflight.Status {
		if mib <= 0 {
			return preflight.Fail
		}
		return preflight.OK
	}
	return []preflight.Result{
		result("memory", rate(total.MemoryMiB), fmt.Sprintf("%d MiB for VMs (%d MiB reserved for the host)", total.MemoryMiB, cfg.MemoryReserveMiB)),
		result("disk", rate(total.StorageMiB),
			fmt.Sprintf("%d MiB for VMs and images in %s (%d MiB reserved for the host)", total.StorageMiB, cfg.BaseDir, cfg.StorageReserveMiB)),
		result("CPUs", preflight.OK, fmt.Sprintf("%d", total.CPUMillicores/1000)),
	}
}

func checkBaseDir(cfg Config) preflight.Result {
	const name = "base directory"
	if err := baseDirFormat.Check(cfg.BaseDir); err != nil {
		return result(name, preflight.Fail, err.Error())
	}
	return result(name, preflight.OK, cfg.BaseDir)
}

func checkCredentials(cfg Config) preflight.Result {
	const name = preflight.Credentials
	if _, err := cfg.applyMembership(); err != nil {
		return result(name, preflight.Fail, err.Error())
	}
	if !cfg.hasTLSSettings() {
		return result(name, preflight.Warn, "not checked: the host has not joined a server, and --tls-cert, --tls-key and --tls-ca are not set")
	}
	if _, err := cfg.credentials(); err != nil {
		return result(name, preflight.Fail, err.Error())
	}
	pair, err := tls.LoadX509KeyPair(cfg.TLSCert, cfg.TLSKey)
	if err != nil {
		return result(name, preflight.Fail, err.Error())
	}
	c := pair.Leaf
	until := c.NotAfter.UTC().Format(time.DateOnly)
	if time.Now().After(c.NotAfter) {
		return result(name, preflight.Fail, fmt.Sprintf("certificate for %s expired on %s: renew it", c.Subject.CommonName, until))
	}
	return result(name, preflight.OK, fmt.Sprintf("%s, valid until %s", c.Subject.CommonName, until))
}
