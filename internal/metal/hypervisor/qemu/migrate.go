package qemu

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/metal/vm"
)

// QEMU has no network access. It migrates over Unix sockets that the caller relays to the other host. They
// carry NBD for the disk's top layer, then NBD for each volume, and last the memory and device state.

const (
	nbdSocket  = "nbd.sock"
	memoryFile = "memory"
	// switchOverTimeout limits the pause.
	switchOverTimeout = 15 * time.Second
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
func (h *Hypervisor) ReceiveLive(ctx context.Context, id string, connect func([]net.Conn)) error {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return err
	}
	conns, err := m.exportDisks(ctx)
	if err != nil {
		return fmt.Errorf("export the disks over NBD: %w", err)
	}
	memory, err := m.socketPair(ctx, memoryFile)
	if err != nil {
		return errors.Join(err, closeAll(conns))
	}
	conns = append(conns, memory)
	if err := m.executeAll(ctx, capabilities("events"), command{"migrate-incoming", object{"uri": "fd:" + memoryFile}}); err != nil {
		return errors.Join(err, closeAll(conns))
	}
	logged := h.logSize(id)
	connect(conns)
	err = m.await(ctx, func() (bool, error) {
		info, err := m.migration(ctx)
		return info.Status == "completed", err
	})
	if err != nil {
		return h.withOutput(id, logged, err)
	}
	return m.execute(ctx, "nbd-server-stop", nil, nil)
}

func closeAll(conns []net.Conn) (err error) {
	for _, c := range conns {
		err = errors.Join(err, c.Close())
	}
	return err
}

// mirror is the copy of one disk to the destination.
type mirror struct {
	// name is that of the block job, its socket, its target node and the NBD export.
	name string
	// node is the disk's active layer.
	node string
	// bufferBytes limits the data in flight. Zero selects QEMU's default.
	bufferBytes int64
}

// mirrors returns a mirror for each disk that is not shared. The names and the order are the same on both hosts.
func (m *machine) mirrors(ctx context.Context) ([]mirror, error) {
	disks, err := m.queryDisks(ctx)
	if err != nil {
		return nil, err
	}
	maps.DeleteFunc(disks, func(_ string, d disk) bool {
		_, shared := d.socket()
		return shared
	})
	var mirrors []mirror
	if boot, ok := disks[diskDevice]; ok {
		mirrors = append(mirrors, mirror{name: "mirror", node: boot.Node})
	}
	delete(disks, diskDevice)
	for _, device := range slices.Sorted(maps.Keys(disks)) {
		mirrors = append(mirrors, mirror{name: "mirror-" + device, node: disks[device].Node, bufferBytes: volumeMirrorMiB << 20})
	}
	return mirrors, nil
}

// startNBD starts QEMU's NBD server. It returns the path of the socket, which the caller must remove even after
// an error.
func (m *machine) startNBD(ctx context.Context) (string, error) {
	path := filepath.Join(filepath.Dir(m.socket), nbdSocket)
	_ = os.Remove(path) // left by a crash
	l, err := fspath.Socket(path, func(address string) (*net.UnixListener, error) {
		return net.ListenUnix("unix", &net.UnixAddr{Name: address})
	})
	if err != nil {
		return path, err
	}
	l.SetUnlinkOnClose(false) // the address may be an alias that is no longer valid
	defer l.Close()
	if err := m.passFile(ctx, nbdSocket, l); err != nil {
		return path, err
	}
	const unlimited = 0
	address := object{"type": "fd", "data": object{"str": nbdSocket}}
	return path, m.execute(ctx, "nbd-server-start", object{"addr": address, "max-connections": unlimited}, nil)
}

// exportDisks starts an NBD server and returns its only connections, one for each disk.
func (m *machine) exportDisks(ctx context.Context) ([]net.Conn, error) {
	mirrors, err := m.mirrors(ctx)
	if err != nil {
		return nil, err
	}
	path, err := m.startNBD(ctx)
	defer os.Remove(path)
	if err != nil {
		return nil, err
	}
	var commands []command
	for _, d := range mirrors {
		commands = append(commands, command{"block-export-add", object{"type": "nbd", "id": d.name, "name": d.name, "node-name": d.node, "writable": true}})
	}
	if err := m.executeAll(ctx, commands...); err != nil {
		return nil, err
	}
	var conns []net.Conn
	for range mirrors {
		conn, err := fspath.Dial(ctx, path)
		if err != nil {
			return nil, errors.Join(err, closeAll(conns))
		}
		conns = append(conns, conn)
	}
	return conns, nil
}

