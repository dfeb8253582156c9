package metal

import (
	"bytes"
	"compress/gzip"
	"testing"
)

func compress(text string) []byte {
	var data bytes.Buffer
	w := gzip.NewWriter(&data)
	_, _ = w.Write([]byte(text)) // a buffer does not fail
	_ = w.Close()
	return data.Bytes()
}

func TestOpenRecord(t *testing.T) {
	const text = `{"id": "a", "vm": {"version": 7, "spec": {}}, "state": {}}`
	intact := compress(text)
	header, got, err := OpenRecord(intact, "a")
	if err != nil || header.VM.Format != 7 || string(got) != text {
		t.Errorf("got %+v, %q and %v", header, got, err)
	}
	wrongChecksum := bytes.Clone(intact)
	wrongChecksum[len(intact)-8]++
	for name, data := range map[string][]byte{
		"empty":          nil,
		"not compressed": []byte(text),
		"truncated":      intact[:len(intact)-1],
		"wrong checksum": wrongChecksum,
		"not JSON":       compress(text + "}"),
		"another VM":     compress(`{"id": "b", "vm": {"version": 7}}`),
	} {
		if _, _, err := OpenRecord(data, "a"); err == nil {
			t.Errorf("%s: got no error", name)
		}
	}
}
