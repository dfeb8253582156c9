package diskimage

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/diskfs/go-diskfs"
	"github.com/diskfs/go-diskfs/partition"
	"github.com/diskfs/go-diskfs/partition/gpt"
	"github.com/diskfs/go-diskfs/partition/mbr"
)

func TestDetectFirmware(t *testing.T) {
	withGPT := func(kind gpt.Type) partition.Table {
		return &gpt.Table{ProtectiveMBR: true, Partitions: []*gpt.Partition{{Index: 1, Type: kind, Start: 64, End: 127}}}
	}
	withMBR := func(kind mbr.Type) partition.Table {
		return &mbr.Table{Partitions: []*mbr.Partition{{Index: 1, Type: kind, Start: 64, Size: 64}}}
	}
	windows := &gpt.Table{ProtectiveMBR: true, Partitions: []*gpt.Partition{
		{Index: 1, Type: gpt.EFISystemPartition, Start: 64, End: 127}, {Index: 2, Type: gpt.MicrosoftReserved, Start: 128, End: 191},
	}}
	for name, c := range map[string]struct {
		table partition.Table
		code  string
		want  string
	}{
		"MBR with boot code":     {withMBR(mbr.Linux), "\xeb\x63", BIOS},
		"GPT with boot code":     {withGPT(gpt.BIOSBoot), "\xeb\x63", BIOS},
		"Windows":                {windows, "\x33\xc0", UEFI},
		"both":                   {withGPT(gpt.EFISystemPartition), "\xeb\x63", BIOS},
		"GPT with EFI partition": {withGPT(gpt.EFISystemPartition), "", UEFI},
		"MBR with EFI partition": {withMBR(mbr.EFISystem), "", UEFI},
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
			got := DetectFirmware(data[:BootProbeBytes])
			if got != c.want {
				t.Errorf("DetectFirmware = %q, want %q", got, c.want)
			}
		})
	}
	if got := DetectFirmware(nil); got != "" {
		t.Errorf("DetectFirmware(nil) = %q", got)
	}
}
