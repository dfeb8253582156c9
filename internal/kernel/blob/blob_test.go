package blob

import (
	"bytes"
	"errors"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
)

func expectScan(t *testing.T, s Store, dir string, want map[string]Kind) {
	t.Helper()
	got := map[string]Kind{}
	if err := s.Scan(t.Context(), dir, func(name string, kind Kind) { got[name] = kind }); err != nil || !maps.Equal(got, want) {
		t.Fatalf("Scan = %v, %v; want %v", got, err, want)
	}
}

// testStore is the conformance suite. size is that of the largest blob.
func testStore(t *testing.T, s Store, size int) {
	ctx := t.Context()
	expect := func(key string, want []byte) {
		t.Helper()
		r, err := s.Get(ctx, key)
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		if got, err := io.ReadAll(r); err != nil || !bytes.Equal(got, want) {
			t.Fatalf("%s has %d bytes (%v), want other %d", key, len(got), err, len(want))
		}
	}
	expectKeys := func(want ...string) {
		t.Helper()
		if got, err := s.List(ctx, "a"); err != nil || !slices.Equal(got, want) {
			t.Fatalf("List = %q, %v; want %q", got, err, want)
		}
	}
	expectKeys()
	large := bytes.Repeat([]byte("0123456"), size/7)
	for key, data := range map[string][]byte{"a/large": large, "a/empty": nil, "a/b/nested": {1}, "ab/other": {2}} {
		if err := s.Put(ctx, key, bytes.NewReader(data)); err != nil {
			t.Fatal(err)
		}
		expect(key, data)
	}
	expectScan(t, s, "a", map[string]Kind{"large": Complete, "empty": Complete, "b": Directory})
	expectScan(t, s, "missing", nil)
	for _, failure := range []error{io.ErrUnexpectedEOF, io.ErrClosedPipe} {
		for _, key := range []string{"a/large", "a/new"} {
			if err := s.Put(ctx, key, io.MultiReader(strings.NewReader("partial"), iotest.ErrReader(failure))); err == nil {
				t.Errorf("Put of %s ignored %q", key, failure)
			}
		}
	}
	expect("a/large", large)
	expectKeys("a/empty", "a/large")
	if err := s.Put(ctx, "a/large", strings.NewReader("replaced")); err != nil {
		t.Fatal(err)
	}
	expect("a/large", []byte("replaced"))
	if err := errors.Join(s.Put(ctx, "a/new", bytes.NewReader(large)), s.Move(ctx, "a/new", "c/moved"), s.Move(ctx, "c/moved", "a/large")); err != nil {
		t.Fatal(err)
	}
	expect("a/large", large)
	expectKeys("a/empty", "a/large")
	for _, key := range []string{"a/large", "a/large", "never/stored"} {
		if err := s.Delete(ctx, key); err != nil {
			t.Fatal(err)
		}
		if _, err := s.Get(ctx, key); !errors.Is(err, ErrNotFound) {
			t.Errorf("Get of deleted %s: %v", key, err)
		}
	}
	expectKeys("a/empty")
	for _, key := range []string{"", "../x", "/x", "a//b", "a/.x"} {
		if err := s.Put(ctx, key, strings.NewReader("x")); err == nil {
			t.Errorf("Put accepted the key %q", key)
		}
	}
}

func TestDir(t *testing.T) { testStore(t, Dir(filepath.Join(t.TempDir(), "blobs")), 1<<20) }

func TestDirDeletesInterruptedPut(t *testing.T) {
	d := Dir(t.TempDir())
	_, partial, _ := d.paths("a/key")
	if err := errors.Join(createDir(filepath.Dir(partial)), os.WriteFile(partial, nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	expectScan(t, d, "a", map[string]Kind{"key": Partial})
	if err := d.Delete(t.Context(), "a/key"); err != nil {
		t.Fatal(err)
	}
	if entries, _ := os.ReadDir(filepath.Dir(partial)); len(entries) > 0 {
		t.Errorf("%v remains", entries)
	}
}

func TestS3RejectsInvalidURLs(t *testing.T) {
	for _, u := range []string{"s3://bucket/x", "https://host", "https://key:secret@host/bucket", "host/bucket", "https://host/bucket/../x"} {
		if _, err := NewS3(S3Config{URL: u}); err == nil {
			t.Errorf("NewS3 accepted %s", u)
		}
	}
}
