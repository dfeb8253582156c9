package etcdarchive

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestArchive(t *testing.T) {
	dir, ctx := t.TempDir(), t.Context()
	a := &Archive{Blobs: blob.Dir(dir), DeriveKey: func(use string) []byte { return []byte(use) }}
	data := bytes.Repeat([]byte("a secret"), 20000)
	sum, emptySum := sha256.Sum256(data), sha256.Sum256(nil)
	snapshot := append(data, sum[:]...)

	for _, bad := range [][]byte{nil, emptySum[:], data, snapshot[:len(snapshot)-1], snapshot[1:]} {
		if err := a.Put(ctx, "bad", bytes.NewReader(bad)); !errors.Is(err, ErrCorrupt) {
			t.Errorf("Put of %d invalid bytes: %v", len(bad), err)
		}
	}
	if err := a.Put(ctx, "bad", io.MultiReader(bytes.NewReader(data), iotest.ErrReader(io.ErrUnexpectedEOF))); err == nil {
		t.Error("Put ignored a read error")
	}
	if entries, _ := os.ReadDir(dir); len(entries) > 0 {
		t.Errorf("failed puts left %v", entries)
	}

	if err := a.Put(ctx, "good", iotest.DataErrReader(bytes.NewReader(snapshot))); err != nil {
		t.Fatal(err)
	}
	var got bytes.Buffer
	if _, err := a.Copy(ctx, &got, "good"); err != nil || !bytes.Equal(got.Bytes(), snapshot) {
		t.Fatalf("read %d of %d bytes: %v", got.Len(), len(snapshot), err)
	}
	rotated := &Archive{Blobs: a.Blobs, DeriveKey: func(string) []byte { return []byte("new") }}
	if _, err := rotated.Copy(ctx, io.Discard, "good"); err == nil {
		t.Error("another key decrypts the snapshot")
	}
	rotated.RetiredKeys = func(use string) [][]byte { return [][]byte{[]byte("intermediate"), a.DeriveKey(use)} }
	if _, err := rotated.Copy(ctx, io.Discard, "good"); err != nil {
		t.Errorf("after two rotations: %v", err)
	}
	stored, _ := os.ReadFile(filepath.Join(dir, "good"))
	if bytes.Contains(stored, []byte("a secret")) {
		t.Error("the blob is not encrypted")
	}
	flipped := slices.Clone(stored)
	flipped[len(flipped)/2] ^= 1
	for _, c := range []struct {
		key  string
		data []byte
	}{{"good", nil}, {"good", stored[:len(stored)-1]}, {"good", flipped}, {"moved", stored}} {
		os.WriteFile(filepath.Join(dir, c.key), c.data, 0o600)
		if _, err := a.Copy(ctx, io.Discard, c.key); !errors.Is(err, ErrCorrupt) {
			t.Errorf("damaged blob %s of %d bytes: %v", c.key, len(c.data), err)
		}
	}
}

func TestTransferIsCanceled(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		hang := func(ctx context.Context, _ io.Writer) error { <-ctx.Done(); return ctx.Err() }
		if err := Transfer(t.Context(), func(int64) error { return nil }, hang); !strings.Contains(err.Error(), "no progress") {
			t.Errorf("stalled transfer: %v", err)
		}
		if err := Transfer(t.Context(), func(int64) error { return io.ErrClosedPipe }, hang); !errors.Is(err, io.ErrClosedPipe) {
			t.Errorf("failed report: %v", err)
		}
	})
}
