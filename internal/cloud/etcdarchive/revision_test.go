package etcdarchive

import (
	"bytes"
	"errors"
	"io"
	"slices"
	"testing"
	"testing/iotest"
	"time"
)

func advance(snapshot io.Reader, now time.Time, skipped func(error)) ([]byte, error) {
	advanced, err := AdvanceRevision(snapshot, now, skipped)
	if err != nil {
		return nil, err
	}
	return io.ReadAll(advanced)
}

func TestAdvanceRevisionPassesOnWhatItCannotChange(t *testing.T) {
	snapshot, err := io.ReadAll(FromDatabase(bytes.NewReader(append(realDatabase(t), make([]byte, 4*maxPageSize)...))))
	if err != nil {
		t.Fatal(err)
	}
	var cause error
	got, err := advance(iotest.HalfReader(bytes.NewReader(snapshot)), time.Now(), func(err error) { cause = err })
	if err != nil || cause == nil || !bytes.Equal(got, snapshot) {
		t.Errorf("got %d of %d bytes, error %v and cause %v", len(got), len(snapshot), err, cause)
	}
	// A new checksum must not hide that the old one was wrong.
	for _, size := range []int{100, len(snapshot) / 2, len(snapshot)} {
		damaged := io.MultiReader(bytes.NewReader(snapshot[:size]), iotest.ErrReader(ErrCorrupt))
		if _, err := advance(damaged, time.Now(), func(error) {}); !errors.Is(err, ErrCorrupt) {
			t.Errorf("after %d bytes: got %v", size, err)
		}
	}
}

func FuzzMarkCompacted(f *testing.F) {
	root := leaf{header: make([]byte, pageHeaderSize)}
	root.header[flagsOffset] = leafPageFlag
	root.put(metaBucket, append(make([]byte, bucketHeaderSize), root.header...))
	f.Add(root.encode())
	f.Add(append(root.encode(), make([]byte, 100)...))
	f.Fuzz(func(t *testing.T, original []byte) {
		page := slices.Clone(original)
		if err := markCompacted(page, 1); err != nil {
			if !bytes.Equal(page, original) {
				t.Errorf("the page was changed although %v", err)
			}
		} else if _, err := parseLeaf(page); err != nil {
			t.Error(err)
		}
	})
}
