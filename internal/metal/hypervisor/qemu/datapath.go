package qemu

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
	"freehold.dev/freehold/internal/metal/vm"
)

// A guest sees the same devices on every host. Only the way in which QEMU serves them depends on
// what the host supports, so a VM can migrate between hosts that differ.

// queues returns the number of queues of each disk controller and NIC.
func queues(c metalv1.Compute) int { return min(cpus(c), launcher.MaxQueues) }

// CheckVhost returns why QEMU, rather than the kernel, would move the packets of a new VM, or nil.
func (h Host) CheckVhost() error {
	if h.Accelerator != vm.KVM {
		return errors.New("vhost-net needs KVM")
	}
	f, err := os.OpenFile(launcher.VhostDevice, os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("%w (load the module vhost_net)", err)
	}
	return f.Close()
}

// CheckDirectIO returns why a new disk in dir would not get direct I/O with native AIO, or nil.
// The directory need not exist yet.
func CheckDirectIO(dir string) error {
	f, err := os.OpenFile(dir, os.O_RDWR|unix.O_TMPFILE, 0o600)
	if errors.Is(err, os.ErrNotExist) && filepath.Dir(dir) != dir {
		return CheckDirectIO(filepath.Dir(dir))
	}
	if err != nil {
		return fmt.Errorf("create a test file: %w", err)
	}
	defer f.Close()
	if !supportsDirectIO(fmt.Sprintf("/proc/self/fd/%d", f.Fd())) {
		return errors.New("direct I/O needs ext4 or XFS")
	}
	if !supportsNativeAIO() {
		return errors.New("native AIO needs a higher sysctl fs.aio-max-nr")
	}
	return nil
}

// supportsDirectIO reports whether the file at path can safely bypass the page cache. Btrfs and ZFS
// also accept O_DIRECT, but their checksums fail if a guest changes a buffer that is being written.
func supportsDirectIO(path string) bool {
	f, err := os.OpenFile(path, os.O_RDONLY|unix.O_DIRECT, 0)
	if err != nil {
		return false
	}
	defer f.Close()
	var fs unix.Statfs_t
	if err := unix.Fstatfs(int(f.Fd()), &fs); err != nil {
		return false
	}
	return fs.Type == unix.EXT4_SUPER_MAGIC || fs.Type == unix.XFS_SUPER_MAGIC
}

// supportsNativeAIO reports whether the kernel has AIO events to spare. Each VM reserves 2,048, and
// QEMU fails to open a disk if it cannot. The margin is for concurrent launches and other programs.
func supportsNativeAIO() bool {
	const margin = 32 << 10
	return readNumber("/proc/sys/fs/aio-max-nr")-readNumber("/proc/sys/fs/aio-nr") > margin
}

// readNumber returns 0 if the file is missing or holds no number.
func readNumber(path string) int64 {
	text, _ := os.ReadFile(path)
	n, _ := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	return n
}
