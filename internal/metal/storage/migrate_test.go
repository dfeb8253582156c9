package storage

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
)

func TestInstallRejectsForeignFiles(t *testing.T) {
	const size = 64 << 20
	own, other := "../../images/"+strings.Repeat("a", 64)+"/rootfs", "../../images/"+strings.Repeat("b", 64)+"/rootfs"
	for name, c := range map[string]struct {
		bottom, top             string
		bottomFormat, topFormat image.Format
		bytes                   int64
	}{
		"valid":              {own, "disk.0.qcow2", image.Raw, image.QCOW2, size},
		"host file":          {"/etc/passwd", "disk.0.qcow2", image.Raw, image.QCOW2, size},
		"another image":      {other, "disk.0.qcow2", image.Raw, image.QCOW2, size},
		"another VM":         {own, "../db/disk.0.qcow2", image.Raw, image.QCOW2, size},
		"wrong image format": {own, "disk.0.qcow2", image.QCOW2, image.QCOW2, size},
		"wrong layer format": {own, "disk.0.qcow2", image.Raw, "vmdk", size},
		"cycle":              {"disk.1.qcow2", "disk.0.qcow2", image.QCOW2, image.QCOW2, size},
		"too large":          {own, "disk.0.qcow2", image.Raw, image.QCOW2, 2 * size},
	} {
		d := &Disks{BaseDir: t.TempDir(), Pool: NewPool(ampleHost{})}
		if err := os.Mkdir(filepath.Join(d.BaseDir, "vms"), 0o711); err != nil {
			t.Fatal(err)
		}
		dir, err := d.Stage(t.Context(), "web", size)
		err = errors.Join(err, qcow2.Create(filepath.Join(dir, disk{}.layerName(0)), size, c.bottom, c.bottomFormat, nil),
			qcow2.Create(filepath.Join(dir, disk{}.layerName(1)), c.bytes, c.top, c.topFormat, nil))
		if err != nil {
			t.Fatal(err)
		}
		base := image.Files{RootFS: filepath.Join(d.dir("web"), own), Format: image.Raw}
		r := &vm.Record{}
		r.Name = "web"
		r.Spec.DiskMiB = size >> 20
		for range 2 { // a repetition has the same result
			err := d.Install(t.Context(), r, base, false)
			if name == "valid" && err != nil || name != "valid" && !errors.Is(err, image.ErrIntegrity) {
				t.Errorf("%s: %v", name, err)
			}
		}
	}
}

type ampleHost struct{}

func (ampleHost) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{StorageMiB: 1 << 20}, nil
}
