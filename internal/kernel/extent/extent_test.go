package extent_test

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/kernel/extent"
)

const (
	block    = extent.BlockSize
	diskSize = 128 * block
)

// encode returns a stream of extents that ends with failure, unless that is nil.
func encode(failure error, extents ...extent.Extent) []byte {
	var stream bytes.Buffer
	extent.Encode(&stream, func(yield func(extent.Extent, error) bool) {
		for _, e := range extents {
			yield(e, nil)
		}
		if failure != nil {
			yield(extent.Extent{}, failure)
		}
	})
	return stream.Bytes()
}

func recode(stream []byte) ([]byte, error) {
	var out bytes.Buffer
	err := extent.Encode(&out, extent.Decode(bytes.NewReader(stream), diskSize))
	return out.Bytes(), err
}

func TestOnlyAWholeStreamIsComplete(t *testing.T) {
	stream := encode(nil, extent.Extent{Length: block}, extent.Extent{Offset: diskSize - block, Length: block, Data: bytes.Repeat([]byte{7}, block)})
	if got, err := recode(stream); err != nil || !bytes.Equal(got, stream) {
		t.Fatalf("the stream changed: %v", err)
	}
	for _, n := range []int{0, 1, 17, 34, 35, 34 + block, len(stream) - 1} {
		if _, err := recode(stream[:n]); !errors.Is(err, io.ErrUnexpectedEOF) {
			t.Errorf("first %d bytes: got %v, want ErrUnexpectedEOF", n, err)
		}
	}
}

func TestReaderGetsTheSendersError(t *testing.T) {
	for _, failure := range []error{io.EOF, errors.New(""), errors.New(strings.Repeat("long", 5000))} {
		_, err := recode(encode(failure))
		if err == nil || !strings.HasPrefix("the sender failed: "+failure.Error(), err.Error()) {
			t.Errorf("sent %.20q, got %.50v", failure, err)
		}
	}
}

func TestMalformedStreams(t *testing.T) {
	for name, extents := range map[string][]extent.Extent{
		"empty":            {{}},
		"unaligned offset": {{Offset: 512, Length: block}},
		"unaligned length": {{Length: 512}},
		"negative offset":  {{Offset: -block, Length: block}},
		"past the end":     {{Offset: diskSize, Length: block}},
		"overflow":         {{Offset: 1 << 62, Length: 1 << 62}},
		"overlap":          {{Length: 2 * block}, {Offset: block, Length: block}},
		"too much data":    {{Length: extent.MaxData + block, Data: []byte{1}}},
	} {
		if _, err := recode(encode(nil, extents...)); !errors.Is(err, extent.ErrMalformed) {
			t.Errorf("%s: got %v, want ErrMalformed", name, err)
		}
	}
}

func FuzzDecode(f *testing.F) {
	f.Add(encode(nil, extent.Extent{Length: block}, extent.Extent{Offset: 4 * block, Length: block}))
	f.Add(encode(io.EOF, extent.Extent{Length: block, Data: make([]byte, block)}))
	f.Fuzz(func(t *testing.T, stream []byte) {
		var end int64
		for e, err := range extent.Decode(bytes.NewReader(stream), diskSize) {
			if err != nil {
				return
			}
			inside := e.Offset >= end && e.End() > e.Offset && e.End() <= diskSize
			if !inside || (e.Data != nil && int64(len(e.Data)) != e.Length) {
				t.Fatalf("invalid extent of %d bytes at offset %d", e.Length, e.Offset)
			}
			end = e.End()
		}
	})
}
