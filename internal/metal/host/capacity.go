// Package host measures the host's capacity and applies the regional configuration sent by Atlas.
package host

import (
	"context"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/fsutil"
)

// Limits restrict the host resources that are allocatable to VMs.
type Limits struct {
	// MemoryReserveMiB and StorageReserveMiB are reserved for the host.
	MemoryReserveMiB, StorageReserveMiB int64
	// StorageMiB caps the storage used by VMs and images. Zero means no cap.
	StorageMiB int64
	// VirtualMachines is the maximum number of VMs.
	VirtualMachines int64
}

// Meter measures the host's allocatable capacity. It implements [vm.Host].
type Meter struct {
	BaseDir string
	Limits  Limits
	// Now is the clock (default time.Now).
	Now func() time.Time

	mu         sync.Mutex
	usedBytes  int64 // disk usage of the data directories
	measuredAt time.Time
}

// DataDirs returns the directories under baseDir that hold disks, images and snapshots. Each may be a
// mount point or a symbolic link, which the trailing slash resolves.
func DataDirs(baseDir string) []string {
	return []string{baseDir + "/vms/", baseDir + "/images/", baseDir + "/snapshots/"}
}

// usageTTL is how long the disk usage is cached.
const usageTTL = time.Minute

// Total implements [vm.Host].
func (m *Meter) Total(ctx context.Context) (metalv1.Capacity, error) {
	memory, err := memoryMiB()
	if err != nil {
		return metalv1.Capacity{}, err
	}
	storage, err := m.storageMiB(ctx)
	if err != nil {
		return metalv1.Capacity{}, err
	}
	if m.Limits.StorageMiB > 0 {
		storage = min(storage, m.Limits.StorageMiB)
	}
	return metalv1.Capacity{
		CPUMillicores:       int64(runtime.NumCPU()) * 1000,
		MemoryMiB:           max(memory-m.Limits.MemoryReserveMiB, 0),
		StorageMiB:          max(storage, 0),
		VirtualMachineCount: m.Limits.VirtualMachines,
	}, nil
}

// storageMiB returns the free space for disks plus the usage of the data directories, minus the reserve.
// Other files in BaseDir have no reservation, so their space must not count.
func (m *Meter) storageMiB(ctx context.Context) (int64, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	now := time.Now
	if m.Now != nil {
		now = m.Now
	}
	if at := now(); m.measuredAt.IsZero() || at.Sub(m.measuredAt) >= usageTTL {
		usedBytes, err := fsutil.DiskUsage(ctx, DataDirs(m.BaseDir)...)
		if err != nil {
			return 0, fmt.Errorf("measure disk usage: %w", err)
		}
		m.usedBytes = usedBytes
		m.measuredAt = at
	}
	var fsInfo unix.Statfs_t
	if err := unix.Statfs(nearestExisting(filepath.Join(m.BaseDir, "vms")), &fsInfo); err != nil {
		return 0, fmt.Errorf("measure free space: %w", err)
	}
	free := float64(fsInfo.Bavail) * float64(fsInfo.Bsize)
	bytes := int64(math.Min(free, math.MaxInt64/2)) + m.usedBytes
	return bytes>>20 - m.Limits.StorageReserveMiB, nil
}

// nearestExisting returns dir, or its closest ancestor that exists.
func nearestExisting(dir string) string {
	for {
		if _, err := os.Stat(dir); err == nil || dir == filepath.Dir(dir) {
			return dir
		}
		dir = filepath.Dir(dir)
	}
}

// memoryMiB returns the host's total memory.
func memoryMiB() (int64, error) {
	data, err := os.ReadFile("/proc/meminfo")
	if err != nil {
		return 0, fmt.Errorf("measure host memory: %w", err)
	}
	var kib int64
	if _, err := fmt.Sscanf(string(data), "MemTotal: %d kB", &kib); err != nil {
		return 0, fmt.Errorf("parse /proc/meminfo: %w", err)
	}
	return kib >> 10, nil
}
