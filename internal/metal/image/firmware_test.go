package image_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/diskfs/go-diskfs"
	"github.com/diskfs/go-diskfs/partition"
	"github.com/diskfs/go-diskfs/partition/gpt"
	"github.com/diskfs/go-diskfs/partition/mbr"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
)

func TestDetectFirmware(t *testing.T) {
	withGPT := func(kind gpt.Type) partition.Table {
		return &gpt.Table{ProtectiveMBR: true, Partitions: []*gpt.Partition{{Index: 1, Type: kind, Start: 64, End: 127}}}
	}
	withMBR := func(kind mbr.Type) partition.Table {
		return &mbr.Table{Partitions: []*mbr.Partition{{Index: 1, Type: kind, Start: 64, Size: 64}}}
	}
	for name, c := range map[string]struct {
		table partition.Table
		code  string
		want  metalv1.Firmware
	}{
		"MBR with boot code":     {withMBR(mbr.Linux), "\xeb\x63", metalv1.FirmwareBIOS},
		"GPT with boot code":     {withGPT(gpt.BIOSBoot), "\xeb\x63", metalv1.FirmwareBIOS},
		"both":                   {withGPT(gpt.EFISystemPartition), "\xeb\x63", metalv1.FirmwareBIOS},
		"GPT with EFI partition": {withGPT(gpt.EFISystemPartition), "", metalv1.FirmwareUEFI},
		"MBR with EFI partition": {withMBR(mbr.EFISystem), "", metalv1.FirmwareUEFI},
		"GPT with data":          {withGPT(gpt.LinuxFilesystem), "", ""},
		"MBR with data":          {withMBR(mbr.Linux), "", ""},
		"no partition table":     {nil, "XFSB", ""},
	} {
		t.Run(name, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "disk")
			disk, err := diskfs.Create(path, 1<<20, diskfs.SectorSizeDefault)
			if err != nil {
				t.Fatal(err)
			}
			if c.table != nil {
				err = disk.Partition(c.table)
			}
			data, readErr := os.ReadFile(path)
			if err := errors.Join(err, readErr, disk.Close()); err != nil {
				t.Fatal(err)
			}
			copy(data, c.code)
			got, err := image.DetectFirmware(data[:image.BootProbeBytes])
			if got != c.want || errors.Is(err, image.ErrNotBootable) != (c.want == "") {
				t.Errorf("DetectFirmware = %q, %v, want %q", got, err, c.want)
			}
		})
	}
	if _, err := image.DetectFirmware(nil); !errors.Is(err, image.ErrNotBootable) {
		t.Errorf("DetectFirmware(nil) = %v", err)
	}
}
