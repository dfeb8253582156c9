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
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

// write is the guest's, on whatever it writes to.
func (w *world) write(path string, at int64, pattern byte) {
	w.t.Helper()
	w.io(path, fmt.Sprintf("write -q -P %d %d 64k", pattern, at))
}

func (w *world) expect(path string, at int64, pattern byte) {
	w.t.Helper()
	w.io(path, "-r", fmt.Sprintf("read -q -P %d %d 64k", pattern, at))
}

func (w *world) io(path string, args ...string) {
	w.t.Helper()
	command := args[len(args)-1]
	cmd := exec.CommandContext(w.t.Context(), "qemu-io", append(args[:len(args)-1:len(args)-1], "-f", "qcow2", "-c", command, path)...)
	out, err := cmd.CombinedOutput()
	if err != nil || bytes.Contains(out, []byte("failed")) {
		w.t.Fatalf("%s: %s: %v %s", path, command, err, out)
	}
}

func TestDiskIsMadeOnceAndBelongsToItsMachine(t *testing.T) {
	if os.Getuid() != 0 {
		t.Fatal("this test needs root to change file ownership")
	}
	w := newWorld(t)
	if _, err := w.disks.Lookup(t.Context(), "a"); !errors.Is(err, vm.ErrNotFound) {
		t.Fatalf("Lookup: %v", err)
	}
	d := w.ensure("a", 10*mib)
	if d.Bytes != 10*mib || d.Depth != 1 || d.Format != image.QCOW2 || d.UsedBytes == 0 || d.UsedBytes > mib {
		t.Errorf("made %+v", d)
	}
	out, err := exec.CommandContext(t.Context(), "stat", "-c", "%a %u %g", d.Path, filepath.Dir(d.Path)).Output()
	if err != nil || string(out) != fmt.Sprintf("600 %d %d\n710 0 %d\n", uid, gid, gid) {
		t.Errorf("files are %s %v", out, err)
	}
	w.expect(d.Path, mib, 0xb5)
	w.expect(d.Path, 5*mib, 0)
	w.write(d.Path, mib, 7)
	if again := w.ensure("a", 10*mib); again.Path != d.Path || again.Bytes != d.Bytes {
		t.Errorf("the second time: %+v", again)
	}
	w.open()
	w.expect(w.ensure("a", 10*mib).Path, mib, 7)
	if w.pool.Used() != 10*mib {
		t.Errorf("%d bytes are held", w.pool.Used())
	}
	for _, id := range []string{"../images", "", "A", "a/b"} {
		if _, err := w.disks.Ensure(t.Context(), id, uid, w.image, 10*mib); err == nil {
			t.Errorf("id %q has a disk", id)
		}
		if err := w.disks.Remove(t.Context(), id); err == nil {
			t.Errorf("id %q was removed", id)
		}
	}
}

func TestHostIsFullByWhatDisksMayGrowTo(t *testing.T) {
	w := newWorld(t)
	w.totalMiB = 25
	w.ensure("a", 10*mib)
	w.ensure("b", 10*mib)
	if _, err := w.disks.Ensure(t.Context(), "c", uid, w.image, 10*mib); !errors.Is(err, vm.ErrInsufficientCapacity) {
		t.Errorf("a third disk: %v", err)
	}
	if w.files("c") != "" {
		t.Errorf("a refused disk left %s", w.files("c"))
	}
	if _, err := w.disks.Grow(t.Context(), "a", 20*mib); !errors.Is(err, vm.ErrInsufficientCapacity) {
		t.Errorf("growth: %v", err)
	}
	if d, err := w.disks.Grow(t.Context(), "a", 15*mib); err != nil || d.Bytes != 15*mib {
		t.Errorf("growth: %+v, %v", d, err)
	}
	if err := w.disks.Remove(t.Context(), "b"); err != nil {
		t.Error(err)
	}
	w.ensure("c", 10*mib)
}

func TestGrownDiskReadsZerosBeyondItsOldEnd(t *testing.T) {
	w := newWorld(t)
	d := w.ensure("a", 4*mib)
	w.write(d.Path, 3*mib, 9)
	d, err := w.disks.Grow(t.Context(), "a", 2<<30)
	if err != nil || d.Bytes != 2<<30 {
		t.Fatalf("Grow: %+v, %v", d, err)
	}
	w.expect(d.Path, 3*mib, 9)
	w.expect(d.Path, 1<<30, 0)
	w.write(d.Path, 1<<30, 3)
	if d, err = w.disks.Grow(t.Context(), "a", mib); err != nil || d.Bytes != 2<<30 {
		t.Errorf("a disk shrank: %+v, %v", d, err)
	}
}

