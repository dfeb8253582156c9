// Package qemu implements [vm.Hypervisor] with QEMU processes that outlive the daemon.
//
// Each process holds a file lock for its lifetime (see package launcher). All runtime state is
// recovered from that lock, the process's command line and QMP.
package qemu

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v7"
	"github.com/moby/locker"

	"freehold.dev/freehold/internal/kernel/cgroup"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/supervisor"
	"freehold.dev/freehold/internal/metal/vm"
)

// ErrLaunch means that QEMU failed to start or exited immediately. If there was any output, it is
// wrapped in a [*vm.RejectedError] whose message is that output.
var ErrLaunch = errors.New("failed to start the virtual machine process")

// Supervisor starts processes that outlive the daemon. The process exists when Start returns.
type Supervisor interface {
	Start(ctx context.Context, s supervisor.Service) (pid int, err error)
	// LimitMemory replaces the memory limit of a process that Start has returned.
	LimitMemory(ctx context.Context, pid int, bytes int64) error
}

// Config configures a Hypervisor.
type Config struct {
	// BaseDir is the absolute path of the directory that contains vms/<id> and run/<slot>.
	BaseDir string
	// NamePrefix optionally distinguishes the systemd units of several daemons on one host.
	NamePrefix string
	// UIDBase is the GID of all VMs. A VM's UID is UIDBase plus its slot.
	UIDBase int
	// Host is the result of Detect. See [Hypervisor.CurrentHost] for later changes.
	Host Host
	// LaunchCommand is the argv prefix that runs launcher.Main.
	LaunchCommand []string
	Supervisor    Supervisor
	// Cgroups enforces CPU and memory limits. If nil, that is left to the Supervisor.
	Cgroups *cgroup.Root
	Logger  *slog.Logger

	// CommandTimeout bounds a QMP command or the wait for a claim (default 10s). LaunchTimeout bounds
	// a launch, including the QMP handshake (default 1m).
	CommandTimeout, LaunchTimeout time.Duration
}

// Hypervisor runs VMs. It is safe for concurrent use.
type Hypervisor struct {
	Config
	changed func(id string)

	ctx  context.Context
	stop context.CancelFunc
	wg   sync.WaitGroup

	mu sync.Mutex
	// machines holds the tracked processes by VM ID.
	machines map[string]*machine

	// vmLocks serialize changes to each VM's files.
	vmLocks locker.Locker

	// refreshing serializes updates of host.
	refreshing sync.Mutex
	host       atomic.Pointer[Host]
	// suspectKVM is set by a failed launch, so that the next one probes KVM again.
	suspectKVM atomic.Bool
}

// New returns a Hypervisor. VMs that are already running are adopted on first use.
func New(c Config) (*Hypervisor, error) {
	c.CommandTimeout = cmp.Or(c.CommandTimeout, 10*time.Second)
	c.LaunchTimeout = cmp.Or(c.LaunchTimeout, time.Minute)
	if c.UIDBase <= 0 {
		return nil, errors.New("the UID base must be greater than 0 so that VMs do not run as root")
	}
	if !filepath.IsAbs(c.BaseDir) {
		return nil, errors.New("the base directory must be an absolute path")
	}
	for _, name := range []string{"vms", "run"} {
		if err := os.MkdirAll(filepath.Join(c.BaseDir, name), 0o711); err != nil {
			return nil, fmt.Errorf("create %s directory: %w", name, err)
		}
	}
	ctx, stop := context.WithCancel(context.Background())
	h := &Hypervisor{
		Config: c, ctx: ctx, stop: stop, changed: func(string) {},
		machines: map[string]*machine{},
	}
	h.host.Store(&c.Host)
	return h, nil
}

// OnChange sets the callback for VM state changes. The callback must not block.
func (h *Hypervisor) OnChange(f func(id string)) { h.changed = f }

// Close stops tracking all VMs and leaves them running.
func (h *Hypervisor) Close() {
	h.stop()
	h.wg.Wait()
}

func (h *Hypervisor) vmDir(id string) string { return filepath.Join(h.BaseDir, "vms", id) }

