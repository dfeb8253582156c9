package qemu

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/metal/vm"
)

// QEMU has no network access. It migrates over two Unix sockets that the caller relays to the other
// host: one carries NBD for the disk's top layer, and the other carries memory and device state.

const (
	// mirrorJob names the block job, its target node and the NBD export.
	mirrorJob    = "mirror"
	mirrorSocket = "nbd.sock"
	memoryFile   = "memory"
	// maxPause is the time that QEMU may plan to spend copying memory while the guest is paused.
	maxPause = 100 * time.Millisecond
	// progressInterval is how often a migration is queried between events.
	progressInterval = 250 * time.Millisecond
)

type object = map[string]any

type command struct {
	name      string
	arguments any
}

// executeAll runs commands in order until one fails.
func (m *machine) executeAll(ctx context.Context, commands ...command) error {
	for _, c := range commands {
		if err := m.execute(ctx, c.name, c.arguments, nil); err != nil {
			return err
		}
	}
	return nil
}

func capabilities(names ...string) command {
	var list []object
	for _, name := range names {
		list = append(list, object{"capability": name, "state": true})
	}
	return command{"migrate-set-capabilities", object{"capabilities": list}}
}

// ReceiveLive loads a live migration into a VM that was launched as incoming. It passes ownership of
// QEMU's sockets to connect, and returns once the whole guest has been received. The guest is left
// paused. If QEMU explains why it failed to load the guest, the error is a [*vm.RejectedError].
func (h *Hypervisor) ReceiveLive(ctx context.Context, id string, connect func(disk, memory net.Conn)) error {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return err
	}
	disk, err := m.exportDisk(ctx)
	if err != nil {
		return fmt.Errorf("export the disk over NBD: %w", err)
	}
	memory, err := m.socketPair(ctx, memoryFile)
	if err != nil {
		return errors.Join(err, disk.Close())
	}
	if err := m.executeAll(ctx, capabilities("events"), command{"migrate-incoming", object{"uri": "fd:" + memoryFile}}); err != nil {
		return errors.Join(err, disk.Close(), memory.Close())
	}
	logged := h.logSize(id)
	connect(disk, memory)
	err = m.await(ctx, func() (bool, error) {
		info, err := m.migration(ctx)
		return info.Status == "completed", err
	})
	if err != nil {
		return h.withOutput(id, logged, err)
	}
	return m.execute(ctx, "nbd-server-stop", nil, nil)
}

// exportDisk starts an NBD server for the disk and returns its only connection.
func (m *machine) exportDisk(ctx context.Context) (net.Conn, error) {
	d, err := m.disk(ctx)
	if err != nil {
		return nil, err
	}
	path := filepath.Join(filepath.Dir(m.socket), mirrorSocket)
	defer os.Remove(path)
	l, err := fspath.Socket(path, func(address string) (*net.UnixListener, error) {
		return net.ListenUnix("unix", &net.UnixAddr{Name: address})
	})
	if err != nil {
		return nil, err
	}
	l.SetUnlinkOnClose(false) // the address may be an alias that is no longer valid
	defer l.Close()
	if err := m.passFile(ctx, mirrorJob, l); err != nil {
		return nil, err
	}
	err = m.executeAll(ctx,
		command{"nbd-server-start", object{"addr": object{"type": "fd", "data": object{"str": mirrorJob}}}},
		command{"block-export-add", object{"type": "nbd", "id": mirrorJob, "name": mirrorJob, "node-name": d.Node, "writable": true}})
	if err != nil {
		return nil, err
	}
	return fspath.Dial(ctx, path)
}

