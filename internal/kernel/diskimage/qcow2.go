package diskimage

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
)

// QCOW2Magic starts a qcow2 file, and also one of qcow version 1.
const QCOW2Magic = "QFI\xfb"

// ErrQCOW2 means that a file is not valid qcow2 or uses an unsupported version.
var ErrQCOW2 = errors.New("invalid qcow2 file")

// Incompatible feature bits.
const (
	featureDirty = 1 << iota
	featureCorrupt
	featureDataFile
	featureCompression
	featureExtendedL2
)

// Parts of a table entry.
const (
	entryOffsetMask = 0x00ff_ffff_ffff_fe00
	entryCompressed = 1 << 62
	entryZeroed     = 1
)

// Header extensions.
const (
	extensionEnd           = 0
	extensionBackingFormat = 0xE2792ACA
	extensionDataFile      = 0x44415441
)

const (
	headerV2   = 72
	headerV3   = 104
	maxName    = 1023
	minCluster = 9
	maxCluster = 21
)

// QCOW2Header is a parsed qcow2 header.
type QCOW2Header struct {
	Version     int
	ClusterBits int
	// Bytes is the virtual size.
	Bytes int64
	// Backing and BackingFormat are empty if there is no backing file.
	Backing, BackingFormat string
	// DataFile is set if guest data is stored in an external file.
	DataFile  bool
	Encrypted bool
	// Snapshots is the number of internal snapshots.
	Snapshots int

	// L1Offset and L1Entries locate the top-level table.
	L1Offset  uint64
	L1Entries uint32

	incompatible    uint64
	refcountOffset  uint64
	refcountCluster uint32
}

// ParseQCOW2 parses a header from the first 64 KiB of a file. Errors wrap ErrQCOW2.
func ParseQCOW2(b []byte) (QCOW2Header, error) {
	if !hasAt(b, 0, QCOW2Magic) {
		return QCOW2Header{}, ErrQCOW2
	}
	if len(b) < headerV2 {
		return QCOW2Header{}, malformed("truncated header")
	}
	u32, u64 := binary.BigEndian.Uint32, binary.BigEndian.Uint64
	h := QCOW2Header{
		Version: int(u32(b[4:])), ClusterBits: int(u32(b[20:])), Bytes: int64(u64(b[24:])),
		Encrypted: u32(b[32:]) != 0, Snapshots: int(u32(b[60:])),
		L1Entries: u32(b[36:]), L1Offset: u64(b[40:]),
		refcountOffset: u64(b[48:]), refcountCluster: u32(b[56:]),
	}
	length := uint32(headerV2)
	switch h.Version {
	case 2:
	case 3:
		if len(b) < headerV3 {
			return QCOW2Header{}, malformed("truncated header")
		}
		h.incompatible = u64(b[72:])
		length = u32(b[100:])
		if length < headerV3 || length%8 != 0 || int(length) > len(b) {
			return QCOW2Header{}, malformed("invalid header length")
		}
	default:
		return QCOW2Header{}, malformed(fmt.Sprintf("unsupported version %d, expected 2 or 3", uint32(h.Version)))
	}
	if h.ClusterBits < minCluster || h.ClusterBits > maxCluster {
		return QCOW2Header{}, malformed("invalid cluster size")
	}
	if h.Bytes <= 0 {
		return QCOW2Header{}, malformed("invalid virtual size")
	}
	h.DataFile = h.incompatible&featureDataFile != 0
	if err := h.parseExtensions(b[length:]); err != nil {
		return QCOW2Header{}, err
	}
	return h, h.parseBacking(b)
}

// parseExtensions reads header extensions up to the end marker or the end of the first cluster.
func (h *QCOW2Header) parseExtensions(b []byte) error {
	if cluster := 1 << h.ClusterBits; len(b) > cluster {
		b = b[:cluster]
	}
	for len(b) >= 8 {
		kind := binary.BigEndian.Uint32(b)
		n := int64(binary.BigEndian.Uint32(b[4:]))
		b = b[8:]
		if kind == extensionEnd {
			return nil
		}
		if n > int64(len(b)) {
			return malformed("header extension is too long")
		}
		switch kind {
		case extensionBackingFormat:
			h.BackingFormat = string(b[:n])
		case extensionDataFile:
			h.DataFile = true
		}
		padded := (n + 7) &^ 7 // extensions are padded to a multiple of 8 bytes
		b = b[min(padded, int64(len(b))):]
	}
	return nil
}

func (h *QCOW2Header) parseBacking(b []byte) error {
	at := binary.BigEndian.Uint64(b[8:])
	n := uint64(binary.BigEndian.Uint32(b[16:]))
	if at == 0 {
		h.BackingFormat = ""
		return nil
	}
	if n == 0 || n > maxName || at > uint64(len(b)) || n > uint64(len(b))-at {
		return malformed("backing file name is outside the header")
	}
	h.Backing = string(b[at : at+n])
	return nil
}

