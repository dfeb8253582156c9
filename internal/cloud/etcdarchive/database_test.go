package etcdarchive

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"errors"
	"io"
	"os"
	"slices"
	"testing"
	"testing/iotest"

	"freehold.dev/freehold/internal/kernel/blob"
)

// realDatabase returns a file that bbolt 1.4.3 wrote. Six of its eight pages are in use.
func realDatabase(t *testing.T) []byte {
	compressed, err := os.ReadFile("testdata/bbolt.db.gz")
	if err != nil {
		t.Fatal(err)
	}
	r, err := gzip.NewReader(bytes.NewReader(compressed))
	if err != nil {
		t.Fatal(err)
	}
	db, err := io.ReadAll(r)
	if err != nil {
		t.Fatal(err)
	}
	return db
}

func TestFromDatabase(t *testing.T) {
	withChecksum := func(data []byte) []byte {
		sum := sha256.Sum256(data)
		return slices.Concat(data, sum[:])
	}
	flip := func(data []byte, offsets ...int) []byte {
		data = slices.Clone(data)
		for _, i := range offsets {
			data[i] ^= 1
		}
		return data
	}
	db := realDatabase(t)
	snapshot, torn := withChecksum(db), flip(db, 40)
	a := &Archive{Blobs: blob.Dir(t.TempDir()), DeriveKey: func(use string) []byte { return []byte(use) }}
	for name, c := range map[string]struct{ file, want []byte }{
		"database":               {db, snapshot},
		"snapshot":               {snapshot, snapshot},
		"one damaged meta page":  {torn, withChecksum(torn)},
		"two damaged meta pages": {flip(db, 40, 4096+40), nil},
		"empty":                  {nil, nil},
		"another kind of file":   {withChecksum(make([]byte, 8192)), nil},
		"cut between pages":      {db[:5*4096], nil},
		"cut in the checksum":    {snapshot[:len(snapshot)-1], nil},
		"modified snapshot":      {flip(snapshot, 20000), nil},
	} {
		err := a.Put(t.Context(), "key", FromDatabase(iotest.DataErrReader(bytes.NewReader(c.file))))
		if c.want == nil {
			if !errors.Is(err, ErrCorrupt) {
				t.Errorf("%s: got %v, want ErrCorrupt", name, err)
			}
			continue
		}
		var got bytes.Buffer
		_, errCopy := a.Copy(t.Context(), &got, "key")
		if err := errors.Join(err, errCopy); err != nil || !bytes.Equal(got.Bytes(), c.want) {
			t.Errorf("%s: stored %d bytes, want %d: %v", name, got.Len(), len(c.want), err)
		}
	}
}