// SendLive mirrors a VM's top layer and sends its memory. It passes ownership of QEMU's sockets to
// connect. On success the guest is paused, and SendLive returns the time of the pause. After an
// error, close the sockets and call CancelLive.
func (h *Hypervisor) SendLive(ctx context.Context, id string, o vm.SendOptions, connect func(disk, memory net.Conn)) (pausedAt time.Time, err error) {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return pausedAt, err
	}
	if err := errors.Join(m.cancelLive(ctx), m.cancelJob(ctx, flattenJob)); err != nil {
		return pausedAt, fmt.Errorf("cancel earlier jobs: %w", err)
	}
	disk, err := m.socketPair(ctx, mirrorJob)
	if err != nil {
		return pausedAt, err
	}
	memory, err := m.socketPair(ctx, memoryFile)
	if err != nil {
		return pausedAt, errors.Join(err, disk.Close())
	}
	connect(disk, memory)
	if err := m.mirrorDisk(ctx, o); err != nil {
		return pausedAt, err
	}
	start := time.Now()
	if err := m.sendMemory(ctx, o); err != nil {
		return pausedAt, err
	}
	pausedAt = time.Now()
	if stopped := m.stoppedAt.Load(); stopped != nil && stopped.After(start) {
		pausedAt = *stopped
	}
	return pausedAt, m.switchOver(ctx)
}

// mirrorDisk returns once the destination has the top layer. Further writes follow in the
// background. Do not use the copy mode write-blocking: QEMU 7.2 corrupts its heap if such a mirror
// fails during a write, which crashes the guest on the source.
func (m *machine) mirrorDisk(ctx context.Context, o vm.SendOptions) error {
	d, err := m.disk(ctx)
	if err != nil {
		return err
	}
	err = m.executeAll(ctx,
		command{"blockdev-add", object{
			"driver": "nbd", "node-name": mirrorJob, "export": mirrorJob, "discard": "unmap", "server": object{"type": "fd", "str": mirrorJob},
		}},
		// Without auto-dismiss, a failed job keeps its error until it is queried.
		command{"blockdev-mirror", object{
			"job-id": mirrorJob, "device": d.Node, "target": mirrorJob, "sync": "top",
			"speed": o.BytesPerSecond, "auto-dismiss": false,
		}})
	if err != nil {
		return err
	}
	return m.await(ctx, func() (bool, error) {
		j, err := m.mirror(ctx)
		if err != nil {
			return false, err
		}
		o.Progress(j.Current, j.Total)
		return j.Status == "ready", nil
	})
}

// sendMemory copies memory until QEMU pauses the guest for the switchover. Auto-converge throttles
// a guest that changes its memory faster than it can be sent.
func (m *machine) sendMemory(ctx context.Context, o vm.SendOptions) error {
	bandwidth := o.BytesPerSecond
	if bandwidth == 0 {
		bandwidth = 1 << 40 // QEMU's default is a limit of 128 MiB/s
	}
	err := m.executeAll(ctx,
		capabilities("events", "pause-before-switchover", "auto-converge"),
		command{"migrate-set-parameters", object{
			"max-bandwidth": bandwidth, "downtime-limit": maxPause.Milliseconds(), "cpu-throttle-increment": 20,
		}},
		command{"migrate", object{"uri": "fd:" + memoryFile}})
	if err != nil {
		return err
	}
	return m.await(ctx, func() (bool, error) {
		j, err := m.mirror(ctx)
		if err != nil {
			return false, err
		}
		info, err := m.migration(ctx)
		if err == nil {
			sent := j.Current + info.RAM.Transferred
			o.Progress(sent, sent+info.RAM.Remaining)
		}
		return info.Status == "pre-switchover", err
	})
}

// switchOver flushes the mirror and sends the rest of the paused guest.
func (m *machine) switchOver(ctx context.Context) error {
	// Canceling a mirror that is ready completes it without switching to the target.
	if err := m.execute(ctx, "block-job-cancel", object{"device": mirrorJob}, nil); err != nil {
		return err
	}
	err := m.await(ctx, func() (bool, error) {
		j, err := m.mirror(ctx)
		return j.Status == concluded, err
	})
	if err != nil {
		return err
	}
	err = m.executeAll(ctx,
		command{"job-dismiss", object{"id": mirrorJob}},
		command{"blockdev-del", object{"node-name": mirrorJob}},
		command{"migrate-continue", object{"state": "pre-switchover"}})
	if err != nil {
		return err
	}
	return m.await(ctx, func() (bool, error) {
		info, err := m.migration(ctx)
		return info.Status == "completed", err
	})
}

