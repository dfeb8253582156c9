package diskimage

import (
	"bytes"
	"slices"
)

// DetectBytes is how much of a file [Detect] needs.
const DetectBytes = 68 << 10

// signature identifies a format by the bytes at an offset.
type signature struct {
	name   string
	offset int
	magic  string
}

// unsupportedFormats are rejected by name. They are checked before rawFormats, because a file in
// one of these formats can also contain the signature of a raw disk.
var unsupportedFormats = []struct {
	remedy     string
	signatures []signature
}{
	{"extract the disk from it", []signature{
		{"bzip2", 0, "BZh"}, {"lz4", 0, "\x04\x22\x4d\x18"}, {"zip", 0, "PK\x03\x04"},
		{"7z", 0, "7z\xbc\xaf\x27\x1c"}, {"RAR", 0, "Rar!\x1a\x07"}, {"VMA", 0, "VMA\x00"},
	}},
	{"convert it with 'qemu-img convert -O qcow2'", []signature{
		{"VHD", 0, "conectix"}, {"VDI", 0, "<<< "}, {"QED", 0, "QED\x00"}, {"LUKS", 0, "LUKS\xba\xbe"}, {"Parallels", 0, "WithouFreSpacExt"},
	}},
	{"its data is in other files; " + mergeVMDK, []signature{
		{"VMDK descriptor", 0, "# Disk DescriptorFile"}, {"VMDK snapshot", 0, "COWD"}, {"VMDK snapshot", 0, "\xbe\xba\xfe\xca\x00\x00\x00\x00"},
	}},
	{"use it as the image's kernel", []signature{{"Linux kernel", 0x202, "HdrS"}}},
}

// rawFormats are what a raw disk can start with. Direct kernel boot needs no partition table.
var rawFormats = []signature{
	{"MBR, FAT or NTFS", 510, "\x55\xaa"}, {"GPT", 512, "EFI PART"}, {"LVM", 512, "LABELONE"},
	{"ext2, ext3 or ext4", 1080, "\x53\xef"}, {"XFS", 0, "XFSB"}, {"Btrfs", 0x10040, "_BHRfS_M"},
	{"SquashFS", 0, "hsqs"}, {"EROFS", 1024, "\xe2\xe1\xf5\xe0"}, {"F2FS", 1024, "\x10\x20\xf5\xf2"},
	{"cramfs", 0, "\x45\x3d\xcd\x28"}, {"bcachefs", 4120, "\xc6\x85\x73\xf6"},
}

// Detect returns the format of a decompressed file that starts with prefix, or an [InvalidError]. It takes
// any tar archive for an OVA.
func Detect(prefix []byte) (Format, error) {
	matches := func(s signature) bool { return hasAt(prefix, s.offset, s.magic) }
	switch {
	case len(prefix) == 0:
		return "", invalidf("the file is empty")
	case Compressed(prefix):
		return "", invalidf("not a disk image: the file is compressed twice; decompress it")
	case hasAt(prefix, 0, QCOW2Magic):
		return QCOW2, nil
	case hasAt(prefix, 0, vmdkMagic):
		return VMDK, nil
	case hasAt(prefix, 0, "vhdxfile"):
		return VHDX, nil
	case hasAt(prefix, 257, "ustar"):
		return OVA, nil
	}
	for _, group := range unsupportedFormats {
		if i := slices.IndexFunc(group.signatures, matches); i >= 0 {
			return "", invalidf("unsupported format %s; %s", group.signatures[i].name, group.remedy)
		}
	}
	switch {
	case isISO(prefix): // first, because a hybrid ISO also has a partition table
		return ISO, nil
	case slices.ContainsFunc(rawFormats, matches):
		return Raw, nil
	}
	text := bytes.ToLower(prefix[:min(len(prefix), 2048)])
	switch {
	case bytes.Contains(text, []byte("<html")), bytes.Contains(text, []byte("<!doctype html")):
		return "", invalidf("not a disk image, but a web page; use a direct link to the file")
	case bytes.Contains(text, []byte("schemas.dmtf.org/ovf")):
		return "", invalidf("not a disk image, but an OVF descriptor; import its disk, or pack both into an OVA with tar")
	}
	return "", invalidf("not a disk image: found no partition table or known file system; " +
		"use a raw, qcow2, VMDK or VHDX disk, an OVA or an ISO, optionally compressed with zstd, gzip or xz")
}
