package storage_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	mib = 1 << 20
	uid = 200001
	gid = 200000
)

// world is a host with one image, and machines that are alive where they have a disk that they write to.
type world struct {
	t     testing.TB
	base  string
	image image.Files
	pool  *storage.Pool
	disks *storage.Disks
	lock  sync.Mutex

	mu       sync.Mutex
	totalMiB int64
	living   map[string]string
	// refuse is what SwitchOverlay fails with; flattens counts the calls of Flatten.
	refuse   error
	flattens int
}

func newWorld(t testing.TB) *world {
	t.Helper()
	base, err := os.MkdirTemp("/tmp", "disks")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(base) })
	sum := sha256.Sum256([]byte("debian"))
	folder := filepath.Join(base, "images", hex.EncodeToString(sum[:]))
	w := &world{
		t: t, base: base, totalMiB: 1 << 20, living: map[string]string{},
		image: image.Files{RootFS: filepath.Join(folder, "rootfs"), Format: image.Raw, VirtualBytes: 2 * mib},
	}
	if err := errors.Join(os.Chmod(base, 0o711), os.MkdirAll(folder, 0o755),
		os.WriteFile(w.image.RootFS, bytes.Repeat([]byte{0xb5}, 2*mib), 0o644)); err != nil {
		t.Fatal(err)
	}
	w.pool = storage.NewPool(w)
	w.open()
	return w
}

// open is a start of the daemon.
func (w *world) open() {
	w.t.Helper()
	w.pool = storage.NewPool(w)
	disks, err := storage.New(w.t.Context(), storage.Config{
		BaseDir: w.base, GID: gid, Pool: w.pool, Hypervisor: w, Exclusive: w.exclusive,
		Logger: slog.New(slog.DiscardHandler), MaxDepth: 2,
	})
	if err != nil {
		w.t.Fatal(err)
	}
	w.disks = disks
}

func (w *world) exclusive(ctx context.Context, _ string, f func(context.Context) error) error {
	w.lock.Lock()
	defer w.lock.Unlock()
	inner, cancel := context.WithCancel(ctx)
	defer cancel()
	return f(inner)
}

func (w *world) Total(context.Context) (vm.Capacity, error) {
	return vm.Capacity{StorageMiB: w.totalMiB}, nil
}

func (w *world) Probe(_ context.Context, id string) (vm.Instance, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if disk, ok := w.living[id]; ok {
		return vm.Instance{State: vm.Running, Disk: disk}, nil
	}
	return vm.Instance{State: vm.Absent}, nil
}

func (w *world) SwitchOverlay(_ context.Context, id, path string) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.refuse != nil {
		return w.refuse
	}
	w.living[id] = path
	return nil
}

// Flatten of a machine takes two looks.
func (w *world) Flatten(ctx context.Context, id, base, backing string) (bool, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.flattens++; w.flattens == 1 {
		return false, nil
	}
	if base != w.image.RootFS {
		return false, fmt.Errorf("flattened down to %s", base)
	}
	return true, exec.CommandContext(ctx, "qemu-img", "rebase", "-f", "qcow2", "-F", "raw", "-b", backing, w.living[id]).Run()
}

func (w *world) ensure(id string, bytes int64) vm.Disk {
	w.t.Helper()
	d, err := w.disks.Ensure(w.t.Context(), id, uid, w.image, bytes)
	if err != nil {
		w.t.Fatal(err)
	}
	return d
}

func (w *world) seal(id string) (storage.Sealed, error) {
	w.t.Helper()
	folder, err := os.MkdirTemp(filepath.Join(w.base, "images", ".."), "x")
	if err != nil {
		w.t.Fatal(err)
	}
	// As deep as a snapshot's folder.
	folder = filepath.Join(folder, "s")
	if err := os.Mkdir(folder, 0o711); err != nil {
		w.t.Fatal(err)
	}
	var sealed storage.Sealed
	err = w.exclusive(w.t.Context(), id, func(ctx context.Context) (err error) {
		sealed, err = w.disks.Seal(ctx, id, folder)
		return err
	})
	return sealed, err
}

func (w *world) files(id string) string {
	w.t.Helper()
	entries, err := os.ReadDir(filepath.Join(w.base, "vms", id))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		w.t.Fatal(err)
	}
	var names []string
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return strings.Join(names, " ")
}

func TestDiskSmallerThanItsImageIsRefused(t *testing.T) {
	w := newWorld(t)
	if _, err := w.disks.Ensure(t.Context(), "a", uid, w.image, mib); !errors.Is(err, image.ErrTooLarge) {
		t.Errorf("Ensure: %v", err)
	}
}

func TestChainThatIsNotFlattenedIsNotSealedForEver(t *testing.T) {
	w := newWorld(t)
	w.ensure("a", 4*mib)
	sealed := 0
	for ; sealed < 100; sealed++ {
		if _, err := w.seal("a"); err != nil {
			if !errors.Is(err, vm.ErrConflict) {
				t.Fatal(err)
			}
			break
		}
	}
	if d, err := w.disks.Lookup(t.Context(), "a"); err != nil || d.Depth != 8 || sealed != 7 {
		t.Errorf("after %d it is %+v, %v", sealed, d, err)
	}
}

func TestSealThatAMachineRefusesLeavesItsDiskAsItWas(t *testing.T) {
	w := newWorld(t)
	d := w.ensure("a", 4*mib)
	w.living["a"], w.refuse = d.Path, errors.New("no")
	used := w.pool.Used()
	if _, err := w.seal("a"); err == nil {
		t.Fatal("sealed")
	}
	if w.files("a") != "disk.0.qcow2" || w.pool.Used() != used {
		t.Errorf("left %s, and %d bytes held", w.files("a"), w.pool.Used())
	}
}

// The daemon dies after it made the overlay, and before the machine switched to it.
func TestMachineThatMissedTheSwitchIsBroughtToTheTop(t *testing.T) {
	w := newWorld(t)
	d := w.ensure("a", 4*mib)
	if _, err := w.seal("a"); err != nil {
		t.Fatal(err)
	}
	w.living["a"] = d.Path
	if err := os.WriteFile(filepath.Join(filepath.Dir(d.Path), "disk.7.qcow2.new"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	w.open()
	top := w.ensure("a", 4*mib)
	if w.living["a"] != top.Path || top.Path == d.Path {
		t.Errorf("the machine writes to %s, and the top is %s", w.living["a"], top.Path)
	}
	if w.files("a") != "disk.0.qcow2 disk.1.qcow2" {
		t.Errorf("left %s", w.files("a"))
	}
}

func BenchmarkDiskIsMade(b *testing.B) {
	w := newWorld(b)
	for i := 0; b.Loop(); i++ {
		w.ensure(fmt.Sprint("vm-", i), 10*mib)
	}
}

func BenchmarkDiskIsLookedUp(b *testing.B) {
	w := newWorld(b)
	w.ensure("a", 10*mib)
	for b.Loop() {
		if _, err := w.disks.Lookup(b.Context(), "a"); err != nil {
			b.Fatal(err)
		}
	}
}
