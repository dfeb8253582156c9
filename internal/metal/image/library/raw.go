package library

import (
	"bytes"
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/metal/image"
)

// probeBytes is how much of a file is read to detect its format. It covers all signatures.
const probeBytes = 68 << 10

// signature identifies a format by the bytes at an offset.
type signature struct {
	name   string
	offset int
	magic  string
}

func (s signature) in(prefix []byte) bool {
	return len(prefix) > s.offset && bytes.HasPrefix(prefix[s.offset:], []byte(s.magic))
}

// unsupportedFormats are rejected by name. They are checked before rawFormats, because a file in
// one of these formats can also contain the signature of a raw disk.
var unsupportedFormats = []signature{
	{"bzip2", 0, "BZh"}, {"lz4", 0, "\x04\x22\x4d\x18"}, {"zip", 0, "PK\x03\x04"}, {"tar", 257, "ustar"},
	{"VMDK", 0, "KDMV"}, {"VMDK", 0, "# Disk DescriptorFile"}, {"VHDX", 0, "vhdxfile"}, {"VHD", 0, "conectix"}, {"VDI", 0, "<<< "},
	{"QED", 0, "QED\x00"}, {"LUKS", 0, "LUKS\xba\xbe"}, {"Linux kernel", 0x202, "HdrS"},
}

// rawFormats are what a raw disk can start with. Direct kernel boot needs no partition table.
var rawFormats = []signature{
	{"MBR, FAT or NTFS", 510, "\x55\xaa"}, {"GPT", 512, "EFI PART"}, {"LVM", 512, "LABELONE"},
	{"ext2, ext3 or ext4", 1080, "\x53\xef"}, {"XFS", 0, "XFSB"}, {"Btrfs", 0x10040, "_BHRfS_M"},
	{"SquashFS", 0, "hsqs"}, {"EROFS", 1024, "\xe2\xe1\xf5\xe0"}, {"F2FS", 1024, "\x10\x20\xf5\xf2"},
	{"cramfs", 0, "\x45\x3d\xcd\x28"}, {"bcachefs", 4120, "\xc6\x85\x73\xf6"}, {"ISO 9660", 0x8001, "CD001"},
}

// checkRaw returns image.ErrIntegrity unless prefix is the start of a raw disk.
func checkRaw(prefix []byte) error {
	const advice = "use a raw or qcow2 disk, optionally compressed with zstd, gzip or xz"
	matches := func(s signature) bool { return s.in(prefix) }
	if i := slices.IndexFunc(unsupportedFormats, matches); i >= 0 {
		return fmt.Errorf("%w: unsupported format %s; %s", image.ErrIntegrity, unsupportedFormats[i].name, advice)
	}
	if compressed(prefix) || !slices.ContainsFunc(rawFormats, matches) {
		return fmt.Errorf("%w: not a disk image: found no partition table or known file system; %s", image.ErrIntegrity, advice)
	}
	return nil
}
