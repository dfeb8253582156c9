package qemu

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qmp"
	"freehold.dev/freehold/internal/metal/vm"
)

// errGuestFailed means that QEMU is running but the guest cannot be resumed.
var errGuestFailed = errors.New("guest failed unrecoverably")

const (
	// A new process creates its socket within milliseconds, so poll quickly at first.
	pollInterval   = time.Millisecond
	maxFastDials   = 2000
	redialInterval = time.Second
)

// machine is a running QEMU process and its QMP connection.
type machine struct {
	vmDir, socket string
	slot          int
	process       *process
	timeout       time.Duration
	changed       func()
	// ready is closed after the first successful QMP handshake.
	ready chan struct{}
	// advanced is signaled when a migration or block job changes state, or a device or export is deleted.
	advanced chan struct{}
	// stoppedAt is the time of the last STOP event.
	stoppedAt atomic.Pointer[time.Time]
	// resetAt is the time of the last RESET event, and panickedAt that of the last one after a kernel panic.
	resetAt, panickedAt atomic.Pointer[time.Time]
	bootLoop            atomic.Pointer[bootLoop]
	// cachesMiB is the part of the memory limit that is known to be for the caches of sealed layers.
	cachesMiB atomic.Int64
	// tpm is nil if the VM has no TPM.
	tpm atomic.Pointer[tpmProcess]
	// hasBIOSLog is set if the process has biosDevice.
	hasBIOSLog atomic.Bool
	// hasDisplay is set if the process has displayDevice. showsGRUBPrompt describes it as of the last probe.
	hasDisplay, showsGRUBPrompt atomic.Bool

	mu sync.Mutex
	// While disconnected, client is nil and the connected channel is open.
	client    *qmp.Client
	connected chan struct{}
	err       error
	// started holds the launch parameters of the process.
	started vm.Instance

	// queries merges concurrent queries for usage counters.
	queries singleflight.Group

	// disks serializes access to the backing chain and guards top, bytes and limits.
	disks sync.Mutex
	// top is the path of the active overlay, or empty if unknown.
	top string
	// bytes and limits are valid if top is set.
	bytes  int64
	limits metalv1.DiskLimits
}

func newMachine(vmDir, socket string, p *process, timeout time.Duration, changed func()) *machine {
	return &machine{
		vmDir: vmDir, socket: socket, process: p, timeout: timeout, changed: changed,
		ready: make(chan struct{}), connected: make(chan struct{}), advanced: make(chan struct{}, 1),
	}
}

// serve maintains the QMP connection until the process exits or ctx is canceled.
func (m *machine) serve(ctx context.Context) {
	for dials := 0; ; dials++ {
		client, err := m.connect(ctx)
		if err == nil {
			dials = 0
			select {
			case <-client.Done():
			case <-m.process.exited:
			case <-ctx.Done():
			}
			m.mu.Lock()
			m.client = nil
			m.connected = make(chan struct{})
			m.mu.Unlock()
			client.Close()
		}
		delay := pollInterval
		if dials > maxFastDials || errors.Is(err, qmp.ErrWrongPeer) {
			delay = redialInterval
		}
		select {
		case <-m.process.exited:
			return
		case <-ctx.Done():
			return
		case <-time.After(delay):
		}
	}
}

