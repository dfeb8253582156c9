package image

import (
	"bytes"

	metalv1 "freehold.dev/freehold/api/metal"
)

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
)

// DetectFirmware returns the firmware for a disk that begins with start, or ErrNotBootable. It
// prefers BIOS, because disks that boot only with BIOS often have an unused EFI system partition.
func DetectFirmware(start []byte) (metalv1.Firmware, error) {
	if len(start) < mbrSignature || !bytes.HasPrefix(start[mbrSignature:], []byte{0x55, 0xaa}) {
		return "", ErrNotBootable
	}
	if !bytes.Equal(start[:mbrCodeBytes], make([]byte, mbrCodeBytes)) {
		return metalv1.FirmwareBIOS, nil
	}
	for entry := mbrPartitions; entry < mbrSignature; entry += mbrEntryBytes {
		const typeOffset = 4 // of the partition type within an entry
		kind := start[entry+typeOffset]
		hasGPTSystemPartition := kind == mbrTypeGPT && bytes.Contains(start, []byte(gptTypeEFI))
		if kind == mbrTypeEFI || hasGPTSystemPartition {
			return metalv1.FirmwareUEFI, nil
		}
	}
	return "", ErrNotBootable
}