// SendLive mirrors a VM's top layer and volumes, and sends its memory. It passes ownership of QEMU's
// sockets to connect. On success the guest is paused, and SendLive returns the time of the pause. After an
// error, close the sockets and call CancelLive.
func (h *Hypervisor) SendLive(ctx context.Context, id string, o vm.SendOptions, connect func([]net.Conn)) (pausedAt time.Time, err error) {
	m, err := h.runningMachine(ctx, id)
	if err != nil {
		return pausedAt, err
	}
	// The destination would not know of a failure, and QEMU would pause the guest to wait for a TPM that hangs.
	if h.TPMFailed(id) || h.TPMHangs(id) {
		return pausedAt, unsupported("the TPM has failed; restart the virtual machine, or migrate it cold")
	}
	if err := errors.Join(m.cancelLive(ctx), m.cancelJob(ctx, flattenJob)); err != nil {
		return pausedAt, fmt.Errorf("cancel earlier jobs: %w", err)
	}
	mirrors, err := m.mirrors(ctx)
	if err != nil {
		return pausedAt, err
	}
	var conns []net.Conn
	for _, name := range socketNames(mirrors) {
		conn, err := m.socketPair(ctx, name)
		if err != nil {
			return pausedAt, errors.Join(err, closeAll(conns))
		}
		conns = append(conns, conn)
	}
	connect(conns)
	if err := m.mirrorDisks(ctx, mirrors, o); err != nil {
		return pausedAt, err
	}
	start := time.Now()
	if err := m.sendMemory(ctx, mirrors, o); err != nil {
		return pausedAt, err
	}
	pausedAt = time.Now()
	if stopped := m.stoppedAt.Load(); stopped != nil && stopped.After(start) {
		pausedAt = *stopped
	}
	return pausedAt, m.switchOver(ctx, mirrors, pausedAt)
}

// socketNames returns the names under which QEMU gets the sockets of an outgoing migration.
func socketNames(mirrors []mirror) (names []string) {
	for _, d := range mirrors {
		names = append(names, d.name)
	}
	return append(names, memoryFile)
}

// mirrorDisks returns once the destination has all disks, apart from recent writes, which follow in the
// background. Do not use the copy mode write-blocking: QEMU 7.2 corrupts its heap if such a mirror
// fails during a write, which crashes the guest on the source.
func (m *machine) mirrorDisks(ctx context.Context, mirrors []mirror, o vm.SendOptions) error {
	// Connect all targets first, because the NBD server drops a connection that does not negotiate in time.
	for _, d := range mirrors {
		target := object{"driver": "nbd", "node-name": d.name, "export": d.name, "discard": "unmap", "server": object{"type": "fd", "str": d.name}}
		if err := m.execute(ctx, "blockdev-add", target, nil); err != nil {
			return err
		}
	}
	// Copy one disk at a time, because the rate limit applies to each job.
	for i, d := range mirrors {
		// Without auto-dismiss, a failed job keeps its error until it is queried. An I/O error must only pause the job:
		// if it ends while QEMU 7.2 is pausing the guest, its filter node leaks, and the disk cannot be mirrored again.
		options := object{
			"job-id": d.name, "device": d.node, "target": d.name, "sync": "top",
			"speed": o.BytesPerSecond, "buf-size": d.bufferBytes, "auto-dismiss": false,
			"on-source-error": "stop", "on-target-error": "stop",
		}
		if err := m.execute(ctx, "blockdev-mirror", options, nil); err != nil {
			return err
		}
		if err := m.awaitLastMirror(ctx, mirrors[:i+1], o.Progress); err != nil {
			return err
		}
	}
	return nil
}

