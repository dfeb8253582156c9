//go:build integration

package qcow2_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"path/filepath"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
)

func TestExtentsRoundTrip(t *testing.T) {
	t.Parallel()
	const size = 1 << 40
	self := currentUser()
	data := make([]byte, extent.MaxData)
	rand.Read(data)
	clear(data[extent.BlockSize : 3*extent.BlockSize])
	offsets := []int64{0, 1<<30 - extent.MaxData, 1 << 30, size - extent.MaxData}
	write := func(path string) error {
		if err := qcow2.Create(path, size, "", "", nil); err != nil {
			t.Fatal(err)
		}
		return qcow2.Write(t.Context(), self, path, func(yield func(extent.Extent, error) bool) {
			for _, offset := range offsets {
				if !yield(extent.Extent{Offset: offset, Length: extent.MaxData, Data: data}, nil) {
					return
				}
			}
		})
	}
	path := filepath.Join(t.TempDir(), "disk")
	if err := write(path); err != nil {
		t.Fatal(err)
	}
	total := 0
	for e, err := range qcow2.Extents(t.Context(), self, path, size) {
		if err != nil || !bytes.Equal(e.Data, data[e.Offset%extent.MaxData:][:e.Length]) {
			t.Fatalf("wrong data at offset %d: %v", e.Offset, err)
		}
		total += len(e.Data)
	}
	if want := len(offsets) * (len(data) - 2*extent.BlockSize); total != want {
		t.Errorf("read %d bytes, want %d", total, want)
	}
	for range qcow2.Extents(t.Context(), self, path, size) {
		break
	}
	var last error
	for _, last = range qcow2.Extents(t.Context(), self, path+".missing", size) {
	}
	if last == nil {
		t.Error("a missing disk was read as empty")
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	for _, last = range qcow2.Extents(ctx, self, path, size) {
		cancel()
	}
	if !errors.Is(last, context.Canceled) {
		t.Errorf("a canceled read ended with %v", last)
	}

	t.Run("full file system", func(t *testing.T) {
		dir := t.TempDir()
		if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=2m"); err != nil {
			t.Skipf("cannot mount a tmpfs: %v", err)
		}
		defer syscall.Unmount(dir, syscall.MNT_DETACH)
		if err := write(filepath.Join(dir, "disk")); !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("got %v, want ENOSPC", err)
		}
	})
}
