package qemu

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/cgroup"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/supervisor"
	"freehold.dev/freehold/internal/metal/storage/nbd"
	"freehold.dev/freehold/internal/metal/vm"
)

// QEMU has neither a network nor keys, so it reaches each shared disk through a storage daemon:
//
//	device -> raw node -> NBD connection -> qemu-storage-daemon -> the pool
//
// The connection outlives a restart of the daemon, and repeats the requests that were pending.
const (
	// StorageDaemonBinary is looked up in PATH.
	StorageDaemonBinary = "qemu-storage-daemon"
	sharedBootNode      = "shared"
	// reconnectDelay is how long requests wait for a daemon to return. After that, the guest is paused.
	reconnectDelay = time.Minute
	// terminationGrace is how long a daemon has to close its disk.
	terminationGrace = 3 * time.Second
)

// storageDaemonLimits has room for NBD's 16 requests of 32 MiB.
var storageDaemonLimits = cgroup.Limits{CPUMillicores: 4000, CPUWeight: 100, MemoryBytes: 1 << 30}

type socketAddress struct {
	Type string `json:"type"`
	Path string `json:"path"`
}

func newConnection(node, socket string) blockNode {
	return blockNode{
		Driver: "nbd", Node: node, Discard: "unmap",
		Server: &socketAddress{Type: "unix", Path: socket}, ReconnectDelaySeconds: int(reconnectDelay.Seconds()),
	}
}

func newShared(node, socket string) blockNode {
	return blockNode{Driver: "raw", Node: node, Discard: "unmap", File: new(newConnection("", socket))}
}

// onReadError returns the action of a device. A shared disk can recover from an error, so its guest waits.
func onReadError(shared bool) string {
	if shared {
		return "stop"
	}
	return "report"
}

// socket reports whether d is a shared disk without a view, and returns the path of its socket.
func (d disk) socket() (path string, shared bool) {
	return strings.CutPrefix(d.Path, "nbd+unix://?socket=")
}

// growShared shows the guest a shared disk whose daemon already has the new size. NBD cannot grow, so the disk
// gets a new connection.
func (m *machine) growShared(ctx context.Context, node, socket string, bytes int64) error {
	connection := fmt.Sprintf("%s.%d", node, bytes>>20)
	nodes, err := m.queryNodes(ctx)
	if err != nil {
		return err
	}
	var commands []command
	if !slices.ContainsFunc(nodes, func(n nodeInfo) bool { return n.Name == connection }) {
		commands = append(commands, command{"blockdev-add", newConnection(connection, socket)})
	}
	commands = append(commands,
		reopen(object{"driver": "raw", "node-name": node, "discard": "unmap", "file": connection}),
		command{"block_resize", object{"node-name": node, "size": bytes}})
	if err := m.executeAll(ctx, commands...); err != nil {
		return err
	}
	return m.closeUnusedLayers(ctx)
}

// StorageDaemon describes the process that serves one shared disk to a VM.
type StorageDaemon struct {
	// Dir exists, and holds the daemon's lock and log.
	Dir string
	// Socket is the path to listen on. Only the VM's user can connect to it.
	Socket string
	VM     string
	Slot   int
	// UID must differ from that of the VM, which could otherwise take over the daemon's key and network.
	UID int
	// Node has the options of the disk's block node.
	Node map[string]any
	// VariablesClient, if set, saves the VM's UEFI variables for as long as the daemon runs.
	VariablesClient *ceph.Client
}

// StartStorageDaemon starts a daemon that outlives this process, and returns once it serves its disk. It returns
// [ErrLaunch] if the daemon exits. After any error, call StopStorageDaemon.
func (h *Hypervisor) StartStorageDaemon(ctx context.Context, d StorageDaemon) error {
	if err := h.retryClaim(ctx, func() error { return h.prepareStorageDaemon(d) }); err != nil {
		return err
	}
	log := filepath.Join(d.Dir, logName)
	pid, err := h.Supervisor.Start(ctx, supervisor.Service{
		Name:        h.serviceName(d.Slot),
		Description: "Freehold shared disk of virtual machine " + d.VM,
		Command:     append(slices.Clone(h.LaunchCommand), d.Dir),
		Stop:        append(slices.Clone(h.LaunchCommand), launcher.AwaitFlag, h.vmDir(d.VM)),
		StopTimeout: launcher.StopGrace + 2*h.CommandTimeout,
		Log:         log,
		Limits:      storageDaemonLimits,
	})
	if err != nil {
		return fmt.Errorf("start the storage daemon: %w", err)
	}
	start, err := launcher.StartTime(pid)
	var p *process
	if err == nil {
		p, err = h.watchProcess(pid, start)
	}
	if err == nil {
		err = awaitExport(ctx, p, d.Socket)
	}
	if err == nil || ctx.Err() != nil {
		return err
	}
	output, _ := os.ReadFile(log) // the exit is an error even without it
	return &vm.RejectedError{Err: ErrLaunch, Message: "the storage daemon has exited: " + summarizeOutput(string(output), h.BaseDir)}
}