// Standalone reports whether a file with this header and length is complete, self-contained and
// safe to use as a base image. If not, reason is a predicate such as "has a backing file".
func (h QCOW2Header) Standalone(length int64) (reason string, ok bool) {
	cluster := int64(1) << h.ClusterBits
	// covered is how many bytes of the disk one L1 entry maps. The entry points to a cluster of L2
	// entries, each of which maps one cluster. An L2 entry has 8 bytes, or 16 if it is extended.
	covered := cluster / 8 * cluster
	if h.incompatible&featureExtendedL2 != 0 {
		covered /= 2
	}
	switch {
	case h.Backing != "":
		return "has a backing file; flatten it with qemu-img convert", false
	case h.DataFile:
		return "keeps its data in an external file; convert it with qemu-img convert", false
	case h.Encrypted:
		return "is encrypted; decrypt it with qemu-img convert", false
	case h.Snapshots != 0:
		return "has internal snapshots; convert it with qemu-img convert", false
	case h.incompatible&featureCorrupt != 0:
		return "is marked corrupt; repair it with qemu-img check -r", false
	case h.incompatible&featureDirty != 0:
		return "was not closed properly; repair it with qemu-img check -r", false
	case h.incompatible&^(featureCompression|featureExtendedL2) != 0:
		return "uses unsupported features; convert it with qemu-img convert", false
	case h.Bytes%512 != 0:
		return "has a virtual size that is not a multiple of 512", false
	case h.L1Offset%uint64(cluster) != 0 || int64(h.L1Entries) < (h.Bytes-1)/covered+1:
		return "has an L1 table that is misaligned or too small", false
	case !inside(h.L1Offset, int64(h.L1Entries)*8, length), !inside(h.refcountOffset, int64(h.refcountCluster)*cluster, length):
		return "is truncated", false
	}
	return "", true
}

func inside(at uint64, n, length int64) bool {
	return at > 0 && at <= uint64(length) && n <= length-int64(at)
}

func malformed(what string) error { return fmt.Errorf("%w: %s", ErrQCOW2, what) }

func inspectQCOW2(s *scanner) (Info, error) {
	h, err := ParseQCOW2(s.head)
	if err != nil {
		return Info{}, invalidf("%s; %s", err, copyAgain)
	}
	if reason, ok := h.Standalone(math.MaxInt64); !ok {
		return Info{}, invalidf("the qcow2 file %s", reason)
	}
	s.require(int64(h.refcountOffset) + int64(h.refcountCluster)<<h.ClusterBits)
	return Info{VirtualBytes: h.Bytes, DataBytes: h.Bytes}, errors.Join(checkVirtualSize(h.Bytes), h.scanTables(s))
}

// scanTables requires the file to have the clusters that its tables point to. It skips the L2 tables that
// precede the L1 table, which moves when a disk grows.
func (h QCOW2Header) scanTables(s *scanner) error {
	l1, err := s.at(int64(h.L1Offset), 8*int64(h.L1Entries))
	if err != nil {
		return err
	}
	var tables []int64
	for entry := range slices.Chunk(l1, 8) {
		tables = append(tables, int64(binary.BigEndian.Uint64(entry)&entryOffsetMask))
	}
	firstTable := tables[0]
	if firstTable == 0 {
		s.boot = blankBootArea()
	}
	slices.Sort(tables)
	entryBytes := 8
	if h.incompatible&featureExtendedL2 != 0 {
		entryBytes = 16
	}
	for _, offset := range slices.Compact(tables) {
		if offset == 0 || offset < s.position {
			continue
		}
		table, err := s.at(offset, 1<<h.ClusterBits)
		if err != nil {
			return err
		}
		for entry := range slices.Chunk(table, entryBytes) {
			cluster, _ := h.locateCluster(entry)
			s.require(cluster + 1) // a valid file can end within its last cluster
		}
		if offset == firstTable {
			s.boot = blankBootArea()
			if cluster, e := h.locateCluster(table); cluster != 0 {
				s.locateBootArea(cluster, 1<<h.ClusterBits, e)
			}
		}
	}
	return nil
}

// locateCluster returns the offset that an L2 entry points to, or 0 if the cluster reads as zeros.
func (h QCOW2Header) locateCluster(field []byte) (int64, encoding) {
	entry := binary.BigEndian.Uint64(field)
	compressedOffsetMask := uint64(1)<<(70-h.ClusterBits) - 1
	switch {
	case entry&entryCompressed != 0 && h.incompatible&featureCompression != 0:
		return int64(entry & compressedOffsetMask), encodingZstd
	case entry&entryCompressed != 0:
		return int64(entry & compressedOffsetMask), encodingDeflate
	case entry&entryZeroed != 0:
		return 0, encodingNone
	}
	return int64(entry & entryOffsetMask), encodingNone
}