func (h *Hypervisor) socketDir(slot int) string {
	return filepath.Join(h.BaseDir, "run", strconv.Itoa(slot))
}

// lockVM serializes Launch, Kill and Remove for one VM. It returns the unlock function.
func (h *Hypervisor) lockVM(id string) func() {
	h.vmLocks.Lock(id)
	return func() { _ = h.vmLocks.Unlock(id) }
}

// Instances returns the IDs of the VMs that have a process.
func (h *Hypervisor) Instances(ctx context.Context) ([]string, error) {
	entries, err := os.ReadDir(filepath.Join(h.BaseDir, "vms"))
	if err != nil {
		return nil, fmt.Errorf("list VM directories: %w", err)
	}
	var ids []string
	for _, e := range entries {
		holder, err := launcher.FindHolder(ctx, h.vmDir(e.Name()))
		if err != nil {
			return nil, fmt.Errorf("inspect VM %s: %w", e.Name(), err)
		}
		if holder != nil {
			ids = append(ids, e.Name())
		}
	}
	return ids, nil
}

// machine returns the VM's process, or nil if it has none.
func (h *Hypervisor) machine(ctx context.Context, id string) (*machine, error) {
	holder, err := launcher.FindHolder(ctx, h.vmDir(id))
	if err != nil || holder == nil {
		return nil, err
	}
	h.mu.Lock()
	m := h.machines[id]
	h.mu.Unlock()
	if m != nil && m.process.pid == holder.PID && m.process.start == holder.Start {
		return m, nil
	}
	p, err := openProcess(holder.PID, holder.Start)
	if errors.Is(err, errExited) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return h.track(id, holder.Slot, p)
}

// track monitors p until it exits or the Hypervisor is closed. It takes ownership of p.
func (h *Hypervisor) track(id string, slot int, p *process) (*machine, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if m := h.machines[id]; m != nil && m.process.pid == p.pid && m.process.start == p.start {
		p.release()
		return m, nil
	}
	if err := h.ctx.Err(); err != nil {
		p.release()
		return nil, err
	}
	m := newMachine(h.vmDir(id), filepath.Join(h.socketDir(slot), monitorSocket), p, h.CommandTimeout, func() { h.changed(id) })
	m.slot = slot
	h.machines[id] = m
	h.wg.Go(p.watch)
	h.wg.Go(func() {
		m.serve(h.ctx)
		p.release()
		h.mu.Lock()
		if h.machines[id] == m {
			delete(h.machines, id)
		}
		h.mu.Unlock()
		if h.ctx.Err() == nil && m.everConnected() {
			h.changed(id)
		}
	})
	return m, nil
}

// Probe returns the VM's current state. A VM that has failed unrecoverably is killed and reported
// as absent.
func (h *Hypervisor) Probe(ctx context.Context, id string) (vm.Instance, error) {
	absent := vm.Instance{State: vm.Absent}
	m, err := h.machine(ctx, id)
	if err != nil || m == nil {
		absent.StoppedByHost = launcher.StoppedByHost(h.vmDir(id))
		return absent, err
	}
	if err := truncateLog(filepath.Join(h.vmDir(id), logName)); err != nil {
		return absent, fmt.Errorf("truncate QEMU's log: %w", err)
	}
	i, err := m.probe(ctx)
	if errors.Is(err, errExited) {
		absent.StoppedByHost = launcher.StoppedByHost(h.vmDir(id))
		return absent, nil
	}
	if errors.Is(err, errGuestFailed) {
		h.Logger.Error("guest failed unrecoverably; killing QEMU", slog.String("vm", id))
		return absent, h.Kill(ctx, id)
	}
	return i, err
}

// PowerButton asks the guest to shut down.
func (h *Hypervisor) PowerButton(ctx context.Context, id string) error {
	return h.execute(ctx, id, "system_powerdown")
}

// Pause stops the vCPUs.
func (h *Hypervisor) Pause(ctx context.Context, id string) error { return h.execute(ctx, id, "stop") }

// Resume restarts the vCPUs and retries writes that failed for lack of disk space.
func (h *Hypervisor) Resume(ctx context.Context, id string) error {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return err
	}
	// The guest may have been on another host. Announce first, because nothing repeats this call once it runs.
	if err := m.announce(ctx); err != nil {
		return err
	}
	return m.execute(ctx, "cont", nil, nil)
}

