// Package qcow2 parses qcow2 headers, creates empty overlays, and runs qemu-img or qemu-nbd for other
// operations.
package qcow2

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"

	"freehold.dev/freehold/internal/metal/image"
)

var (
	// ErrFormat means that a file is not valid qcow2 or uses an unsupported version.
	ErrFormat = errors.New("invalid qcow2 file")

	magic = []byte("QFI\xfb")
)

// Incompatible feature bits.
const (
	featureDirty = 1 << iota
	featureCorrupt
	featureDataFile
	featureCompression
	featureExtendedL2
)

// Header extensions.
const (
	extensionEnd           = 0
	extensionBackingFormat = 0xE2792ACA
	extensionDataFile      = 0x44415441
)

const (
	headerV2      = 72
	headerV3      = 104
	maxName       = 1023
	minCluster    = 9
	maxCluster    = 21
	maxHeaderRead = 64 << 10
)

// Header is a parsed qcow2 header.
type Header struct {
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

	incompatible               uint64
	l1Entries, refcountCluster uint32
	l1Offset, refcountOffset   uint64
}

// IsQCOW2 reports whether data starts with the magic number of qcow2, which qcow version 1 shares.
func IsQCOW2(data []byte) bool { return bytes.HasPrefix(data, magic) }

// Read reads the header of the file at path.
func Read(path string) (Header, error) {
	f, err := os.Open(path)
	if err != nil {
		return Header{}, err
	}
	defer f.Close()
	data := make([]byte, maxHeaderRead)
	n, err := f.ReadAt(data, 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return Header{}, err
	}
	return Parse(data[:n])
}

// Parse parses a header from the first 64 KiB of a file. Errors wrap ErrFormat.
func Parse(b []byte) (Header, error) {
	if !IsQCOW2(b) {
		return Header{}, ErrFormat
	}
	if len(b) < headerV2 {
		return Header{}, malformed("truncated header")
	}
	u32, u64 := binary.BigEndian.Uint32, binary.BigEndian.Uint64
	h := Header{
		Version: int(u32(b[4:])), ClusterBits: int(u32(b[20:])), Bytes: int64(u64(b[24:])),
		Encrypted: u32(b[32:]) != 0, Snapshots: int(u32(b[60:])),
		l1Entries: u32(b[36:]), l1Offset: u64(b[40:]),
		refcountOffset: u64(b[48:]), refcountCluster: u32(b[56:]),
	}
	length := uint32(headerV2)
	switch h.Version {
	case 2:
	case 3:
		if len(b) < headerV3 {
			return Header{}, malformed("truncated header")
		}
		h.incompatible = u64(b[72:])
		length = u32(b[100:])
		if length < headerV3 || length%8 != 0 || int(length) > len(b) {
			return Header{}, malformed("invalid header length")
		}
	default:
		return Header{}, malformed(fmt.Sprintf("unsupported version %d, expected 2 or 3", uint32(h.Version)))
	}
	if h.ClusterBits < minCluster || h.ClusterBits > maxCluster {
		return Header{}, malformed("invalid cluster size")
	}
	if h.Bytes <= 0 {
		return Header{}, malformed("invalid virtual size")
	}
	h.DataFile = h.incompatible&featureDataFile != 0
	if err := h.parseExtensions(b[length:]); err != nil {
		return Header{}, err
	}
	return h, h.parseBacking(b)
}

// parseExtensions reads header extensions up to the end marker or the end of the first cluster.
func (h *Header) parseExtensions(b []byte) error {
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

func (h *Header) parseBacking(b []byte) error {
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
func (h Header) Standalone(length int64) (reason string, ok bool) {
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
	case h.l1Offset%uint64(cluster) != 0 || int64(h.l1Entries) < (h.Bytes-1)/covered+1:
		return "has an L1 table that is misaligned or too small", false
	case !inside(h.l1Offset, int64(h.l1Entries)*8, length), !inside(h.refcountOffset, int64(h.refcountCluster)*cluster, length):
		return "is truncated", false
	}
	return "", true
}

// Empty reports whether a file with this header and length is as [Create] has left it.
func (h Header) Empty(length int64) bool {
	const cluster = 1 << overlayClusterBits
	l1End := int64(h.l1Offset) + int64(h.l1Entries)*8
	return h.ClusterBits == overlayClusterBits && h.l1Offset == 3*cluster && length-l1End < cluster
}

func inside(at uint64, n, length int64) bool {
	return at > 0 && at <= uint64(length) && n <= length-int64(at)
}

func malformed(what string) error { return fmt.Errorf("%w: %s", ErrFormat, what) }

// overlayClusterBits selects QEMU's default cluster size of 64 KiB.
const overlayClusterBits = 16

// Create writes an empty disk to path, which must not exist. If backing is set, the disk is an
// overlay on that file. If f is not nil, it is called before anything is written. The caller must
// sync the directory.
func Create(path string, bytes int64, backing string, format image.Format, f func(*os.File) error) (err error) {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	defer func() {
		if err = errors.Join(err, file.Close()); err != nil {
			_ = os.Remove(path)
		}
	}()
	if f != nil {
		if err := f(file); err != nil {
			return err
		}
	}
	head, length := layout(bytes, backing, string(format))
	if _, err := file.Write(head); err != nil {
		return err
	}
	if err := file.Truncate(length); err != nil {
		return err
	}
	return file.Sync()
}

// layout returns the initial bytes and total length of an empty disk: the header, the refcount
// table, one refcount block, and an all-zero L1 table that is left as a hole.
func layout(bytes int64, backing, format string) (head []byte, length int64) {
	const cluster = 1 << overlayClusterBits
	const covered = cluster / 8 * cluster // bytes of the disk that one L1 entry maps
	entries := (bytes-1)/covered + 1
	l1Clusters := (entries*8-1)/cluster + 1
	clusters := 3 + l1Clusters

	head = make([]byte, 3*cluster)
	u16 := binary.BigEndian.PutUint16
	u32 := binary.BigEndian.PutUint32
	u64 := binary.BigEndian.PutUint64
	copy(head, magic)
	u32(head[4:], 3)                   // version
	u32(head[20:], overlayClusterBits) // cluster_bits
	u64(head[24:], uint64(bytes))      // size
	u32(head[36:], uint32(entries))    // l1_size
	u64(head[40:], 3*cluster)          // l1_table_offset
	u64(head[48:], cluster)            // refcount_table_offset
	u32(head[56:], 1)                  // refcount_table_clusters
	u32(head[96:], 4)                  // refcount_order: 16-bit refcounts
	u32(head[100:], headerV3)          // header_length
	if backing != "" {
		at := headerV3
		u32(head[at:], extensionBackingFormat)
		u32(head[at+4:], uint32(len(format)))
		copy(head[at+8:], format)
		at += 8 + (len(format)+7)&^7 + 8 // includes the end marker
		copy(head[at:], backing)
		u64(head[8:], uint64(at))            // backing_file_offset
		u32(head[16:], uint32(len(backing))) // backing_file_size
	}
	// Point the refcount table at the refcount block, and mark every cluster of the file as used.
	u64(head[cluster:], 2*cluster)
	for i := range clusters {
		u16(head[2*cluster+2*i:], 1)
	}
	return head, clusters * cluster
}
