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
	"slices"
	"strings"
	"sync"
	"testing"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	mib = 1 << 20
	uid = 200001
	gid = 200000
)

// fixture is a host with one image and a fake hypervisor.
type fixture struct {
	// Only shared disks need the methods that the fixture lacks.
	storage.Hypervisor

	t     testing.TB
	base  string
	image image.Files
	pool  *storage.Pool
	disks *storage.Disks
	lock  sync.Mutex

	mu            sync.Mutex
	totalMiB      int64
	activeOverlay map[string]string
	// switchErr is returned by SwitchOverlays. flattens counts calls to Flatten.
	switchErr error
	flattens  int
}

func newFixture(t testing.TB) *fixture {
	t.Helper()
	base, err := os.MkdirTemp("/tmp", "disks")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(base) })
	sum := sha256.Sum256([]byte("debian"))
	dir := filepath.Join(base, "images", hex.EncodeToString(sum[:]))
	fx := &fixture{
		t: t, base: base, totalMiB: 1 << 20, activeOverlay: map[string]string{},
		image: image.Files{RootFS: filepath.Join(dir, "rootfs"), Format: image.Raw, VirtualBytes: 2 * mib},
	}
	if err := errors.Join(os.Chmod(base, 0o711), os.MkdirAll(dir, 0o755),
		os.WriteFile(fx.image.RootFS, bytes.Repeat([]byte{0xb5}, 2*mib), 0o644)); err != nil {
		t.Fatal(err)
	}
	fx.pool = storage.NewPool(fx)
	fx.open()
	return fx
}

// open simulates a daemon start.
func (fx *fixture) open() {
	fx.t.Helper()
	fx.pool = storage.NewPool(fx)
	disks, err := storage.New(fx.t.Context(), storage.Config{
		BaseDir: fx.base, GID: gid, Pool: fx.pool, Hypervisor: fx, Exclusive: fx.exclusive,
		Logger: slog.New(slog.DiscardHandler), MaxDepth: 2, Load: plainVM,
	})
	if err != nil {
		fx.t.Fatal(err)
	}
	fx.disks = disks
}

// plainVM returns the record of a VM without volumes or restore points.
func plainVM(_ context.Context, id string) (*vm.Record, error) {
	r := &vm.Record{Spec: vm.Desired{Slot: uid - gid}}
	r.Name = id
	return r, nil
}

func (fx *fixture) exclusive(ctx context.Context, _ string, f func(context.Context) error) error {
	fx.lock.Lock()
	defer fx.lock.Unlock()
	inner, cancel := context.WithCancel(ctx)
	defer cancel()
	return f(inner)
}

func (fx *fixture) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{StorageMiB: fx.totalMiB}, nil
}

func (fx *fixture) Probe(_ context.Context, id string) (vm.Instance, error) {
	fx.mu.Lock()
	defer fx.mu.Unlock()
	if disk, ok := fx.activeOverlay[id]; ok {
		return vm.Instance{State: vm.Running, Disk: disk}, nil
	}
	return vm.Instance{State: vm.Absent}, nil
}

func (fx *fixture) SwitchOverlays(_ context.Context, id string, paths map[int]string) error {
	fx.mu.Lock()
	defer fx.mu.Unlock()
	if fx.switchErr != nil {
		return fx.switchErr
	}
	if _, running := fx.activeOverlay[id]; running {
		fx.activeOverlay[id] = paths[0]
	}
	return nil
}

func (*fixture) EndFlatten(context.Context, string) error { return nil }

// Flatten finishes on the second call.
func (fx *fixture) Flatten(ctx context.Context, _, path, base, backing string) error {
	fx.mu.Lock()
	defer fx.mu.Unlock()
	if fx.flattens++; fx.flattens == 1 {
		return nil
	}
	if base != fx.image.RootFS {
		return fmt.Errorf("flattened down to %s", base)
	}
	return exec.CommandContext(ctx, "qemu-img", "rebase", "-f", "qcow2", "-F", "raw", "-b", backing, path).Run()
}

func (fx *fixture) ensure(id string, bytes int64) vm.Disk {
	fx.t.Helper()
	d, err := fx.disks.Ensure(fx.t.Context(), id, uid, fx.image, bytes)
	if err != nil {
		fx.t.Fatal(err)
	}
	return d
}

func (fx *fixture) seal(id string) (storage.Sealed, error) {
	fx.t.Helper()
	dir, err := os.MkdirTemp(filepath.Join(fx.base, "images", ".."), "x")
	if err != nil {
		fx.t.Fatal(err)
	}
	// Use the same depth as a snapshot directory.
	dir = filepath.Join(dir, "s")
	if err := os.Mkdir(dir, 0o711); err != nil {
		fx.t.Fatal(err)
	}
	var sealed storage.Sealed
	err = fx.exclusive(fx.t.Context(), id, func(ctx context.Context) (err error) {
		sealed, err = fx.disks.Seal(ctx, id, dir)
		return err
	})
	return sealed, err
}