func (h *Hypervisor) execute(ctx context.Context, id, command string) error {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return err
	}
	return m.execute(ctx, command, nil, nil)
}

// GrowDisk grows the disk of a running VM to the given size. It never shrinks it.
func (h *Hypervisor) GrowDisk(ctx context.Context, id string, bytes int64) error {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return err
	}
	return m.growDisk(ctx, bytes)
}

func (h *Hypervisor) runningMachine(ctx context.Context, id string) (*machine, error) {
	m, err := h.machine(ctx, id)
	if err == nil && m == nil {
		err = fmt.Errorf("%w: virtual machine is not running", vm.ErrConflict)
	}
	return m, err
}

// Kill kills the VM's process, waits for it to exit and revokes any pending launch.
func (h *Hypervisor) Kill(ctx context.Context, id string) error {
	defer h.lockVM(id)()
	for {
		m, err := h.machine(ctx, id)
		if err != nil {
			return err
		}
		if m != nil {
			if err := m.process.kill(ctx); err != nil {
				return err
			}
		}
		if err := revokeLaunch(h.vmDir(id)); !errors.Is(err, launcher.ErrHeld) {
			return err
		}
		// A launcher has just taken the lock, or the kernel has not released it yet.
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(pollInterval):
		}
	}
}

// revokeLaunch cancels any pending launch in dir. It returns launcher.ErrHeld if there is a process.
func revokeLaunch(dir string) error { return cancelLaunch(dir, (*launcher.Claim).Revoke) }

// cancelLaunch is like revokeLaunch, and calls cancel to remove the plan.
func cancelLaunch(dir string, cancel func(*launcher.Claim) error) error {
	claim, err := launcher.OpenClaim(dir)
	if errors.Is(err, os.ErrNotExist) || errors.Is(err, launcher.ErrRevoked) {
		return nil
	}
	if err != nil {
		return err
	}
	return errors.Join(cancel(claim), claim.Release())
}

// Remove deletes the VM's runtime files and cgroup. It returns vm.ErrConflict if the VM is running.
func (h *Hypervisor) Remove(ctx context.Context, id string) error {
	defer h.lockVM(id)()
	return h.retryClaim(ctx, func() error { return h.remove(ctx, id) })
}

func (h *Hypervisor) remove(ctx context.Context, id string) (err error) {
	claim, err := launcher.OpenClaim(h.vmDir(id))
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, claim.Release()) }()
	if err := claim.Revoke(); err != nil {
		return err
	}
	if slot := claim.Holder.Slot; slot > 0 {
		if err := os.RemoveAll(h.socketDir(slot)); err != nil {
			return fmt.Errorf("remove socket directory: %w", err)
		}
		if err := h.removeCgroup(ctx, slot); err != nil {
			return fmt.Errorf("clean up slot %d: %w", slot, err)
		}
	}
	for _, name := range []string{varsName, logName} {
		if err := os.Remove(filepath.Join(h.vmDir(id), name)); err != nil && !errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("clean up runtime files: %w", err)
		}
	}
	// Remove the lock file last: a retry needs the slot that it records.
	return claim.RemoveLock()
}

// retryClaim retries f for up to CommandTimeout while it returns launcher.ErrClaimed, because a
// revoked launcher holds the claim until it exits. It returns vm.ErrConflict if the VM is running or
// stays claimed.
func (h *Hypervisor) retryClaim(ctx context.Context, f func() error) error {
	_, err := backoff.Retry(ctx, func() (struct{}, error) {
		err := f()
		if !errors.Is(err, launcher.ErrClaimed) {
			err = backoff.Permanent(err)
		}
		return struct{}{}, err
	}, backoff.WithBackOff(backoff.NewConstantBackOff(pollInterval)), backoff.WithMaxElapsedTime(h.CommandTimeout))
	err = backoff.LastError(err)
	if errors.Is(err, launcher.ErrHeld) {
		return fmt.Errorf("%w: virtual machine is running or being launched", vm.ErrConflict)
	}
	return err
}

