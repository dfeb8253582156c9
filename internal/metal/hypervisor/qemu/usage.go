package qemu

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/procfs"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
)

// usageTimeout bounds Usage.
const usageTimeout = 2 * time.Second

// Usage returns a VM's resource usage, or nil if it has no process. It omits the disk if QEMU does
// not respond within two seconds; the rest comes from the kernel.
func (h *Hypervisor) Usage(ctx context.Context, id string) (*metalv1.Usage, error) {
	ctx, cancel := context.WithTimeout(ctx, usageTimeout)
	defer cancel()
	m, err := h.machine(ctx, id)
	if err != nil || m == nil {
		return nil, err
	}
	usage := &metalv1.Usage{Disk: m.diskUsage(ctx, h.ctx)}
	proc, err := procfs.NewProc(m.process.pid)
	var stat procfs.ProcStat
	if err == nil {
		usage.Network = networkUsage(proc)
		stat, err = proc.Stat() // last, because it confirms that the PID was not reused
	}
	switch {
	case errors.Is(err, os.ErrNotExist) || errors.Is(err, syscall.ESRCH) || (err == nil && stat.Starttime != m.process.start):
		return nil, nil
	case err != nil:
		return nil, fmt.Errorf("read process statistics: %w", err)
	}
	usage.CPUSeconds = stat.CPUTime()
	usage.MemoryBytes = int64(stat.ResidentMemory())
	return usage, nil
}

// diskUsage returns nil if the query fails or ctx is done first. Concurrent callers share one query,
// which uses the shared context, so that requests do not pile up on the socket of a hung process.
func (m *machine) diskUsage(ctx, shared context.Context) *metalv1.DiskUsage {
	select {
	case result := <-m.queries.DoChan("blockstats", func() (any, error) { return m.queryBlockStats(shared) }):
		usage, _ := result.Val.(*metalv1.DiskUsage)
		return usage
	case <-ctx.Done():
		return nil
	}
}

func (m *machine) queryBlockStats(ctx context.Context) (*metalv1.DiskUsage, error) {
	var devices []struct {
		Device string `json:"qdev"`
		Stats  struct {
			ReadBytes       int64 `json:"rd_bytes"`
			WriteBytes      int64 `json:"wr_bytes"`
			ReadOperations  int64 `json:"rd_operations"`
			WriteOperations int64 `json:"wr_operations"`
		} `json:"stats"`
	}
	if err := m.execute(ctx, "query-blockstats", nil, &devices); err != nil {
		return nil, err
	}
	var sum metalv1.DiskUsage
	for _, d := range devices {
		if isDataDisk(d.Device) {
			sum.ReadBytes += d.Stats.ReadBytes
			sum.WriteBytes += d.Stats.WriteBytes
			sum.ReadOperations += d.Stats.ReadOperations
			sum.WriteOperations += d.Stats.WriteOperations
		}
	}
	return &sum, nil
}

var tapName = regexp.MustCompile(`(?m)^iff:\s+(\S+)$`)

// networkUsage adds up the counters of the tap devices that proc has open, or returns nil.
func networkUsage(proc procfs.Proc) *metalv1.NetworkUsage {
	devices, _ := proc.NetDev()
	routed, ok := devices[tapAt(proc, launcher.TapFD)]
	if !ok {
		return nil
	}
	taps := procfs.NetDev{routed.Name: routed}
	hostDevices := sync.OnceValue(ownDevices)
	for index := range metalv1.MaxBridgedNICs {
		if name := tapAt(proc, launcher.BridgedTapFD(index)); name != "" {
			taps[name] = hostDevices()[name]
		}
	}
	// The guest receives what a tap device transmits.
	sum := taps.Total()
	return &metalv1.NetworkUsage{ReceivedBytes: sum.TxBytes, SentBytes: sum.RxBytes, ReceivedPackets: sum.TxPackets, SentPackets: sum.RxPackets}
}

// tapAt returns the name of the tap device that proc has open as fd, or "".
func tapAt(proc procfs.Proc, fd int) string {
	info, _ := os.ReadFile(fmt.Sprintf("/proc/%d/fdinfo/%d", proc.PID, fd))
	if name := tapName.FindSubmatch(info); name != nil {
		return string(name[1])
	}
	return ""
}

// ownDevices returns the counters in this process's network namespace, or nil.
func ownDevices() procfs.NetDev {
	thread, err := procfs.NewFS("/proc/thread-self") // the main thread may be visiting a VM's namespace
	if err != nil {
		return nil
	}
	devices, _ := thread.NetDev()
	return devices
}
