//go:build integration

package storage_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

// write simulates a guest write to the layer at path.
func (fx *fixture) write(path string, at int64, pattern byte) {
	fx.t.Helper()
	fx.io(path, fmt.Sprintf("write -q -P %d %d 64k", pattern, at))
}

func (fx *fixture) expect(path string, at int64, pattern byte) {
	fx.t.Helper()
	fx.io(path, "-r", fmt.Sprintf("read -q -P %d %d 64k", pattern, at))
}

func (fx *fixture) io(path string, args ...string) {
	fx.t.Helper()
	command := args[len(args)-1]
	cmd := exec.CommandContext(fx.t.Context(), "qemu-io", append(args[:len(args)-1:len(args)-1], "-f", "qcow2", "-c", command, path)...)
	out, err := cmd.CombinedOutput()
	if err != nil || bytes.Contains(out, []byte("failed")) {
		fx.t.Fatalf("%s: %s: %v %s", path, command, err, out)
	}
}

func TestEnsureCreatesDisk(t *testing.T) {
	if os.Getuid() != 0 {
		t.Fatal("this test needs root to change file ownership")
	}
	fx := newFixture(t)
	if _, err := fx.disks.Lookup(t.Context(), "a"); !errors.Is(err, vm.ErrNotFound) {
		t.Fatalf("Lookup: %v", err)
	}
	d := fx.ensure("a", 10*mib)
	if d.Bytes != 10*mib || d.Depth != 1 || d.Format != image.QCOW2 || d.UsedBytes == 0 || d.UsedBytes > mib {
		t.Errorf("created disk = %+v", d)
	}
	out, err := exec.CommandContext(t.Context(), "stat", "-c", "%a %u %g", d.Path, filepath.Dir(d.Path)).Output()
	if err != nil || string(out) != fmt.Sprintf("600 %d %d\n710 0 %d\n", uid, gid, gid) {
		t.Errorf("files are %s %v", out, err)
	}
	fx.expect(d.Path, mib, 0xb5)
	fx.expect(d.Path, 5*mib, 0)
	fx.write(d.Path, mib, 7)
	if again := fx.ensure("a", 10*mib); again.Path != d.Path || again.Bytes != d.Bytes {
		t.Errorf("the second time: %+v", again)
	}
	fx.open()
	fx.expect(fx.ensure("a", 10*mib).Path, mib, 7)
	if fx.pool.Used() != 10*mib {
		t.Errorf("%d bytes are reserved", fx.pool.Used())
	}
	for _, id := range []string{"../images", "", "A", "a/b"} {
		if _, err := fx.disks.Ensure(t.Context(), id, uid, fx.image, 10*mib); err == nil {
			t.Errorf("id %q has a disk", id)
		}
		if err := fx.disks.Remove(t.Context(), id); err == nil {
			t.Errorf("id %q was removed", id)
		}
	}
}

func TestReservesVirtualSize(t *testing.T) {
	fx := newFixture(t)
	fx.totalMiB = 25
	fx.ensure("a", 10*mib)
	fx.ensure("b", 10*mib)
	if _, err := fx.disks.Ensure(t.Context(), "c", uid, fx.image, 10*mib); !errors.Is(err, vm.ErrInsufficientCapacity) {
		t.Errorf("a third disk: %v", err)
	}
	if fx.files("c") != "" {
		t.Errorf("rejected disk left %s", fx.files("c"))
	}
	if _, err := fx.disks.Grow(t.Context(), "a", 20*mib); !errors.Is(err, vm.ErrInsufficientCapacity) {
		t.Errorf("growth: %v", err)
	}
	if d, err := fx.disks.Grow(t.Context(), "a", 15*mib); err != nil || d.Bytes != 15*mib {
		t.Errorf("growth: %+v, %v", d, err)
	}
	if err := fx.disks.Remove(t.Context(), "b"); err != nil {
		t.Error(err)
	}
	fx.ensure("c", 10*mib)
}

func TestGrow(t *testing.T) {
	fx := newFixture(t)
	d := fx.ensure("a", 4*mib)
	fx.write(d.Path, 3*mib, 9)
	d, err := fx.disks.Grow(t.Context(), "a", 2<<30)
	if err != nil || d.Bytes != 2<<30 {
		t.Fatalf("Grow: %+v, %v", d, err)
	}
	fx.expect(d.Path, 3*mib, 9)
	fx.expect(d.Path, 1<<30, 0)
	fx.write(d.Path, 1<<30, 3)
	if d, err = fx.disks.Grow(t.Context(), "a", mib); err != nil || d.Bytes != 2<<30 {
		t.Errorf("a disk shrank: %+v, %v", d, err)
	}
}