func TestSealedDiskStaysAsItWas(t *testing.T) {
	for _, alive := range []bool{true, false} {
		t.Run(fmt.Sprintf("alive=%t", alive), func(t *testing.T) {
			w := newWorld(t)
			d := w.ensure("a", 4*mib)
			w.write(d.Path, 0, 1)
			if alive {
				w.living["a"] = d.Path
			}
			first, err := w.seal("a")
			if err != nil {
				t.Fatal(err)
			}
			now, err := w.disks.Lookup(t.Context(), "a")
			if err != nil || now.Depth != 2 || now.Path == d.Path || now.Bytes != d.Bytes {
				t.Fatalf("after it: %+v, %v", now, err)
			}
			if alive && w.living["a"] != now.Path {
				t.Fatalf("the machine writes to %s", w.living["a"])
			}
			w.write(now.Path, 0, 2)
			second, err := w.seal("a")
			if err != nil {
				t.Fatal(err)
			}
			if err := w.disks.Remove(t.Context(), "a"); err != nil {
				t.Fatal(err)
			}
			w.expect(first.Path, 0, 1)
			w.expect(first.Path, mib, 0xb5)
			w.expect(second.Path, 0, 2)
			w.expect(second.Path, mib, 0xb5)
			if first.Bytes != 4*mib || first.StoredBytes < 2*mib {
				t.Errorf("sealed %+v", first)
			}
		})
	}
}

func TestSealNeedsRoomForAllThatTheGuestMayWriteOnceMore(t *testing.T) {
	w := newWorld(t)
	w.totalMiB = 5
	d := w.ensure("a", 4*mib)
	for i := range int64(32) {
		w.write(d.Path, i<<16, 5)
	}
	if _, err := w.seal("a"); !errors.Is(err, vm.ErrInsufficientCapacity) {
		t.Fatalf("Seal: %v", err)
	}
	if w.files("a") != "disk.0.qcow2" {
		t.Errorf("left %s", w.files("a"))
	}
}

func (w *world) chainOfFour() {
	w.t.Helper()
	for i := range int64(4) {
		d := w.ensure("a", 4*mib)
		if i > 0 {
			w.living["a"] = d.Path
			if _, err := w.seal("a"); err != nil {
				w.t.Fatal(err)
			}
			d = w.ensure("a", 4*mib)
		}
		w.write(d.Path, i<<16, byte(i+1))
	}
}

func (w *world) expectFlat() {
	w.t.Helper()
	d, err := w.disks.Lookup(w.t.Context(), "a")
	if err != nil || d.Depth != 1 {
		w.t.Fatalf("a flattened disk is %+v, %v", d, err)
	}
	for i := range int64(4) {
		w.expect(d.Path, i<<16, byte(i+1))
	}
	w.expect(d.Path, mib, 0xb5)
	if w.files("a") != "disk.3.qcow2" || w.pool.Used() != 4*mib {
		w.t.Errorf("left %s, and %d bytes held", w.files("a"), w.pool.Used())
	}
}

func TestLongChainOfALivingMachineIsFlattened(t *testing.T) {
	w := newWorld(t)
	w.chainOfFour()
	w.disks.Flatten(t.Context())
	if d, err := w.disks.Lookup(t.Context(), "a"); err != nil || d.Depth != 4 {
		t.Fatalf("while the machine works at it: %+v, %v", d, err)
	}
	w.disks.Flatten(t.Context())
	w.expectFlat()
}

func TestLongChainOfAStoppedMachineIsFlattened(t *testing.T) {
	w := newWorld(t)
	w.chainOfFour()
	delete(w.living, "a")
	wait.Until(t, "the chain is flat", func() (string, bool) {
		w.disks.Flatten(t.Context())
		files := w.files("a")
		return files, files == "disk.3.qcow2"
	})
	w.expectFlat()
}

func TestFlatteningGivesWayToALaunch(t *testing.T) {
	w := newWorld(t)
	w.chainOfFour()
	delete(w.living, "a")
	for range 10 {
		w.disks.Flatten(t.Context())
		d := w.ensure("a", 4*mib)
		// A disk that qemu-img still had would be locked.
		w.write(d.Path, 3<<16, 4)
		for i := range int64(4) {
			w.expect(d.Path, i<<16, byte(i+1))
		}
	}
}