// mirror returns the mirror job, or its error if it has failed.
func (m *machine) mirror(ctx context.Context) (job, error) {
	j, err := m.findJob(ctx, mirrorJob)
	switch {
	case err != nil:
		return job{}, err
	case j == nil:
		return job{}, errors.New("mirror the disk: the job no longer exists")
	case strings.Contains(strings.ToLower(j.Error), syscall.ENOSPC.Error()):
		return job{}, fmt.Errorf("mirror the disk: %w", syscall.ENOSPC)
	case j.Error != "":
		return job{}, fmt.Errorf("mirror the disk: %s", j.Error)
	}
	return *j, nil
}

type migrationInfo struct {
	Status string `json:"status"`
	Error  string `json:"error-desc"`
	RAM    struct {
		Transferred int64 `json:"transferred"`
		Remaining   int64 `json:"remaining"`
	} `json:"ram"`
}

// migration returns the state of the migration, or its error if it has failed.
func (m *machine) migration(ctx context.Context) (info migrationInfo, err error) {
	err = m.execute(ctx, "query-migrate", nil, &info)
	if err == nil && info.failed() {
		err = fmt.Errorf("move the memory: %s: %s", info.Status, info.Error)
	}
	return info, err
}

func (i migrationInfo) failed() bool { return i.Status == "failed" || i.Status == "cancelled" } //nolint:misspell // QEMU's spelling

// CancelLive removes whatever an outgoing migration has left in the VM's process, if it has one.
// QEMU resumes a guest whose migration was incomplete; after a complete one, call Resume.
func (h *Hypervisor) CancelLive(ctx context.Context, id string) error {
	m, err := h.machine(ctx, id)
	if err != nil || m == nil {
		return err
	}
	if err := m.cancelLive(ctx); !errors.Is(err, errExited) {
		return err
	}
	return nil
}

func (m *machine) cancelLive(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 3*m.timeout)
	defer cancel()
	if err := m.execute(ctx, "migrate_cancel", nil, nil); err != nil {
		return err
	}
	err := m.await(ctx, func() (bool, error) {
		var info migrationInfo
		err := m.execute(ctx, "query-migrate", nil, &info)
		return info.Status == "" || info.Status == "completed" || info.failed(), err
	})
	if err != nil {
		return err
	}
	if err := m.cancelJob(ctx, mirrorJob); err != nil {
		return err
	}
	for _, c := range []command{
		{"blockdev-del", object{"node-name": mirrorJob}}, {"closefd", object{"fdname": mirrorJob}}, {"closefd", object{"fdname": memoryFile}},
	} {
		var missing *qmp.Error
		if err := m.executeAll(ctx, c); err != nil && !errors.As(err, &missing) {
			return err
		}
	}
	return nil
}

// await calls done after each migration or job event, and periodically, until it reports true.
func (m *machine) await(ctx context.Context, done func() (bool, error)) error {
	for {
		if ok, err := done(); ok || err != nil {
			return err
		}
		select {
		case <-m.advanced:
		case <-time.After(progressInterval):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// socketPair returns a connection whose other end it passes to QEMU under name.
func (m *machine) socketPair(ctx context.Context, name string) (net.Conn, error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("create %s socket pair: %w", name, err)
	}
	ours := os.NewFile(uintptr(fds[0]), name)
	theirs := os.NewFile(uintptr(fds[1]), name)
	defer ours.Close()
	defer theirs.Close()
	if err := m.passFile(ctx, name, theirs); err != nil {
		return nil, err
	}
	return net.FileConn(ours)
}

func (m *machine) passFile(ctx context.Context, name string, f syscall.Conn) error {
	client, err := m.connection(ctx)
	if err != nil {
		return err
	}
	return client.PassFile(ctx, name, f)
}
