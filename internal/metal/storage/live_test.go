//go:build integration

package storage_test

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMain(m *testing.M) { qemutest.Main(m, nil) }

type roomy struct{}

func (roomy) Total(context.Context) (vm.Capacity, error) {
	return vm.Capacity{StorageMiB: 1 << 20}, nil
}

func TestDiskOfALivingGuestIsSealedAndFlattenedWhileItWrites(t *testing.T) {
	r := qemutest.New(t)
	folder := filepath.Join(r.Config.BaseDir, "images", strings.Repeat("ab", 32))
	base := image.Files{RootFS: filepath.Join(folder, "rootfs"), Format: image.Raw, VirtualBytes: 8 * mib}
	if err := errors.Join(os.MkdirAll(folder, 0o755), os.WriteFile(base.RootFS, make([]byte, 8*mib), 0o644)); err != nil {
		t.Fatal(err)
	}
	m := r.Machine("a", 1, 32*mib)
	if err := os.Remove(m.Disk.Path); err != nil {
		t.Fatal(err)
	}
	disks, err := storage.New(t.Context(), storage.Config{
		BaseDir: r.Config.BaseDir, GID: qemutest.UIDBase, Pool: storage.NewPool(roomy{}), Hypervisor: r, MaxDepth: 2,
		Exclusive: func(ctx context.Context, _ string, f func(context.Context) error) error { return f(ctx) },
		Logger:    slog.New(slog.NewTextHandler(t.Output(), nil)),
	})
	if err != nil {
		t.Fatal(err)
	}
	ensure := func() vm.Disk {
		t.Helper()
		d, err := disks.Ensure(t.Context(), "a", qemutest.UIDBase+1, base, 32*mib)
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	m.Disk = ensure()
	g := r.Start(m)
	seal := func(name string) storage.Sealed {
		t.Helper()
		to := filepath.Join(r.Config.BaseDir, "snapshots", name)
		if err := os.MkdirAll(to, 0o711); err != nil {
			t.Fatal(err)
		}
		s, err := disks.Seal(t.Context(), "a", to)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	flat := func() {
		t.Helper()
		wait.Until(t, "the chain is flat", func() (vm.Disk, bool) {
			disks.Flatten(t.Context())
			d := ensure()
			return d, d.Depth == 1
		})
	}
	var sealed []storage.Sealed
	for seed := range 3 {
		g.Ask("write 0 %d %d", mib, seed)
		if seed == 2 {
			g.Send("write 8388608 6291456 7") // it goes on while the disk is sealed
		}
		sealed = append(sealed, seal(string(rune('a'+seed))))
	}
	if d := ensure(); d.Depth != 4 || r.Look("a").Disk != d.Path {
		t.Fatalf("the disk is %+v, and the machine writes to %s", d, r.Look("a").Disk)
	}
	flat()
	if g.Answer() != "written" {
		t.Fatal("the guest could not write")
	}
	check := func(g *qemutest.Guest) {
		t.Helper()
		if g.Ask("sum 0 %d", mib) != qemutest.Sum(2, mib) || g.Ask("sum %d %d", 8*mib, 6*mib) != qemutest.Sum(7, 6*mib) {
			t.Error("the disk does not have what the guest wrote")
		}
	}
	check(g)
	for seed, s := range sealed {
		raw := filepath.Join(t.TempDir(), "raw")
		r.QEMUImg("convert", "-f", "qcow2", "-O", "raw", s.Path, raw)
		f, err := os.Open(raw)
		if err != nil {
			t.Fatal(err)
		}
		sum := sha256.New()
		_, err = io.CopyN(sum, f, mib)
		if got := hex.EncodeToString(sum.Sum(nil)); errors.Join(err, f.Close()) != nil || got != qemutest.Sum(uint64(seed), mib) {
			t.Errorf("snapshot %d has not what the guest had written: %v", seed, err)
		}
	}
	// A guest that writes nothing flushes nothing: what was copied is kept though its process is killed.
	for _, name := range []string{"d", "e", "f"} {
		seal(name)
	}
	flat()
	if err := r.Kill(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(r.Config.BaseDir, "vms", "a", "serial.log")); err != nil {
		t.Fatal(err)
	}
	if m.Disk, err = disks.Grow(t.Context(), "a", 64*mib); err != nil {
		t.Fatal(err)
	}
	check(r.Start(m))
}
