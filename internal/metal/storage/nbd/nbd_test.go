package nbd

import (
	"bytes"
	"encoding/binary"
	"io"
	"slices"
	"testing"

	"freehold.dev/freehold/internal/kernel/extent"
)

func pack(values ...any) (b []byte) {
	for _, v := range values {
		b, _ = binary.Append(b, binary.BigEndian, v)
	}
	return b
}

// transcript returns what a server sends for a disk that holds "disk".
func transcript() []byte {
	option := func(option, reply uint32, payload ...any) []byte {
		return pack(uint64(optionReplyMagic), option, reply, uint32(len(pack(payload...))), pack(payload...))
	}
	chunk := func(cookie uint64, chunkType uint16, payload ...any) []byte {
		return pack(uint32(structuredMagic), uint16(flagDone), chunkType, cookie, uint32(len(pack(payload...))), pack(payload...))
	}
	return slices.Concat(
		pack(uint64(serverMagic), uint64(optionMagic), uint16(fixedNewstyle)),
		option(optionStructuredReply, replyAck),
		option(optionSetMetaContext, replyMetaContext, uint32(0), []byte(allocationContext)), option(optionSetMetaContext, replyAck),
		option(optionGo, replyInfo, uint16(infoExport), uint64(4), uint16(0)), option(optionGo, replyAck),
		chunk(1, chunkBlockStatus, []uint32{0, 4, 0}),
		chunk(2, chunkData, uint64(0), []byte("disk")),
		chunk(3, chunkData, uint64(0), []byte("disk")))
}

func replay(t *testing.T, fromServer []byte) (data []byte, _ error) {
	const size = 1 << 20
	c, err := Connect(struct {
		io.Reader
		io.Writer
	}{bytes.NewReader(fromServer), io.Discard}, "", "")
	if err != nil {
		return nil, err
	}
	disk := Disk{Data: c, Maps: []*Client{c}, SendBuffer: replyCost}
	var end int64
	for e, err := range disk.Extents(size) {
		if err != nil {
			return nil, err
		}
		if e.Offset < end || e.End() > size || (e.Offset|e.Length)%extent.BlockSize != 0 {
			t.Fatalf("invalid extent of %d bytes at offset %d", e.Length, e.Offset)
		}
		end = e.End()
		data = append(data, e.Data...)
	}
	return data, nil
}

func TestServerThatDiesCausesAnError(t *testing.T) {
	whole := transcript()
	if data, err := replay(t, whole); err != nil || string(bytes.TrimRight(data, "\x00")) != "disk" {
		t.Fatalf("got %.10q, %v", data, err)
	}
	for n := range whole {
		if _, err := replay(t, whole[:n]); err == nil {
			t.Errorf("the first %d bytes were taken for a whole disk", n)
		}
	}
}

func FuzzServer(f *testing.F) {
	f.Add(transcript())
	f.Fuzz(func(t *testing.T, fromServer []byte) { replay(t, fromServer) })
}
