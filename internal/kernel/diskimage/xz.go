package diskimage

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"
	"math/bits"

	"github.com/ulikunitz/xz"
)

const (
	xzMaxBlockHeader = 1024
	xzLZMA2          = 0x21
	// xzMaxDictionary is maxWindow, encoded as an LZMA2 dictionary size. xz -9 uses a dictionary of half
	// that size.
	xzMaxDictionary = 30
)

// xzGuard makes two checks that the decoder lacks. The decoder allocates any dictionary that a block
// declares, up to 4 GiB, and accepts a file that ends between two blocks. Block headers are aligned to
// four bytes and have a checksum, so they can be found without trusting the rest of the file.
type xzGuard struct {
	source *bufio.Reader
	// checked is the part of the source's buffer that the decoder may read, and offset is where it ends.
	checked  []byte
	offset   int64
	complete bool
	err      error
}

func (g *xzGuard) Read(p []byte) (int, error) {
	if len(g.checked) == 0 && g.err == nil {
		g.err = g.checkMore()
	}
	n := copy(p, g.checked)
	g.checked = g.checked[n:]
	return n, g.err
}

func (g *xzGuard) checkMore() error {
	data, err := g.source.Peek(bufferBytes)
	n := len(data)
	switch {
	case err == nil:
		n -= xzMaxBlockHeader // a header that starts there may be incomplete
	case !errors.Is(err, io.EOF):
		return err
	case n == 0 && g.complete:
		return io.EOF
	case n == 0 || n%4 != 0:
		return errCompression
	}
	for i := 0; i < n; i += 4 {
		if le32(data[i:]) != 0 { // not padding
			g.complete = hasAt(data, i+2, "YZ") // the magic bytes that end a stream
		}
		filter, dictionary, ok := parseXZBlockHeader(data[i:])
		if ok && filter == xzLZMA2 && dictionary > xzMaxDictionary {
			return invalidf("xz dictionary exceeds %d MiB; compress the file with the default settings", maxWindow>>20)
		}
		if ok && filter != xzLZMA2 && g.offset+int64(i) == xz.HeaderLen {
			return invalidf("xz filters other than LZMA2 are not supported; compress the file with the default settings")
		}
	}
	g.checked = data[:n]
	g.offset += int64(n)
	_, err = g.source.Discard(n)
	return err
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
