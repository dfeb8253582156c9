// Package qcow2 reads qcow2 headers, creates empty overlays, and runs qemu-img or qemu-nbd for other
// operations.
package qcow2

import (
	"encoding/binary"
	"errors"
	"io"
	"os"

	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/metal/image"
)

// ErrFormat means that a file is not valid qcow2 or uses an unsupported version.
var ErrFormat = diskimage.ErrQCOW2

const (
	headerV3      = 104
	maxHeaderRead = 64 << 10
	// extensionBackingFormat is the header extension that names the format of the backing file.
	extensionBackingFormat = 0xE2792ACA
)

// Header is a parsed qcow2 header.
type Header struct{ diskimage.QCOW2Header }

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
	h, err := diskimage.ParseQCOW2(data[:n])
	return Header{h}, err
}

// Empty reports whether a file with this header and length is as [Create] has left it.
func (h Header) Empty(length int64) bool {
	const cluster = 1 << overlayClusterBits
	l1End := int64(h.L1Offset) + int64(h.L1Entries)*8
	return h.ClusterBits == overlayClusterBits && h.L1Offset == 3*cluster && length-l1End < cluster
}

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
	copy(head, diskimage.QCOW2Magic)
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
