package qcow2_test

import (
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/kernel/diskimage"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
)

func FuzzParse(f *testing.F) {
	dir := f.TempDir()
	for _, backing := range []string{"", "../../images/x/rootfs"} {
		path := filepath.Join(dir, "f"+backing[:min(1, len(backing))])
		if err := qcow2.Create(path, 10<<30, backing, image.QCOW2, nil); err != nil {
			f.Fatal(err)
		}
		b, err := os.ReadFile(path)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b[:512], int64(len(b)))
		binary.BigEndian.PutUint32(b[104:], 0x44415441)
		f.Add(b[:512], int64(512))
	}
	f.Fuzz(func(t *testing.T, b []byte, length int64) {
		h, err := diskimage.ParseQCOW2(b)
		if err != nil {
			if !errors.Is(err, qcow2.ErrFormat) {
				t.Errorf("%v", err)
			}
			return
		}
		if _, ok := h.Standalone(length); ok && (h.Backing != "" || h.DataFile || h.Encrypted || h.Bytes <= 0) {
			t.Errorf("unsafe header was accepted: %+v", h)
		}
	})
}