func (m *machine) connect(ctx context.Context) (*qmp.Client, error) {
	client, err := qmp.Dial(ctx, m.socket, m.process.pid, m.timeout, m.event)
	var started vm.Instance
	if err == nil {
		if started, err = m.readLaunchInfo(ctx); err != nil {
			client.Close()
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.err = err
	if err != nil {
		return nil, err
	}
	reconnected := m.everConnected()
	m.client = client
	m.started = started
	close(m.connected)
	if reconnected {
		m.changed() // events may have been missed
	} else {
		close(m.ready)
	}
	return client, nil
}

// readLaunchInfo reads the command line and the lock file. It must run after the QMP handshake,
// because until then the process may still be the launcher.
func (m *machine) readLaunchInfo(ctx context.Context) (vm.Instance, error) {
	line, err := os.ReadFile("/proc/" + strconv.Itoa(m.process.pid) + "/cmdline")
	if err != nil {
		return vm.Instance{}, fmt.Errorf("read QEMU's command line: %w", err)
	}
	argv := strings.Split(string(line), "\x00")
	m.hasBIOSLog.Store(slices.Contains(argv, biosDevice))
	m.hasDisplay.Store(slices.Contains(argv, displayDevice))
	var i vm.Instance
	if i.RestartGeneration, i.Compute, err = parseArguments(argv); err != nil {
		return vm.Instance{}, err
	}
	holder, err := launcher.FindHolder(ctx, m.vmDir)
	if err != nil || holder == nil {
		return vm.Instance{}, errors.Join(errExited, err)
	}
	i.StartedAt = holder.StartedAt
	if holder.TPMPID != 0 {
		m.tpm.CompareAndSwap(nil, &tpmProcess{pid: holder.TPMPID})
	}
	return i, nil
}

// everConnected reports whether a QMP handshake has succeeded.
func (m *machine) everConnected() bool {
	select {
	case <-m.ready:
		return true
	default:
		return false
	}
}

// connectError returns the result of the last connection attempt.
func (m *machine) connectError() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.err
}

func (m *machine) event(name string) {
	switch name {
	case "STOP":
		m.stoppedAt.Store(new(time.Now()))
		m.changed()
	case "RESET":
		m.recordReset(time.Now())
		m.changed()
	case "SHUTDOWN", "RESUME", "BLOCK_IO_ERROR", "GUEST_PANICKED":
		m.changed()
	case "MIGRATION", "JOB_STATUS_CHANGE", "DEVICE_DELETED", "BLOCK_EXPORT_DELETED":
		select {
		case m.advanced <- struct{}{}:
		default:
		}
	}
}

// execute runs a QMP command. It returns errExited if the process has exited; see
// [qmp.Client.Execute] for other errors.
func (m *machine) execute(ctx context.Context, command string, arguments, result any) error {
	client, err := m.connection(ctx)
	if err != nil {
		return err
	}
	err = client.Execute(ctx, command, arguments, result)
	if errors.Is(err, qmp.ErrClosed) {
		// A dying process closes its socket shortly before it exits.
		select {
		case <-m.process.exited:
			return errExited
		case <-ctx.Done():
		case <-time.After(m.timeout):
		}
	}
	return err
}

// connection returns the QMP client, waiting up to m.timeout for it to connect.
func (m *machine) connection(ctx context.Context) (*qmp.Client, error) {
	timer := time.NewTimer(m.timeout)
	defer timer.Stop()
	for {
		m.mu.Lock()
		client := m.client
		connected := m.connected
		m.mu.Unlock()
		if client != nil {
			return client, nil
		}
		select {
		case <-connected:
		case <-m.process.exited:
			return nil, errExited
		case <-timer.C:
			return nil, fmt.Errorf("%w: %w", qmp.ErrUnresponsive, m.connectError())
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (m *machine) probe(ctx context.Context) (vm.Instance, error) {
	var status struct {
		Status string `json:"status"`
	}
	if err := m.execute(ctx, "query-status", nil, &status); err != nil {
		return vm.Instance{}, err
	}
	state, err := stateOf(status.Status)
	if err != nil {
		return vm.Instance{}, err
	}
	if err := m.readBIOSLog(ctx); err != nil {
		return vm.Instance{}, err
	}
	if state == vm.Running {
		if err := m.readTextScreen(ctx); err != nil {
			return vm.Instance{}, err
		}
	}
	m.mu.Lock()
	i := m.started
	m.mu.Unlock()
	i.State = state
	m.disks.Lock()
	defer m.disks.Unlock()
	if m.top == "" {
		disk, err := m.disk(ctx)
		if err != nil {
			return vm.Instance{}, err
		}
		m.top = disk.Path
		m.bytes = disk.Bytes
		m.limits = disk.Limits
	}
	i.Disk = m.top
	i.DiskBytes = m.bytes
	i.DiskLimits = m.limits
	return i, nil
}

// stateOf converts a QEMU run state. It returns errGuestFailed for fatal states.
func stateOf(status string) (vm.InstanceState, error) {
	switch status {
	case "paused", "prelaunch", "postmigrate", "finish-migrate", "save-vm", "restore-vm":
		return vm.Paused, nil
	case "inmigrate":
		return vm.Incoming, nil
	case "shutdown":
		return vm.Halted, nil
	case "io-error":
		return vm.Stuck, nil
	case "internal-error", "guest-panicked":
		return "", errGuestFailed
	default:
		return vm.Running, nil
	}
}

const (
	// diskDevice is the ID of the boot disk's device.
	diskDevice = "disk"
	// virtioDiskDevice is the QOM path by which QMP refers to it if it is a virtio device.
	virtioDiskDevice = "/machine/peripheral/disk/virtio-backend"
)

// disk is the active layer of a backing chain.
type disk struct {
	// Device is the name of the device in QMP commands.
	Device     string
	Node, Path string
	Bytes      int64
	Limits     metalv1.DiskLimits
}

type imageInfo struct {
	VirtualSize int64 `json:"virtual-size"`
}

// disk returns the boot disk.
func (m *machine) disk(ctx context.Context) (disk, error) {
	disks, err := m.queryDisks(ctx)
	return disks[diskDevice], err
}

// isDataDisk reports whether a device is the boot disk or a volume.
func isDataDisk(device string) bool {
	_, isVolume := volumeLUN(device)
	return isVolume || device == diskDevice || device == virtioDiskDevice
}

// queryDisks returns the boot disk and the volumes by device.
func (m *machine) queryDisks(ctx context.Context) (map[string]disk, error) {
	disks, err := m.queryBlockDevices(ctx)
	if err != nil {
		return nil, err
	}
	maps.DeleteFunc(disks, func(device string, _ disk) bool { return !isDataDisk(device) })
	if _, ok := disks[diskDevice]; !ok {
		return nil, errors.New("VM has no disk")
	}
	return disks, nil
}

func (m *machine) queryBlockDevices(ctx context.Context) (map[string]disk, error) {
	var blocks []struct {
		Device   string `json:"qdev"`
		Inserted struct {
			Node  string    `json:"node-name"`
			File  string    `json:"file"`
			Image imageInfo `json:"image"`
			BPS   int64     `json:"bps"`
			IOPS  int64     `json:"iops"`
		} `json:"inserted"`
	}
	if err := m.execute(ctx, "query-block", nil, &blocks); err != nil {
		return nil, err
	}
	disks := map[string]disk{}
	for _, b := range blocks {
		id := b.Device
		if id == virtioDiskDevice {
			id = diskDevice
		}
		disks[id] = disk{
			Device: b.Device, Node: b.Inserted.Node, Path: filename(b.Inserted.File), Bytes: b.Inserted.Image.VirtualSize,
			Limits: metalv1.DiskLimits{ThroughputMiBps: b.Inserted.BPS >> 20, IOPS: b.Inserted.IOPS},
		}
	}
	return disks, nil
}

// filename returns the path of a block node's file. QEMU reports a "json:" pseudo-filename when the
// open backing chain differs from the image header, and for a node on top of an image.
func filename(name string) string {
	description, ok := strings.CutPrefix(name, "json:")
	if !ok {
		return name
	}
	type options struct {
		Filename string   `json:"filename"`
		File     *options `json:"file"`
	}
	node := &options{}
	if err := json.Unmarshal([]byte(description), node); err != nil {
		return name
	}
	for node.File != nil {
		node = node.File
	}
	return node.Filename
}

func (m *machine) growDisk(ctx context.Context, bytes int64) error {
	m.disks.Lock()
	defer m.disks.Unlock()
	m.top = "" // make the next probe query the size again
	d, err := m.disk(ctx)
	if err != nil || d.Bytes >= bytes {
		return err
	}
	if socket, shared := d.socket(); shared {
		return m.growShared(ctx, d.Node, socket, bytes)
	}
	if err := m.cancelJob(ctx, flattenJob); err != nil { // a block job prevents resizing
		return err
	}
	return m.execute(ctx, "block_resize", map[string]any{"node-name": d.Node, "size": bytes}, nil)
}

type job struct {
	ID     string `json:"device"`
	Status string `json:"status"`
	Error  string `json:"error"`
	// IOStatus is "failed" or "nospace" if an I/O error has paused the job.
	IOStatus string `json:"io-status"`
	// Current and Total are in bytes.
	Current int64 `json:"offset"`
	Total   int64 `json:"len"`
}

// findJob returns the block job with the given ID, or nil if there is none.
func (m *machine) findJob(ctx context.Context, id string) (*job, error) {
	var jobs []job
	if err := m.execute(ctx, "query-block-jobs", nil, &jobs); err != nil {
		return nil, err
	}
	for _, j := range jobs {
		if j.ID == id {
			return &j, nil
		}
	}
	return nil, nil
}

// Job states that require action.
const (
	pending   = "pending"
	concluded = "concluded"
)

// cancelJob cancels and dismisses a job, if it exists. Data already copied is kept.
func (m *machine) cancelJob(ctx context.Context, id string) error {
	ctx, cancel := context.WithTimeout(ctx, m.timeout)
	defer cancel()
	for canceled := false; ; {
		j, err := m.findJob(ctx, id)
		switch {
		case err != nil || j == nil:
			return err
		case j.Status == concluded:
			return m.execute(ctx, "job-dismiss", map[string]any{"id": id}, nil)
		case !canceled:
			canceled = true
			var qmpErr *qmp.Error // the job may have just finished
			if err := m.execute(ctx, "job-cancel", map[string]any{"id": id}, nil); err != nil && !errors.As(err, &qmpErr) {
				return err
			}
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("cancel %s job: %w", id, ctx.Err())
		case <-time.After(pollInterval):
		}
	}
}

type nodeInfo struct {
	Name     string `json:"node-name"`
	File     string `json:"file"`
	Driver   string `json:"drv"`
	ReadOnly bool   `json:"ro"`
	// Bitmaps are ordered from the newest to the oldest.
	Bitmaps []bitmapInfo `json:"dirty-bitmaps"`
}

func (m *machine) queryNodes(ctx context.Context) (nodes []nodeInfo, err error) {
	err = m.execute(ctx, "query-named-block-nodes", object{"flat": true}, &nodes)
	return nodes, err
}

func sameFile(a, b string) bool {
	if a == b {
		return true
	}
	x, err := os.Stat(a)
	if err != nil {
		return false
	}
	y, err := os.Stat(b)
	return err == nil && os.SameFile(x, y)
}
