package images

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"io"

	"github.com/klauspost/compress/zstd"
	"github.com/ulikunitz/xz/lzma"
)

const (
	// headBytes covers the first block of every supported compression format.
	headBytes = 256 << 10
	// diskHeaderBytes covers a qcow2 header, or the first two sectors of a raw disk.
	diskHeaderBytes = 1024
	// maxWindow bounds a decoder's memory. Hosts have the same limit.
	maxWindow = 128 << 20
	// maxDiskBytes is the largest plausible size in a disk header.
	maxDiskBytes = 1 << 50
)

// headWriter keeps the first headBytes of its input, and counts all of it.
type headWriter struct {
	data  []byte
	total int64
}

func (h *headWriter) Write(p []byte) (int, error) {
	h.data = append(h.data, p[:min(len(p), headBytes-len(h.data))]...)
	h.total += int64(len(p))
	return len(p), nil
}

// diskMiB returns the size of the disk in a file that starts with head, or 0 if it is unknown. The
// result for a compressed raw disk is a lower bound.
func diskMiB(head []byte, fileSize int64) int64 {
	header, size := decompressHead(head, uint64(fileSize))
	switch {
	case len(header) >= 32 && string(header[:4]) == "QFI\xfb":
		size = binary.BigEndian.Uint64(header[24:]) // the virtual size in a qcow2 header
	case size == 0 && len(header) >= 552 && string(header[512:520]) == "EFI PART":
		// The GPT header in the second sector points to its backup, which is in the last sector.
		const sectorSize = 512
		lastSector := binary.LittleEndian.Uint64(header[544:])
		size = (lastSector + 1) * sectorSize
	}
	if size > maxDiskBytes {
		return 0
	}
	return int64((size + 1<<20 - 1) >> 20)
}

// decompressHead returns the start of a file's decompressed data, and the size of all that data, or 0
// if the size is unknown.
func decompressHead(head []byte, fileSize uint64) (header []byte, size uint64) {
	var (
		r     io.Reader
		err   error
		frame zstd.Header
	)
	switch {
	case bytes.HasPrefix(head, []byte{0x1f, 0x8b}):
		r, err = gzip.NewReader(bytes.NewReader(head))
	case bytes.HasPrefix(head, []byte("\xfd7zXZ\x00")):
		// The xz reader would allocate any dictionary that the file declares, up to 4 GiB. Skip the
		// stream header and the block header instead, and decode with a small dictionary.
		const streamHeader = 12
		if len(head) <= streamHeader {
			return nil, 0
		}
		blockHeader := 4 * (int(head[streamHeader]) + 1) // its first byte encodes its length
		start := min(len(head), streamHeader+blockHeader)
		r, err = lzma.Reader2Config{DictCap: 4 << 20}.NewReader2(bytes.NewReader(head[start:]))
	case frame.Decode(head) == nil:
		z, err := newZstdReader(bytes.NewReader(head))
		if err != nil {
			return nil, 0
		}
		defer z.Close()
		r, size = z, frame.FrameContentSize
	default:
		return head, fileSize
	}
	if err != nil {
		return nil, 0
	}
	header, _ = io.ReadAll(io.LimitReader(r, diskHeaderBytes)) // a host reports a corrupt file
	return header, size
}

func newZstdReader(r io.Reader) (*zstd.Decoder, error) {
	return zstd.NewReader(r, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true), zstd.WithDecoderMaxWindow(maxWindow))
}