// awaitLastMirror waits until the last of the mirrors keeps up with the guest.
func (m *machine) awaitLastMirror(ctx context.Context, mirrors []mirror, progress func(sent, total int64)) error {
	pace := mirrorPace{since: time.Now()}
	return m.await(ctx, func() (bool, error) {
		all, err := m.mirrorProgress(ctx, mirrors)
		if err != nil {
			return false, err
		}
		progress(all.sent, all.total)
		last, err := m.mirrorProgress(ctx, mirrors[len(mirrors)-1:])
		if err != nil {
			return false, err
		}
		return pace.keepsUp(last, time.Now()), nil
	})
}

// sendMemory copies memory until QEMU pauses the guest for the switchover. Auto-converge throttles
// a guest that changes its memory faster than it can be sent.
func (m *machine) sendMemory(ctx context.Context, mirrors []mirror, o vm.SendOptions) error {
	bandwidth := o.BytesPerSecond
	if bandwidth == 0 {
		bandwidth = 1 << 40 // QEMU's default is a limit of 128 MiB/s
	}
	downtimeLimit := initialDowntimeLimit
	err := m.executeAll(ctx,
		capabilities("events", "pause-before-switchover", "auto-converge"),
		command{"migrate-set-parameters", object{
			"max-bandwidth": bandwidth, "downtime-limit": downtimeLimit.Milliseconds(),
			"cpu-throttle-increment": 20, "max-cpu-throttle": maxThrottlePercent,
		}},
		command{"migrate", object{"uri": "fd:" + memoryFile}})
	if err != nil {
		return err
	}
	var previous migrationInfo
	return m.await(ctx, func() (bool, error) {
		disks, err := m.mirrorProgress(ctx, mirrors)
		if err != nil {
			return false, err
		}
		info, err := m.migration(ctx)
		if err != nil {
			return false, err
		}
		sent := disks.sent + info.RAM.Transferred
		o.Progress(sent, sent+info.RAM.Remaining)
		if info.Status == "pre-switchover" {
			return true, nil
		}
		next := nextDowntimeLimit(downtimeLimit, previous, info)
		if next != downtimeLimit {
			downtimeLimit = next
			err = m.execute(ctx, "migrate-set-parameters", object{"downtime-limit": next.Milliseconds()}, nil)
		}
		previous = info
		return false, err
	})
}

// switchOver flushes the mirrors and sends the rest of the paused guest. The destination disconnects the targets.
// If the guest has outrun its mirrors, the error wraps [vm.ErrLiveTimeout], because another attempt would only repeat
// the pause. A copy that stalls is an ordinary failure, because another destination may work.
func (m *machine) switchOver(ctx context.Context, mirrors []mirror, pausedAt time.Time) error {
	ctx, cancel := context.WithDeadlineCause(ctx, pausedAt.Add(switchOverTimeout),
		fmt.Errorf("the guest has been paused for %s", switchOverTimeout))
	defer cancel()
	if err := m.completeMirrors(ctx, mirrors); err != nil {
		return fmt.Errorf("complete the mirrors: %w", cmp.Or(context.Cause(ctx), err))
	}
	if err := m.completeMemory(ctx); err != nil {
		return fmt.Errorf("send the rest of the memory: %w", cmp.Or(context.Cause(ctx), err))
	}
	return nil
}

func (m *machine) completeMemory(ctx context.Context) error {
	if err := m.execute(ctx, "migrate-continue", object{"state": "pre-switchover"}, nil); err != nil {
		return err
	}
	return m.await(ctx, func() (bool, error) {
		info, err := m.migration(ctx)
		return info.Status == "completed", err
	})
}

