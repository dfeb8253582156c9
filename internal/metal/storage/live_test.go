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

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/hypervisor/qemu/qemutest"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMain(m *testing.M) { qemutest.Main(m, nil) }

type largeHost struct{}

func (largeHost) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{StorageMiB: 1 << 20}, nil
}

func TestSealAndFlattenDuringWrites(t *testing.T) {
	r := qemutest.New(t)
	dir := filepath.Join(r.Config.BaseDir, "images", strings.Repeat("ab", 32))
	base := image.Files{RootFS: filepath.Join(dir, "rootfs"), Format: image.Raw, VirtualBytes: 8 * mib}
	if err := errors.Join(os.MkdirAll(dir, 0o755), os.WriteFile(base.RootFS, make([]byte, 8*mib), 0o644)); err != nil {
		t.Fatal(err)
	}
	m := r.Machine("a", 1, 32*mib)
	if err := os.Remove(m.Disk.Path); err != nil {
		t.Fatal(err)
	}
	disks, err := storage.New(t.Context(), storage.Config{
		BaseDir: r.Config.BaseDir, GID: qemutest.UIDBase, Pool: storage.NewPool(largeHost{}), Hypervisor: r, MaxDepth: 2, Load: plainVM,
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
		g.Run("write 0 %d %d", mib, seed)
		if seed == 2 {
			g.Send("write 8388608 6291456 7") // continues while the disk is sealed
		}
		sealed = append(sealed, seal(string(rune('a'+seed))))
	}
	if d := ensure(); d.Depth != 4 || r.MustProbe("a").Disk != d.Path {
		t.Fatalf("the disk is %+v, and the VM writes to %s", d, r.MustProbe("a").Disk)
	}
	flat()
	if g.Receive() != "written" {
		t.Fatal("the guest could not write")
	}
	check := func(g *qemutest.Guest) {
		t.Helper()
		if g.Run("sum 0 %d", mib) != qemutest.Sum(2, mib) || g.Run("sum %d %d", 8*mib, 6*mib) != qemutest.Sum(7, 6*mib) {
			t.Error("disk contents differ from the guest's writes")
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
			t.Errorf("snapshot %d differs from the guest's writes: %v", seed, err)
		}
	}
	// An idle guest never flushes, but the merged data must survive a kill.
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
