package metal

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
)

// RecordFormatKey is the key in [HostInfo.Versions] for the format of a [RecordObject]. A host reads only that format.
const RecordFormatKey = "record_format"

// maxRecordBytes has room for the largest state of each restore point.
const maxRecordBytes = 256 << 20

// RecordHeader is the part of a [RecordObject] that all formats have in common.
type RecordHeader struct {
	// ID is the VM's ID.
	ID string `json:"id"`
	VM struct {
		// Format is the version of the rest of the record.
		Format int `json:"version"`
	} `json:"vm"`
}

// OpenRecord decompresses the [RecordObject] of the VM with the given ID, and returns its header and its JSON text. It
// returns an error if the record is damaged, is too large or belongs to another VM.
func OpenRecord(data []byte, id string) (header RecordHeader, text []byte, _ error) {
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err == nil {
		text, err = io.ReadAll(io.LimitReader(r, maxRecordBytes+1)) // the checksum is at the end
	}
	if err != nil {
		return header, nil, fmt.Errorf("decompress it: %w", err)
	}
	if len(text) > maxRecordBytes {
		return header, nil, fmt.Errorf("it is larger than %d MiB", maxRecordBytes>>20)
	}
	if err := json.Unmarshal(text, &header); err != nil {
		return header, nil, fmt.Errorf("decode it: %w", err)
	}
	if header.ID != id {
		return header, nil, errors.New("it does not belong to this virtual machine")
	}
	return header, text, nil
}
