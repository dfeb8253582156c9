//go:build integration && soak

//soak:part vm-scenarios

package library_test

import (
	"slices"
	"testing"

	"freehold.dev/freehold/internal/metal/image"
)

func TestCompressionDetection(t *testing.T) {
	fx := newFixture(t)
	raw := append(append(random(mib), make([]byte, 5*mib)...), 1)
	disk := diskImage(t)
	for name, c := range map[string]struct {
		served, plain []byte
		promised      []byte
		format        image.Format
	}{
		"raw":              {raw, raw, raw, image.Raw},
		"raw.gz":           {gzipped(t, raw), raw, gzipped(t, raw), image.Raw},
		"raw.zst":          {zstded(t, raw), raw, zstded(t, raw), image.Raw},
		"raw.zst-by-plain": {zstded(t, raw), raw, raw, image.Raw},
		"raw.pzstd":        {append([]byte("\x50\x2a\x4d\x18\x04\x00\x00\x00size"), zstded(t, raw)...), raw, raw, image.Raw},
		"raw.xz":           {xzed(t, raw, "-9"), raw, xzed(t, raw, "-9"), image.Raw},
		"qcow2.xz-blocks":  {xzed(t, disk, "-T2", "--block-size=100k", "--check=sha256"), disk, disk, image.QCOW2},
		"qcow2.xz-streams": {slices.Concat(xzed(t, disk[:999]), xzed(t, disk[999:]), make([]byte, 8)), disk, disk, image.QCOW2},
		"qcow2":            {disk, disk, disk, image.QCOW2},
		"qcow2.gz":         {gzipped(t, disk), disk, disk, image.QCOW2},
		"qcow2.zst":        {zstded(t, disk), disk, zstded(t, disk), image.QCOW2},
	} {
		fx.server.set(func() { fx.server.files["/wrong-name.iso"] = c.served })
		files, err := fx.ensure(fx.image(name, "/wrong-name.iso", c.promised), "vm")
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		fx.wantContent(files.RootFS, c.plain)
		want := int64(len(raw)+511) &^ 511
		if c.format == image.QCOW2 {
			want = 8 * mib
		}
		if files.Format != c.format || files.VirtualBytes != want {
			t.Errorf("%s: %+v", name, files)
		}
		// Both the compressed and the uncompressed digest match.
		for _, b := range [][]byte{c.served, c.plain} {
			if err := fx.lib.Check(fx.image(name, "/x", b)); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
	}
	if used := fx.pool.Used(); used > int64(4*len(raw)) {
		t.Errorf("file is not sparse: %d bytes allocated", used)
	}
}