func (h *Hypervisor) prepareStorageDaemon(d StorageDaemon) (err error) {
	binary, err := exec.LookPath(StorageDaemonBinary)
	if err != nil {
		return fmt.Errorf("locate the storage daemon: %w", err)
	}
	claim, err := launcher.NewClaim(d.Dir, d.Slot)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, claim.Release()) }()
	if err := ensureFile(filepath.Join(d.Dir, logName), os.O_TRUNC, 0, 0); err != nil {
		return fmt.Errorf("create the storage daemon's log: %w", err)
	}
	// Without a cache, a daemon that is killed loses no write that it has acknowledged.
	node := object{"node-name": "disk", "discard": "unmap", "cache": cacheMode{Direct: true}}
	maps.Copy(node, d.Node)
	return claim.SetPlan(launcher.Plan{
		Argv: []string{
			binary, "--blockdev", jsonOption(node),
			"--nbd-server", fmt.Sprintf("addr.type=fd,addr.str=%d", launcher.SocketFD),
			"--export", "type=nbd,id=disk,node-name=disk,name=,writable=on",
		},
		UID: d.UID, GID: h.UIDBase, Namespace: "/proc/self/ns/net",
		Sockets: []string{d.Socket}, SocketOwner: h.UIDBase + d.Slot,
		ManyFiles: true, // it connects to every OSD
		Saver:     h.saverOf(d),
	})
}

func (h *Hypervisor) saverOf(d StorageDaemon) *launcher.VariableSaver {
	if d.VariablesClient == nil {
		return nil
	}
	return &launcher.VariableSaver{
		Path: filepath.Join(h.vmDir(d.VM), varsName), MaxBytes: vm.MaxFirmwareVarsBytes,
		Client: *d.VariablesClient, Namespace: metalv1.VMNamespace(d.VM), Object: metalv1.VariablesObject, SearchPath: os.Getenv("PATH"),
	}
}

// watchProcess opens a process, and reaps it if it exits before the Hypervisor is closed.
func (h *Hypervisor) watchProcess(pid int, start uint64) (*process, error) {
	p, err := openProcess(pid, start)
	if err != nil {
		return nil, err
	}
	stop := context.AfterFunc(h.ctx, p.release)
	h.wg.Go(func() {
		p.watch()
		stop()
		p.release()
	})
	return p, nil
}

// awaitExport returns once the daemon completes an NBD handshake. Connecting QEMU earlier would block its main thread.
func awaitExport(ctx context.Context, p *process, socket string) error {
	for {
		if conn, err := fspath.Dial(ctx, socket); err == nil {
			stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
			_, err := nbd.Connect(conn, "", "")
			stop()
			_ = conn.Close()
			if err == nil {
				return nil
			}
		}
		select {
		case <-p.exited:
			return errExited
		case <-ctx.Done():
			return fmt.Errorf("wait for the storage daemon: %w", ctx.Err())
		case <-time.After(5 * pollInterval):
		}
	}
}

// HasStorageDaemon reports whether a daemon runs in dir. It also keeps the daemon's log from filling the disk.
func (h *Hypervisor) HasStorageDaemon(ctx context.Context, dir string) (bool, error) {
	holder, err := launcher.FindHolder(ctx, dir)
	if err != nil || holder == nil {
		return false, err
	}
	return true, truncateLog(filepath.Join(dir, logName))
}

// StopStorageDaemon returns once no daemon runs in dir and none can still start there. It kills one that does not exit
// promptly, whose pending writes may then still reach the pool.
func (h *Hypervisor) StopStorageDaemon(ctx context.Context, dir string) error {
	for {
		holder, err := launcher.FindHolder(ctx, dir)
		if err != nil {
			return err
		}
		if holder != nil {
			if err := h.terminate(ctx, *holder); err != nil {
				return fmt.Errorf("stop the storage daemon: %w", err)
			}
		}
		if err := cancelLaunch(dir, (*launcher.Claim).Suspend); !errors.Is(err, launcher.ErrHeld) {
			return err
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("stop the storage daemon: %w", ctx.Err())
		case <-time.After(pollInterval):
		}
	}
}

func (h *Hypervisor) terminate(ctx context.Context, holder launcher.Holder) error {
	p, err := h.watchProcess(holder.PID, holder.Start)
	if errors.Is(err, errExited) {
		return nil
	}
	if err != nil {
		return err
	}
	graceful, cancel := context.WithTimeout(ctx, terminationGrace)
	defer cancel()
	if p.end(graceful, unix.SIGTERM) == nil {
		return nil
	}
	return p.kill(ctx)
}
