package csinode

import (
	"fmt"
	"io"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// device is the path of a block device.
type device string

// find returns the SCSI disk of a volume. The kernel may have missed a change, and a host reuses the
// address of a detached disk, so find makes the kernel ask the disk for its identity and size again.
func (p *Plugin) find(id string) (device, error) {
	if name := p.diskNamed(id); name != "" {
		if err := os.WriteFile(filepath.Join(p.cfg.Sysfs, "block", name, "device/rescan"), []byte("1"), 0); err != nil {
			return "", fmt.Errorf("rescan disk %s: %w", name, err)
		}
		if p.diskNamed(id) == name {
			return device("/dev/" + name), nil
		}
	}
	p.writeEach("class/scsi_host", "scan", "0 0 -")
	p.writeEach("class/scsi_disk", "device/rescan", "1")
	return p.lookup(id)
}

// lookup is like find, but relies on what the kernel knows.
func (p *Plugin) lookup(id string) (device, error) {
	name := p.diskNamed(id)
	if name == "" {
		return "", status.Errorf(codes.NotFound, "volume %s is not attached to this node", id)
	}
	return device("/dev/" + name), nil
}

// writeEach writes to a file of each device in dir. It ignores errors, because devices come and go.
func (p *Plugin) writeEach(dir, file, value string) {
	entries, _ := os.ReadDir(filepath.Join(p.cfg.Sysfs, dir))
	for _, entry := range entries {
		_ = os.WriteFile(filepath.Join(p.cfg.Sysfs, dir, entry.Name(), file), []byte(value), 0)
	}
}

func (p *Plugin) diskNamed(id string) string {
	disks, _ := os.ReadDir(filepath.Join(p.cfg.Sysfs, "block"))
	for _, disk := range disks {
		page, err := os.ReadFile(filepath.Join(p.cfg.Sysfs, "block", disk.Name(), "device/vpd_pg83"))
		if err == nil && firstDesignator(page) == id {
			return disk.Name()
		}
	}
	return ""
}

// firstDesignator returns the name that QEMU puts in a SCSI device identification page, or "".
func firstDesignator(page []byte) string {
	const start = 8 // after the headers of the page and of the designator, whose last byte is its length
	if len(page) < start {
		return ""
	}
	end := start + int(page[start-1])
	if len(page) < end {
		return ""
	}
	return string(page[start:end])
}

func (d device) size() (int64, error) {
	file, err := os.Open(string(d))
	if err != nil {
		return 0, fmt.Errorf("open the disk: %w", err)
	}
	defer func() { _ = file.Close() }()
	return file.Seek(0, io.SeekEnd)
}

// isAt reports whether path is d itself, or in the file system on d.
func (d device) isAt(path string) bool {
	var own, other unix.Stat_t
	if unix.Stat(string(d), &own) != nil || unix.Stat(path, &other) != nil {
		return false
	}
	return other.Dev == own.Rdev || other.Rdev == own.Rdev
}
