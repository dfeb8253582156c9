package diskimage

import (
	"bytes"
	"context"
	"io"

	"github.com/klauspost/compress/flate"
)

type encoding int

const (
	encodingNone encoding = iota
	encodingDeflate
	encodingZstd
)

// bootArea is the part of a file that holds the start of the guest's disk. The zero value is unknown.
type bootArea struct {
	offset, length int64
	encoding       encoding
	data           []byte
}

// blankBootArea is that of a disk whose first block is not allocated.
func blankBootArea() bootArea { return bootArea{data: make([]byte, BootProbeBytes)} }

// collect keeps the part of p that continues the area. position is the offset of p in the file.
func (a *bootArea) collect(p []byte, position int64) {
	from := a.offset + int64(len(a.data)) - position
	to := min(a.offset+a.length-position, int64(len(p)))
	if from >= 0 && from < to {
		a.data = append(a.data, p[from:to]...)
	}
}

// unbootable reports whether enough of the area is known to rule out a boot loader.
func (a *bootArea) unbootable(ctx context.Context) bool {
	var r io.Reader = bytes.NewReader(a.data)
	switch a.encoding {
	case encodingNone:
	case encodingDeflate:
		r = flate.NewReader(r)
	case encodingZstd:
		plain, err := Decompress(ctx, r)
		if err != nil {
			return false
		}
		defer plain.Close()
		r = plain
	}
	start := make([]byte, BootProbeBytes)
	_, err := io.ReadFull(r, start)
	return err == nil && DetectFirmware(start) == ""
}