// removeCgroup retries because a cgroup stays busy briefly after its last process exits.
func (h *Hypervisor) removeCgroup(ctx context.Context, slot int) error {
	if h.Cgroups == nil {
		return nil
	}
	_, err := backoff.Retry(ctx, func() (struct{}, error) {
		return struct{}{}, h.Cgroups.Group(strconv.Itoa(slot)).Remove()
	}, backoff.WithBackOff(backoff.NewConstantBackOff(pollInterval)), backoff.WithMaxElapsedTime(h.CommandTimeout))
	return backoff.LastError(err)
}

// File names in the VM directory.
const (
	varsName   = vm.FirmwareVarsFile
	logName    = "qemu.log"
	serialName = "serial.log"
)

// Launch starts the VM. It returns vm.ErrUnsupportedHardware if the host cannot provide m.Hardware,
// vm.ErrConflict if the VM is already running and ErrLaunch if QEMU fails to start.
func (h *Hypervisor) Launch(caller context.Context, m vm.Machine) error {
	defer h.lockVM(m.ID)()
	ctx, cancel := context.WithTimeout(caller, h.LaunchTimeout)
	defer cancel()
	if err := h.retryClaim(ctx, func() error { return h.prepare(m) }); err != nil {
		return err
	}
	pid, err := h.Supervisor.Start(ctx, supervisor.Service{
		Name:        h.serviceName(m.Slot),
		Description: "Freehold virtual machine " + m.ID,
		Command:     append(append([]string{}, h.LaunchCommand...), h.vmDir(m.ID)),
		Stop:        append(append([]string{}, h.LaunchCommand...), launcher.StopFlag, h.vmDir(m.ID), filepath.Join(h.socketDir(m.Slot), monitorSocket)),
		StopTimeout: launcher.StopGrace + h.CommandTimeout,
		Log:         filepath.Join(h.vmDir(m.ID), logName),
		Limits:      limits(m),
	})
	if err != nil {
		return h.launchFailed(m.ID, err)
	}
	start, err := launcher.StartTime(pid)
	if err != nil {
		return h.launchFailed(m.ID, err)
	}
	p, err := openProcess(pid, start)
	if err != nil {
		return h.launchFailed(m.ID, err)
	}
	started, err := h.track(m.ID, m.Slot, p)
	if err != nil {
		return err
	}
	started.cachesMiB.Store(layerCachesMiB(m))
	select {
	case <-started.ready:
		return h.startGuest(ctx, m, started)
	case <-p.exited:
		if other, err := launcher.FindHolder(ctx, h.vmDir(m.ID)); err != nil || other != nil {
			return errors.Join(vm.ErrConflict, err)
		}
		return h.launchFailed(m.ID, errExited)
	case <-ctx.Done():
	}
	if err := caller.Err(); err != nil {
		return err // if the process still starts, Probe adopts it
	}
	killCtx, cancel := context.WithTimeout(caller, h.CommandTimeout)
	defer cancel()
	return h.launchFailed(m.ID, errors.Join(fmt.Errorf("connect to QMP: %w", started.connectError()), p.kill(killCtx)))
}

// serviceName returns a new name for a process that belongs to a slot.
func (h *Hypervisor) serviceName(slot int) string {
	suffix := make([]byte, 4) // random, because a service name must never be reused
	_, _ = rand.Read(suffix)
	return fmt.Sprintf("freehold-%s%d-%s", h.NamePrefix, slot, hex.EncodeToString(suffix))
}

// startGuest sets the disk limits of a new VM and unpauses it. If the daemon dies first, the VM is
// later reported as paused.
func (h *Hypervisor) startGuest(ctx context.Context, m vm.Machine, started *machine) error {
	err := started.limitDisk(ctx, m.DiskLimits)
	for _, v := range m.Volumes {
		if err == nil {
			err = started.plugVolume(ctx, v) // the guest must boot with the volume's new size
		}
	}
	if err == nil {
		_, err = started.probe(ctx) // query the disk before the guest competes for CPU
	}
	if err == nil && !m.Paused {
		err = started.execute(ctx, "cont", nil, nil)
	}
	if err != nil {
		return h.launchFailed(m.ID, err)
	}
	return nil
}