func (fx *fixture) files(id string) string {
	fx.t.Helper()
	entries, err := os.ReadDir(filepath.Join(fx.base, "vms", id))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		fx.t.Fatal(err)
	}
	var names []string
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return strings.Join(names, " ")
}

func TestDiskSmallerThanImage(t *testing.T) {
	fx := newFixture(t)
	if _, err := fx.disks.Ensure(t.Context(), "a", uid, fx.image, mib); !errors.Is(err, image.ErrTooLarge) {
		t.Errorf("Ensure: %v", err)
	}
}

func TestSealDepthLimit(t *testing.T) {
	fx := newFixture(t)
	fx.ensure("a", 4*mib)
	sealed := 0
	for ; sealed < 100; sealed++ {
		if _, err := fx.seal("a"); err != nil {
			if !errors.Is(err, vm.ErrConflict) {
				t.Fatal(err)
			}
			break
		}
	}
	if d, err := fx.disks.Lookup(t.Context(), "a"); err != nil || d.Depth != 8 || sealed != 7 {
		t.Errorf("disk after %d seals = %+v, %v", sealed, d, err)
	}

	// The disk can still migrate, although it cannot be flattened meanwhile.
	first, _, err := fx.disks.Export(t.Context(), "a", true)
	final, _, finalErr := fx.disks.Export(t.Context(), "a", false)
	if err != nil || finalErr != nil || len(final) != 8 || !slices.Equal(first, final[:7]) {
		t.Errorf("exported %v, %v, and then %v, %v", first, err, final, finalErr)
	}
}

func TestExportWithoutCapacity(t *testing.T) {
	fx := newFixture(t)
	fx.ensure("a", 4*mib)
	fx.totalMiB = 4
	if _, _, err := fx.disks.Export(t.Context(), "a", true); !errors.Is(err, vm.ErrInsufficientCapacity) {
		t.Errorf("export of a running VM: %v", err)
	}
	fx.disks.Load = func(ctx context.Context, id string) (*vm.Record, error) {
		r, err := plainVM(ctx, id)
		r.Spec.Power = metalv1.PowerStopped
		return r, err
	}
	if layers, _, err := fx.disks.Export(t.Context(), "a", true); err != nil || len(layers) > 0 {
		t.Errorf("export of a stopped VM: %v, %v", layers, err)
	}
	fx.disks.Load = plainVM
	fx.totalMiB = 1
	if layers, _, err := fx.disks.Export(t.Context(), "a", true); err != nil || len(layers) != 1 || fx.pool.Used() > 5*mib {
		t.Errorf("export from a full host: %v, %v, with %d bytes reserved", layers, err, fx.pool.Used())
	}
}

func TestFailedSealRollsBack(t *testing.T) {
	fx := newFixture(t)
	d := fx.ensure("a", 4*mib)
	fx.activeOverlay["a"], fx.switchErr = d.Path, vm.ErrNotSwitched
	used := fx.pool.Used()
	if _, err := fx.seal("a"); err == nil {
		t.Fatal("sealed")
	}
	if fx.files("a") != "disk.0.qcow2" || fx.pool.Used() != used {
		t.Errorf("left %s, and %d bytes reserved", fx.files("a"), fx.pool.Used())
	}
}

// The daemon crashes between creating the overlay and switching the VM to it.
func TestInterruptedSwitchIsRepaired(t *testing.T) {
	fx := newFixture(t)
	d := fx.ensure("a", 4*mib)
	if _, err := fx.seal("a"); err != nil {
		t.Fatal(err)
	}
	fx.activeOverlay["a"] = d.Path
	if err := os.WriteFile(filepath.Join(filepath.Dir(d.Path), "disk.7.qcow2.new"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	fx.open()
	top := fx.ensure("a", 4*mib)
	if fx.activeOverlay["a"] != top.Path || top.Path == d.Path {
		t.Errorf("the VM writes to %s, and the top is %s", fx.activeOverlay["a"], top.Path)
	}
	if fx.files("a") != "disk.0.qcow2 disk.1.qcow2" {
		t.Errorf("left %s", fx.files("a"))
	}
}

func BenchmarkCreate(b *testing.B) {
	fx := newFixture(b)
	for i := 0; b.Loop(); i++ {
		fx.ensure(fmt.Sprint("vm-", i), 10*mib)
	}
}

func BenchmarkLookup(b *testing.B) {
	fx := newFixture(b)
	fx.ensure("a", 10*mib)
	for b.Loop() {
		if _, err := fx.disks.Lookup(b.Context(), "a"); err != nil {
			b.Fatal(err)
		}
	}
}