// completeMirrors copies what is left of the disks of a paused guest, and removes the jobs.
func (m *machine) completeMirrors(ctx context.Context, mirrors []mirror) error {
	var unlimit, complete, remove []command
	for _, d := range mirrors {
		// The rate limit must not prolong the pause.
		unlimit = append(unlimit, command{"block-job-set-speed", object{"device": d.name, "speed": 0}})
		// Canceling a mirror that is ready completes it without switching to the target. Before then, it fails the mirror.
		complete = append(complete, command{"block-job-cancel", object{"device": d.name}})
		remove = append(remove, command{"job-dismiss", object{"id": d.name}})
	}
	if err := m.executeAll(ctx, unlimit...); err != nil {
		return err
	}
	forecast := &mirrorForecast{}
	if err := m.awaitMirrors(ctx, mirrors, forecast, func(p mirrorProgress) bool { return p.ready }); err != nil {
		return err
	}
	if err := m.executeAll(ctx, complete...); err != nil {
		return err
	}
	if err := m.awaitMirrors(ctx, mirrors, forecast, func(p mirrorProgress) bool { return p.concluded }); err != nil {
		return err
	}
	return m.executeAll(ctx, remove...)
}

// awaitMirrors waits until the mirrors of a paused guest are done, or the forecast shows that they are too slow.
// Their speed is unknown before the pause, because the rate limit applies until then.
func (m *machine) awaitMirrors(ctx context.Context, mirrors []mirror, forecast *mirrorForecast, done func(mirrorProgress) bool) error {
	return m.await(ctx, func() (bool, error) {
		p, err := m.mirrorProgress(ctx, mirrors)
		if err != nil {
			return false, err
		}
		if forecast.isTooSlow(p, time.Now()) {
			return false, &vm.RejectedError{Err: vm.ErrLiveTimeout, Message: fmt.Sprintf(
				"the copy of the disks fell %d MiB behind, which would pause the guest for more than %s; "+
					"reduce the guest's writes, raise throughput_mibps, or use mode cold", p.backlog()>>20, maxMirrorPause)}
		}
		return done(p), nil
	})
}

// mirrorProgress sums up mirror jobs.
type mirrorProgress struct {
	sent, total int64
	// ready and concluded are set if all jobs are in that state.
	ready, concluded bool
}

// backlog returns the number of bytes that are left to copy.
func (p mirrorProgress) backlog() int64 { return p.total - p.sent }

// mirrorProgress returns the progress of the mirrors, or the error of one that has failed.
func (m *machine) mirrorProgress(ctx context.Context, mirrors []mirror) (mirrorProgress, error) {
	p := mirrorProgress{ready: true, concluded: true}
	for _, d := range mirrors {
		j, err := m.findJob(ctx, d.name)
		switch {
		case err != nil:
			return mirrorProgress{}, err
		case j == nil:
			return mirrorProgress{}, fmt.Errorf("mirror %s: the job no longer exists", d.node)
		case j.IOStatus == "nospace":
			return mirrorProgress{}, fmt.Errorf("mirror %s: %w", d.node, syscall.ENOSPC)
		case j.IOStatus == "failed":
			return mirrorProgress{}, fmt.Errorf("mirror %s: failed to read the disk or to write to the destination", d.node)
		case j.Error != "":
			return mirrorProgress{}, fmt.Errorf("mirror %s: %s", d.node, j.Error)
		}
		p.sent += j.Current
		p.total += j.Total
		p.ready = p.ready && j.Status == "ready"
		p.concluded = p.concluded && j.Status == concluded
	}
	return p, nil
}

type migrationInfo struct {
	Status          string `json:"status"`
	Error           string `json:"error-desc"`
	ThrottlePercent int    `json:"cpu-throttle-percentage"`
	RAM             struct {
		Transferred int64 `json:"transferred"`
		Remaining   int64 `json:"remaining"`
		DirtySyncs  int64 `json:"dirty-sync-count"`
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
	mirrors, err := m.mirrors(ctx)
	if err != nil {
		return err
	}
	cleanup := []command{{"closefd", object{"fdname": memoryFile}}}
	for _, d := range mirrors {
		if err := m.cancelJob(ctx, d.name); err != nil {
			return err
		}
		cleanup = append(cleanup, command{"blockdev-del", object{"node-name": d.name}}, command{"closefd", object{"fdname": d.name}})
	}
	return m.executeOptional(ctx, cleanup...)
}

// executeOptional runs commands that remove something, which QEMU refuses if it does not exist.
func (m *machine) executeOptional(ctx context.Context, commands ...command) error {
	for _, c := range commands {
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
