package diskimage

import "bytes"

// BootProbeBytes is how much of a disk DetectFirmware needs. It covers the MBR and the GPT.
const BootProbeBytes = 32 << 10

const (
	mbrCodeBytes  = 440
	mbrPartitions = 446
	mbrEntryBytes = 16
	mbrSignature  = 510
	mbrTypeEFI    = 0xef
	mbrTypeGPT    = 0xee
	// gptTypeEFI is the GUID C12A7328-F81F-11D2-BA4B-00A0C93EC93B as it is stored.
	gptTypeEFI = "\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b"
	// gptTypeWindows is E3C9E316-0B5C-4DB8-817D-F92DF00215AE, the Microsoft reserved partition.
	gptTypeWindows = "\x16\xe3\xc9\xe3\x5c\x0b\xb8\x4d\x81\x7d\xf9\x2d\xf0\x02\x15\xae"
)

// DetectFirmware returns the firmware for a disk that begins with start, or "" if it has no boot loader.
// It prefers BIOS, because disks that boot only with BIOS often have an unused EFI system partition.
func DetectFirmware(start []byte) string {
	if !hasBootSector(start) {
		return ""
	}
	// Windows also writes boot code to a GPT disk, from which it boots only with UEFI.
	if hasGPT(start) && bytes.Contains(start, []byte(gptTypeWindows)) && bytes.Contains(start, []byte(gptTypeEFI)) {
		return UEFI
	}
	if !bytes.Equal(start[:mbrCodeBytes], make([]byte, mbrCodeBytes)) {
		return BIOS
	}
	for entry := mbrPartitions; entry < mbrSignature; entry += mbrEntryBytes {
		const typeOffset = 4 // of the partition type within an entry
		kind := start[entry+typeOffset]
		hasGPTSystemPartition := kind == mbrTypeGPT && bytes.Contains(start, []byte(gptTypeEFI))
		if kind == mbrTypeEFI || hasGPTSystemPartition {
			return UEFI
		}
	}
	return ""
}
