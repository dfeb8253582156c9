package talosim

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/types/block/blockhelpers"
	"github.com/siderolabs/talos/pkg/machinery/resources/block"
)

// DiskSpec describes a block device.
type DiskSpec struct {
	// Name is the kernel's name for the device, such as sda or nvme0n1.
	Name string `json:"name"`
	GiB  int    `json:"gib"`
	// Transport is, for example, nvme, sata or usb. The default is virtio.
	Transport string `json:"transport,omitempty"`
	ReadOnly  bool   `json:"readOnly,omitempty"`
	CDROM     bool   `json:"cdrom,omitempty"`
}

// disks returns the machine's block devices.
func (r *record) disks() (out []block.DiskSpec) {
	specs := r.Disks
	if len(specs) == 0 {
		specs = []DiskSpec{{Name: "sda", GiB: r.DiskGiB}}
	}
	for i, d := range specs {
		serial := fmt.Sprintf("SIM%s%d", r.UUID[:8], i)
		out = append(out, block.DiskSpec{
			DevPath: "/dev/" + d.Name, Size: uint64(d.GiB) << 30, PrettySize: fmt.Sprintf("%d GiB", d.GiB), IOSize: 512, SectorSize: 512,
			Model: diskModel, Serial: serial, BusPath: diskBus, SubSystem: "/sys/class/block", Transport: cmp.Or(d.Transport, "virtio"),
			Readonly: d.ReadOnly, CDROM: d.CDROM, Symlinks: []string{"/dev/disk/by-id/" + serial},
		})
	}
	return out
}

// systemDisk returns the path of the disk that Talos is installed on, or "".
func (r *record) systemDisk() string {
	if r.Disk == nil {
		return ""
	}
	return cmp.Or(r.Disk.Device, r.disks()[0].DevPath)
}

// installTarget returns the path of the writable disk that cfg selects, or "" if there is none.
func (s *session) installTarget(ctx context.Context, cfg config.Provider) string {
	path := cfg.Machine().Install().Disk()
	if selector, err := cfg.Machine().Install().DiskMatchExpression(); err == nil && selector != nil {
		matches, err := blockhelpers.MatchDisks(ctx, s.res, selector)
		if err != nil || len(matches) == 0 {
			return ""
		}
		path = matches[0].TypedSpec().DevPath
	}
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	for _, d := range s.m.rec.disks() {
		if (d.DevPath == path || slices.Contains(d.Symlinks, path)) && !d.Readonly && !d.CDROM {
			return d.DevPath
		}
	}
	return ""
}

// schematic returns the Image Factory schematic of the running image, or "".
func (r *record) schematic() string {
	if r.Disk != nil {
		return r.Disk.Schematic
	}
	return r.Schematic
}

var schematicID = regexp.MustCompile(`\b[0-9a-f]{64}:v`)

// schematicOf returns the schematic of an Image Factory installer, or "" for any other image.
func schematicOf(image string) string {
	const idLength = 64
	match := schematicID.FindString(image) // the ID followed by ":v", or ""
	return match[:min(len(match), idLength)]
}