// launchFailed logs err, marks KVM to be probed again and returns ErrLaunch with QEMU's output.
func (h *Hypervisor) launchFailed(id string, err error) error {
	h.suspectKVM.Store(true)
	failure := h.withOutput(id, 0, ErrLaunch)
	h.Logger.Error("failed to start QEMU", slog.String("vm", id), slog.Any("error", err), slog.String("cause", failure.Error()))
	return failure
}

// prepare writes everything that the launcher needs.
func (h *Hypervisor) prepare(m vm.Machine) (err error) {
	host := h.CurrentHost()
	if err := host.check(m.Hardware); err != nil {
		return err
	}
	dir := h.vmDir(m.ID)
	if err := ensureDir(dir, 0o710, h.UIDBase); err != nil {
		return fmt.Errorf("create VM directory: %w", err)
	}
	claim, err := launcher.NewClaim(dir, m.Slot)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, claim.Release()) }()
	if err := ensureDir(h.socketDir(m.Slot), 0o700, 0); err != nil {
		return fmt.Errorf("create socket directory: %w", err)
	}
	uid := h.UIDBase + m.Slot
	f := vmFiles{serialLog: filepath.Join(dir, serialName)}
	if err := ensureFile(f.serialLog, os.O_APPEND, uid, h.UIDBase); err != nil {
		return fmt.Errorf("create serial log: %w", err)
	}
	if err := ensureFile(filepath.Join(dir, logName), os.O_TRUNC, 0, 0); err != nil {
		return fmt.Errorf("create QEMU's log: %w", err)
	}
	if uefi := host.uefiFiles(m.Hardware.Firmware); uefi != nil {
		f.code = uefi.Code
		f.vars = filepath.Join(dir, varsName)
		if err := ensureCopy(f.vars, uefi.Vars, uid, h.UIDBase); err != nil {
			return fmt.Errorf("create UEFI variable store: %w", err)
		}
		if err := h.ensureSecureBoot(m, f.vars, uefi.Vars); err != nil {
			return err
		}
	}
	f.vhost = host.CheckVhost() == nil
	p := launcher.Plan{
		Argv: arguments(host.Binary, m, f), UID: uid, GID: h.UIDBase, Groups: host.KVMGroups,
		Namespace: m.Link.Namespace, Taps: tapsOf(m, f.vhost),
	}
	for _, name := range sockets {
		p.Sockets = append(p.Sockets, filepath.Join(h.socketDir(m.Slot), name))
	}
	if m.Hardware.Devices.TPM {
		h.reserveLog(m.ID)
		p.TPM = new(h.tpmOf(host, m.ID))
		if m.Disk.Shared { // failover can be turned on while the guest runs
			p.TPM.SaveSocket = filepath.Join(dir, vm.TPMSocket)
		}
		if err := h.ensureTPMDir(p.TPM.Dir, uid); err != nil {
			return fmt.Errorf("create the TPM's directory: %w", err)
		}
	}
	if h.Cgroups != nil {
		group := h.Cgroups.Group(strconv.Itoa(m.Slot))
		if err := group.Create(limits(m)); err != nil {
			return fmt.Errorf("set CPU and memory limits: %w", err)
		}
		p.CgroupFiles = group.ExecFiles()
	}
	return claim.SetPlan(p)
}

func limits(m vm.Machine) cgroup.Limits {
	c := m.Compute
	return cgroup.Limits{
		CPUMillicores: c.CPUMillicores,
		CPUWeight:     min(max(c.CPUMillicores/10, 1), 10_000), // 100 per CPU
		MemoryBytes:   memoryBytes(m),
	}
}

// OpenCgroups creates the parent cgroup of all VMs below the caller's own. It returns
// cgroup.ErrUnavailable if limits cannot be enforced.
func OpenCgroups(name string) (*cgroup.Root, error) {
	// Under contention, favor VMs over host processes, which have a weight of 100.
	return cgroup.Open(name+"-daemon").Subtree(name, cgroup.Limits{CPUWeight: 2000})
}
