package diskimage

import "slices"

const (
	cdSectorBytes = 2048
	// cdDescriptors is the offset of the volume descriptors of both ISO 9660 and UDF.
	cdDescriptors = 16 * cdSectorBytes
)

func isISO(prefix []byte) bool {
	return hasAt(prefix, cdDescriptors+1, "CD001") || hasAt(prefix, cdDescriptors+1, "BEA01")
}

func inspectISO(s *scanner) (info Info, err error) {
	var catalogOffset int64
	var hasUDF bool
	s.require(cdDescriptors + 3*cdSectorBytes)
descriptors:
	for d := range slices.Chunk(s.head[cdDescriptors:], cdSectorBytes) {
		switch {
		case len(d) < cdSectorBytes:
		case hasAt(d, 0, "\x01CD001"): // the primary volume descriptor
			blocks, blockBytes := le32(d[80:]), le16(d[128:])
			s.require(blocks * blockBytes)
		case hasAt(d, 0, "\x00CD001\x01EL TORITO SPECIFICATION"):
			catalogOffset = le32(d[71:]) * cdSectorBytes
		case hasAt(d, 1, "NSR0"):
			hasUDF = true
		case !hasAt(d, 1, "CD001") && !hasAt(d, 1, "BEA01"):
			break descriptors
		}
	}
	if hasUDF {
		s.require(udfEnd(s.head))
	}
	if catalogOffset != 0 {
		catalog, err := s.at(catalogOffset, cdSectorBytes)
		if err != nil {
			return Info{}, err
		}
		if info.Firmware, info.EitherFirmware, err = catalogFirmware(catalog); err != nil {
			return Info{}, err
		}
	}
	info.VirtualBytes, err = s.finish()
	info.DataBytes = info.VirtualBytes
	return info, err
}

// udfEnd returns the offset at which the last UDF partition ends, as far as head shows it. The ISO 9660
// part of a Windows disc has only a note.
func udfEnd(head []byte) int64 {
	const anchorOffset, tagAnchor, tagPartition = 256 * cdSectorBytes, 2, 5
	end := int64(anchorOffset + cdSectorBytes)
	if int64(len(head)) < end || le16(head[anchorOffset:]) != tagAnchor {
		return end
	}
	length := le32(head[anchorOffset+16:])
	start := le32(head[anchorOffset+20:]) * cdSectorBytes
	for offset := start; offset+cdSectorBytes <= min(start+length, int64(len(head))); offset += cdSectorBytes {
		if le16(head[offset:]) == tagPartition {
			first, count := le32(head[offset+188:]), le32(head[offset+192:])
			end = max(end, (first+count)*cdSectorBytes)
		}
	}
	return end
}

// catalogFirmware returns the firmware for an El Torito boot catalog. If either one boots, it prefers BIOS,
// which every host has.
func catalogFirmware(catalog []byte) (firmware string, either bool, err error) {
	const (
		validation, section, lastSection, bootable = 0x01, 0x90, 0x91, 0x88
		platformPC, platformEFI                    = 0x00, 0xef
	)
	if catalog[0] != validation || !hasAt(catalog, 30, "\x55\xaa") {
		return "", false, corrupt("ISO's boot catalog")
	}
	var platform byte
	var hasEFI bool
	for entry := range slices.Chunk(catalog, 32) {
		switch kind := entry[0]; {
		case kind == validation || kind == section || kind == lastSection:
			platform = entry[1]
		case kind == bootable && platform == platformPC:
			firmware = BIOS
		case kind == bootable && platform == platformEFI:
			hasEFI = true
		}
	}
	if hasEFI && firmware == "" {
		return UEFI, false, nil
	}
	return firmware, hasEFI, nil
}