func TestSealedDiskIsImmutable(t *testing.T) {
	for _, alive := range []bool{true, false} {
		t.Run(fmt.Sprintf("alive=%t", alive), func(t *testing.T) {
			fx := newFixture(t)
			d := fx.ensure("a", 4*mib)
			fx.write(d.Path, 0, 1)
			if alive {
				fx.activeOverlay["a"] = d.Path
			}
			first, err := fx.seal("a")
			if err != nil {
				t.Fatal(err)
			}
			now, err := fx.disks.Lookup(t.Context(), "a")
			if err != nil || now.Depth != 2 || now.Path == d.Path || now.Bytes != d.Bytes {
				t.Fatalf("disk after sealing = %+v, %v", now, err)
			}
			if alive && fx.activeOverlay["a"] != now.Path {
				t.Fatalf("the VM writes to %s", fx.activeOverlay["a"])
			}
			fx.write(now.Path, 0, 2)
			second, err := fx.seal("a")
			if err != nil {
				t.Fatal(err)
			}
			if err := fx.disks.Remove(t.Context(), "a"); err != nil {
				t.Fatal(err)
			}
			fx.expect(first.Path, 0, 1)
			fx.expect(first.Path, mib, 0xb5)
			fx.expect(second.Path, 0, 2)
			fx.expect(second.Path, mib, 0xb5)
			if h, err := qcow2.Read(first.Path); err != nil || h.Bytes != 4*mib {
				t.Errorf("sealed header = %+v, %v", h, err)
			}
		})
	}
}

func TestSealChecksCapacity(t *testing.T) {
	fx := newFixture(t)
	fx.totalMiB = 5
	d := fx.ensure("a", 4*mib)
	for i := range int64(32) {
		fx.write(d.Path, i<<16, 5)
	}
	if _, err := fx.seal("a"); !errors.Is(err, vm.ErrInsufficientCapacity) {
		t.Fatalf("Seal: %v", err)
	}
	if fx.files("a") != "disk.0.qcow2" {
		t.Errorf("left %s", fx.files("a"))
	}
}

func (fx *fixture) chainOfFour() {
	fx.t.Helper()
	for i := range int64(4) {
		d := fx.ensure("a", 4*mib)
		if i > 0 {
			fx.activeOverlay["a"] = d.Path
			if _, err := fx.seal("a"); err != nil {
				fx.t.Fatal(err)
			}
			d = fx.ensure("a", 4*mib)
		}
		fx.write(d.Path, i<<16, byte(i+1))
	}
}

func (fx *fixture) expectFlat() {
	fx.t.Helper()
	d, err := fx.disks.Lookup(fx.t.Context(), "a")
	if err != nil || d.Depth != 1 {
		fx.t.Fatalf("a flattened disk is %+v, %v", d, err)
	}
	for i := range int64(4) {
		fx.expect(d.Path, i<<16, byte(i+1))
	}
	fx.expect(d.Path, mib, 0xb5)
	if fx.files("a") != "disk.3.qcow2" || fx.pool.Used() != 4*mib {
		fx.t.Errorf("left %s, and %d bytes reserved", fx.files("a"), fx.pool.Used())
	}
}

func TestFlattenOnline(t *testing.T) {
	fx := newFixture(t)
	fx.chainOfFour()
	fx.disks.Flatten(t.Context())
	if d, err := fx.disks.Lookup(t.Context(), "a"); err != nil || d.Depth != 4 {
		t.Fatalf("disk during the merge = %+v, %v", d, err)
	}
	fx.disks.Flatten(t.Context()) // finishes the merge
	fx.disks.Flatten(t.Context()) // deletes the merged layers
	fx.expectFlat()
}

func TestFlattenOffline(t *testing.T) {
	fx := newFixture(t)
	fx.chainOfFour()
	delete(fx.activeOverlay, "a")
	wait.Until(t, "the chain is flat", func() (string, bool) {
		fx.disks.Flatten(t.Context())
		files := fx.files("a")
		return files, files == "disk.3.qcow2"
	})
	fx.expectFlat()
}

func TestLaunchInterruptsFlatten(t *testing.T) {
	fx := newFixture(t)
	fx.chainOfFour()
	delete(fx.activeOverlay, "a")
	for range 10 {
		fx.disks.Flatten(t.Context())
		d := fx.ensure("a", 4*mib)
		// This fails on the file lock if qemu-img is still running.
		fx.write(d.Path, 3<<16, 4)
		for i := range int64(4) {
			fx.expect(d.Path, i<<16, byte(i+1))
		}
	}
}
