package diskimage

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"hash/crc32"
	"slices"
)

// GUIDs of regions and metadata items, as they are stored.
const (
	vhdxBlockTable = "\x66\x77\xc2\x2d\x23\xf6\x00\x42\x9d\x64\x11\x5e\x9b\xfd\x4a\x08"
	vhdxMetadata   = "\x06\xa2\x7c\x8b\x90\x47\x9a\x4b\xb8\xfe\x57\x5f\x05\x0f\x88\x6e"
	vhdxParameters = "\x37\x67\xa1\xca\x36\xfa\x43\x4d\xb3\xb6\x33\xf0\xaa\x44\xe7\x6b"
	vhdxDiskSize   = "\x24\x42\xa5\x2f\x1b\xcd\x76\x48\xb2\x11\x5d\xbe\xd8\x3b\xf4\xb8"
	vhdxSectorSize = "\x1d\xbf\x41\x81\x6f\xa9\x09\x47\xba\x47\xf2\x33\xa8\xfa\xab\x5f"
)

const (
	vhdxTableBytes = 64 << 10
	vhdxPageBytes  = 4 << 10
	vhdxEntryBytes = 32
)

type vhdxRegion struct {
	offset, length int64
	data           []byte
}

func inspectVHDX(s *scanner) (Info, error) {
	// The file starts with an identifier, two headers and the region table.
	start, err := s.at(0, 4*vhdxTableBytes)
	if err != nil {
		return Info{}, err
	}
	header := currentVHDXHeader(start)
	table := start[3*vhdxTableBytes:]
	if header == nil || !vhdxIntact(table, "regi") {
		return Info{}, corrupt("VHDX's header")
	}
	find := func(guid string) *vhdxRegion {
		entry := vhdxEntry(table[16:], le32(table[8:]), guid)
		return &vhdxRegion{offset: le64(entry[16:]), length: le32(entry[24:])}
	}
	blocks, metadata, log := find(vhdxBlockTable), find(vhdxMetadata), &vhdxRegion{}
	logID := header[48:64]
	if !bytes.Equal(logID, make([]byte, len(logID))) {
		log = &vhdxRegion{offset: le64(header[72:]), length: le32(header[68:])}
	}
	regions := []*vhdxRegion{blocks, metadata, log}
	slices.SortFunc(regions, func(a, b *vhdxRegion) int { return cmp.Compare(a.offset, b.offset) })
	for _, r := range regions {
		if r.data, err = s.at(r.offset, r.length); err != nil {
			return Info{}, err
		}
	}
	for page := range slices.Chunk(log.data, vhdxPageBytes) {
		if hasAt(page, 0, "loge") && hasAt(page, 32, string(logID)) {
			return Info{}, invalidf("the VHDX has pending writes in its log; shut the VM down and copy it again, or run 'qemu-img check -r all' on it")
		}
	}
	diskBytes, blockBytes, err := parseVHDXMetadata(metadata.data)
	if err != nil {
		return Info{}, err
	}
	dataBytes, err := scanVHDXBlocks(s, blocks.data, diskBytes, blockBytes)
	return Info{VirtualBytes: diskBytes, DataBytes: dataBytes}, err
}

// currentVHDXHeader returns the intact header with the highest sequence number, or nil.
func currentVHDXHeader(start []byte) (current []byte) {
	sequence := func(header []byte) uint64 { return binary.LittleEndian.Uint64(header[8:]) }
	for _, offset := range []int{vhdxTableBytes, 2 * vhdxTableBytes} {
		header := start[offset : offset+vhdxPageBytes]
		if vhdxIntact(header, "head") && (current == nil || sequence(header) > sequence(current)) {
			current = header
		}
	}
	return current
}

func vhdxIntact(structure []byte, magic string) bool {
	return hasAt(structure, 0, magic) && le32(structure[4:]) == int64(vhdxChecksum(structure))
}

func vhdxChecksum(structure []byte) uint32 {
	summed := bytes.Clone(structure)
	clear(summed[4:8])
	return crc32.Checksum(summed, crc32.MakeTable(crc32.Castagnoli))
}

// vhdxEntry returns the entry for guid among the first count, or one that is all zeros.
func vhdxEntry(entries []byte, count int64, guid string) []byte {
	for i := range min(count, int64(len(entries)/vhdxEntryBytes)) {
		entry := entries[i*vhdxEntryBytes:]
		if hasAt(entry, 0, guid) {
			return entry
		}
	}
	return make([]byte, vhdxEntryBytes)
}

func parseVHDXMetadata(region []byte) (diskBytes, blockBytes int64, err error) {
	if len(region) < vhdxTableBytes || !hasAt(region, 0, "metadata") {
		return 0, 0, corrupt("VHDX's metadata")
	}
	item := func(guid string) []byte {
		offset := le32(vhdxEntry(region[32:vhdxTableBytes], le16(region[10:]), guid)[16:])
		if offset < vhdxTableBytes || offset+8 > int64(len(region)) {
			return nil
		}
		return region[offset:]
	}
	parameters, size, sector := item(vhdxParameters), item(vhdxDiskSize), item(vhdxSectorSize)
	if parameters == nil || size == nil || sector == nil {
		return 0, 0, corrupt("VHDX's metadata")
	}
	const hasParent = 2
	blockBytes = le32(parameters)
	switch {
	case le32(parameters[4:])&hasParent != 0:
		return 0, 0, invalidf("the VHDX is a checkpoint or a differencing disk, which needs its parent; merge them with Merge-VHD")
	case le32(sector) != sectorBytes:
		return 0, 0, invalidf("the VHDX has logical sectors of %d bytes; copy its content to a disk with sectors of %d bytes", le32(sector), sectorBytes)
	case !isPowerOfTwo(blockBytes) || blockBytes < 1<<20 || blockBytes > 256<<20:
		return 0, 0, corrupt("VHDX's metadata")
	}
	return le64(size), blockBytes, checkVirtualSize(le64(size))
}

// scanVHDXBlocks requires the file to have all blocks that the table points to, and returns their size.
func scanVHDXBlocks(s *scanner, table []byte, diskBytes, blockBytes int64) (dataBytes int64, err error) {
	const stateMask, statePresent, flagsMask = 7, 6, 1<<20 - 1
	// An entry for a sector bitmap follows the entries of each chunk.
	blocksPerChunk := (sectorBytes << 23) / blockBytes
	s.boot = blankBootArea()
	for block := range divideUp(diskBytes, blockBytes) {
		at := 8 * (block + block/blocksPerChunk)
		if at+8 > int64(len(table)) || table[at]&stateMask > statePresent {
			return 0, corrupt("VHDX's block table")
		}
		if table[at]&stateMask == statePresent {
			offset := le64(table[at:]) &^ flagsMask
			s.require(offset + min(blockBytes, diskBytes-block*blockBytes))
			dataBytes += blockBytes
			if block == 0 {
				s.locateBootArea(offset, BootProbeBytes, encodingNone)
			}
		}
	}
	return dataBytes, nil
}
