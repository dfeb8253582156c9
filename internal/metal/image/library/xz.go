package library

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"math/bits"
	"os"

	"github.com/ulikunitz/xz"

	"freehold.dev/freehold/internal/metal/fsutil"
	"freehold.dev/freehold/internal/metal/image"
)

const (
	xzMaxBlockHeader = 1024
	xzLZMA2          = 0x21
	// xzMaxDictionary is maxWindow, encoded as an LZMA2 dictionary size. xz -9 uses a dictionary of half
	// that size.
	xzMaxDictionary = 30
)

func newXZReader(ctx context.Context, src *os.File) (io.Reader, error) {
	open := func() *bufio.Reader {
		return bufio.NewReader(contextReader{ctx, io.NewSectionReader(src, 0, math.MaxInt64)})
	}
	if err := checkXZ(open()); err != nil {
		return nil, err
	}
	r, err := xz.NewReader(open())
	if err != nil {
		return nil, errCorrupt
	}
	return r, nil
}

// checkXZ makes two checks that the decoder lacks. The decoder allocates any dictionary that a block
// declares, up to 4 GiB, and accepts a file that ends between two blocks. Block headers are aligned to
// four bytes and have a checksum, so they can be found without trusting the rest of the file.
func checkXZ(r *bufio.Reader) error {
	for offset, complete := 0, false; ; offset += 4 {
		b, err := r.Peek(xzMaxBlockHeader)
		switch {
		case err != nil && err != io.EOF:
			return fmt.Errorf("read xz file: %w", fsutil.StripPath(err))
		case len(b) == 0 && complete:
			return nil
		case len(b) < 4:
			return errCorrupt
		}
		if binary.LittleEndian.Uint32(b) != 0 { // not padding
			complete = bytes.HasPrefix(b[2:], []byte("YZ")) // the magic bytes that end a stream
		}
		filter, dictionary, ok := parseXZBlockHeader(b)
		if ok && filter == xzLZMA2 && dictionary > xzMaxDictionary {
			return fmt.Errorf("%w: xz dictionary exceeds %d MiB", image.ErrIntegrity, maxWindow>>20)
		}
		if ok && filter != xzLZMA2 && offset == xz.HeaderLen {
			return fmt.Errorf("%w: xz filters other than LZMA2 are not supported", image.ErrIntegrity)
		}
		_, _ = r.Discard(4)
	}
}

// parseXZBlockHeader returns the ID and first property of the first filter, if b starts with a
// block header.
func parseXZBlockHeader(b []byte) (filter uint64, property byte, ok bool) {
	const reservedFlags, sizeFlags = 0x3c, 0xc0
	size := int(b[0]) * 4 // without the checksum
	if size == 0 || len(b) < size+4 || b[1]&reservedFlags != 0 {
		return 0, 0, false
	}
	if crc32.ChecksumIEEE(b[:size]) != binary.LittleEndian.Uint32(b[size:]) {
		return 0, 0, false
	}
	r := bytes.NewReader(b[2:size])
	// The filter's ID follows the optional sizes. The decoder rejects malformed fields.
	for range bits.OnesCount8(b[1]&sizeFlags) + 1 {
		filter, _ = binary.ReadUvarint(r)
	}
	_, _ = r.ReadByte() // size of the properties
	property, _ = r.ReadByte()
	return filter, property, true
}

// contextReader interrupts a decoder that consumes input without producing output.
type contextReader struct {
	ctx context.Context
	io.Reader
}

func (r contextReader) Read(b []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.Reader.Read(b)
}
