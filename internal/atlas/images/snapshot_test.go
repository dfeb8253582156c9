package images

import (
	"bytes"
	"io"
	"testing"

	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/kernel/extent"
)

func TestCompressDiskFillsGaps(t *testing.T) {
	const size, block = 1 << 20, extent.BlockSize
	want := make([]byte, size)
	copy(want[3*block:], "data")
	extents := func(yield func(extent.Extent, error) bool) {
		_ = yield(extent.Extent{Offset: block, Length: block}, nil) && yield(extent.Extent{Offset: 3 * block, Length: block, Data: want[3*block : 4*block]}, nil)
	}
	var compressed bytes.Buffer
	if err := compressDisk(&compressed, extents, size); err != nil {
		t.Fatal(err)
	}
	z := must(diskimage.Decompress(t.Context(), &compressed))
	defer z.Close()
	if !bytes.Equal(must(io.ReadAll(z)), want) {
		t.Error("the disk differs")
	}
}
