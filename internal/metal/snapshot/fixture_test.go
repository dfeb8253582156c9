//go:build integration

package snapshot_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/snapshot"
	"freehold.dev/freehold/internal/metal/snapshot/s3"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/s3test"
	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	mib   = 1 << 20
	uid   = 200001
	gid   = 200000
	part  = snapshot.MinPartBytes
	parts = 5 // for the fixture's disk
)

// childBase names an environment variable. If it is set, the test binary runs the snapshot
// controller on that base directory.
const childBase = "FREEHOLD_TEST_SNAPSHOT_BASE"

func TestMain(m *testing.M) {
	if base := os.Getenv(childBase); base != "" {
		h := &host{base: base}
		if err := h.open(context.Background(), slog.New(slog.NewTextHandler(os.Stderr, nil))); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		h.run(context.Background())
		os.Exit(1)
	}
	os.Exit(m.Run())
}

// host is the part of the daemon that snapshots depend on. It has one image and no running VMs.
type host struct {
	// Only shared disks need the methods that the host lacks.
	storage.Hypervisor

	base string

	db        store.Store
	pool      *storage.Pool
	disks     *storage.Disks
	snapshots *snapshot.Store
	lock      sync.Mutex

	mu       sync.Mutex
	now      time.Time
	totalMiB int64
	pins     map[string]bool
}

func (h *host) open(ctx context.Context, log *slog.Logger) (err error) {
	h.db, err = sqlite.Open(ctx, filepath.Join(h.base, "db"), sqlite.Options{Kinds: []store.Kind{vm.Records.Kind, snapshot.Records.Kind}})
	if err != nil {
		return err
	}
	h.mu.Lock()
	h.pins = map[string]bool{}
	if h.totalMiB == 0 {
		h.totalMiB = 1 << 20
	}
	if h.now.IsZero() {
		h.now = time.Now()
	}
	h.mu.Unlock()
	h.pool = storage.NewPool(h)
	h.disks, err = storage.New(ctx, storage.Config{
		BaseDir: h.base, GID: gid, Pool: h.pool, Hypervisor: h, Exclusive: h.exclusive, Logger: log,
		Load: func(ctx context.Context, id string) (*vm.Record, error) { return vm.Load(ctx, h.db, id) },
	})
	if err != nil {
		return err
	}
	h.snapshots, err = snapshot.New(ctx, snapshot.Config{
		Store: h.db, Dir: filepath.Join(h.base, "snapshots"), GID: gid, Disks: h.disks, Images: h, Pool: h.pool, Exclusive: h.exclusive,
		WhileFrozen: func(_ context.Context, _ string, f func() error) (bool, error) { return false, f() },
		Logger:      log, Backoff: time.Millisecond, S3: s3.Client{StallTimeout: 30 * time.Second},
		Now: func() time.Time { h.mu.Lock(); defer h.mu.Unlock(); return h.now },
	})
	return err
}

func (h *host) run(ctx context.Context) error {
	m := reconcile.New(h.db, slog.New(slog.DiscardHandler), nil)
	if err := m.Add(h.snapshots.Controller()); err != nil {
		return err
	}
	return m.Run(ctx)
}

func (h *host) exclusive(ctx context.Context, _ string, f func(context.Context) error) error {
	h.lock.Lock()
	defer h.lock.Unlock()
	return f(ctx)
}

func (h *host) Total(context.Context) (metalv1.Capacity, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return metalv1.Capacity{StorageMiB: h.totalMiB}, nil
}

func (h *host) Probe(context.Context, string) (vm.Instance, error) {
	return vm.Instance{State: vm.Absent}, nil
}

func (h *host) SwitchOverlays(context.Context, string, map[int]string) error { return nil }
func (h *host) EndFlatten(context.Context, string) error                     { return nil }

func (h *host) Flatten(context.Context, string, string, string, string) error {
	return errors.New("no VM is running")
}

func (h *host) image() image.Files {
	dir := filepath.Join(h.base, "images", strings.Repeat("ab", 32))
	return image.Files{
		RootFS: filepath.Join(dir, "rootfs"), Format: image.Raw, VirtualBytes: 22 * mib,
		Kernel: filepath.Join(dir, "kernel"), Initrd: filepath.Join(dir, "initrd"),
	}
}

// Ensure and Release implement vm.Images.
func (h *host) Ensure(_ context.Context, _ metalv1.ImageSpec, user string) (image.Files, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.pins[user] = true
	return h.image(), nil
}

func (h *host) Release(_ context.Context, user string, _ ...string) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	delete(h.pins, user)
	return nil
}

func (h *host) pinCount() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.pins)
}

// fixture is a host with one VM, "a", and an S3 server behind a proxy.
type fixture struct {
	*host
	t      testing.TB
	s3     *s3test.Server
	proxy  *proxy
	log    *bytes.Buffer
	stop   func()
	before []byte // raw disk contents
}

func newFixture(t testing.TB) *fixture {
	t.Helper()
	if os.Getuid() != 0 {
		t.Fatal("these tests need root to change disk ownership")
	}
	base, err := os.MkdirTemp("/tmp", "snap")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(base) })
	fx := &fixture{host: &host{base: base}, t: t, s3: s3test.New(t), log: &bytes.Buffer{}}
	fx.proxy = newProxy(t, fx.s3.URL)
	disk := make([]byte, 22*mib)
	if _, err := io.ReadFull(rand.NewChaCha8([32]byte{7}), disk); err != nil {
		t.Fatal(err)
	}
	files := fx.image()
	if err := errors.Join(os.Chmod(base, 0o711), os.MkdirAll(filepath.Dir(files.RootFS), 0o755), os.WriteFile(files.RootFS, disk, 0o644),
		os.WriteFile(files.Kernel, []byte("a kernel"), 0o644), os.WriteFile(files.Initrd, []byte("an initrd"), 0o644)); err != nil {
		t.Fatal(err)
	}
	fx.start()
	t.Cleanup(func() {
		fx.close()
		if strings.Contains(fx.log.String(), "X-Amz") || strings.Contains(fx.log.String(), "http") {
			t.Errorf("log contains a URL: %s", fx.log)
		}
	})
	err = fx.db.Update(t.Context(), func(tx store.Tx) error {
		r := &vm.Record{Name: "a"}
		r.Spec.Image = metalv1.ImageSpec{Ref: "debian", Boot: metalv1.BootKernel}
		return vm.Records.Create(tx, r)
	})
	if err != nil {
		t.Fatal(err)
	}
	d, err := fx.disks.Ensure(t.Context(), "a", uid, files, 30*mib)
	if err != nil {
		t.Fatal(err)
	}
	fx.write(d.Path, 1)
	fx.before = disk
	copy(fx.before, bytes.Repeat([]byte{1}, mib))
	fx.before = append(fx.before, make([]byte, 8*mib)...)
	return fx
}

// start opens the host without running its reconciler.
func (fx *fixture) start() {
	fx.t.Helper()
	if err := fx.open(fx.t.Context(), slog.New(slog.NewTextHandler(fx.log, nil))); err != nil {
		fx.t.Fatal(err)
	}
	fx.stop = func() {}
}

func (fx *fixture) startReconciler() {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		defer close(done)
		if err := fx.run(ctx); err != nil {
			fx.t.Error(err)
		}
	}()
	fx.stop = func() { cancel(); <-done }
}

func (fx *fixture) close() {
	if fx.db == nil {
		return
	}
	fx.stop()
	fx.db.Close()
	fx.db = nil
}

func (fx *fixture) write(path string, pattern int) {
	fx.t.Helper()
	cmd := exec.CommandContext(fx.t.Context(), "qemu-io", "-f", "qcow2", "-c", fmt.Sprintf("write -q -P %d 0 1M", pattern), path)
	if out, err := cmd.CombinedOutput(); err != nil || len(out) > 0 {
		fx.t.Fatalf("%v %s", err, out)
	}
}

func (fx *fixture) create() metalv1.Snapshot {
	fx.t.Helper()
	s, err := fx.snapshots.Create(fx.t.Context(), "a", false)
	if err != nil {
		fx.t.Fatal(err)
	}
	return s
}

// wait polls until the snapshot satisfies cond.
func (fx *fixture) wait(id string, cond func(metalv1.Snapshot) bool) metalv1.Snapshot {
	fx.t.Helper()
	return wait.Until(fx.t, "snapshot "+id+" reaches the expected state", func() (metalv1.Snapshot, bool) {
		s, err := fx.snapshots.Get(fx.t.Context(), id)
		if err != nil {
			fx.t.Fatal(err)
		}
		return s, cond(s)
	})
}

func staged(s metalv1.Snapshot) bool {
	for _, a := range s.Artifacts {
		if a.SHA256 == "" {
			return false
		}
	}
	return true
}

func finished(s metalv1.Snapshot) bool {
	return s.Status == metalv1.SnapshotCompleted || s.Status == metalv1.SnapshotFailed
}

// begin creates a multipart upload for each artifact, with URLs that point to the proxy.
func (fx *fixture) begin() metalv1.SnapshotUpload {
	var u metalv1.SnapshotUpload
	for _, name := range []string{"rootfs", "kernel", "initrd"} {
		a := fx.s3.Begin(name, fx.proxy.URL, part, parts, time.Hour)
		a.Name = name
		u.Artifacts = append(u.Artifacts, a)
	}
	return u
}

func (fx *fixture) upload(id string, u metalv1.SnapshotUpload) {
	fx.t.Helper()
	s, err := fx.snapshots.Upload(fx.t.Context(), id, u)
	if err != nil || s.Status != metalv1.SnapshotUploading && s.Status != metalv1.SnapshotCompleted {
		fx.t.Fatalf("%+v, %v", s, err)
	}
}

// verify compares the uploaded objects with the snapshot.
func (fx *fixture) verify(s metalv1.Snapshot) {
	fx.t.Helper()
	if s.Status != metalv1.SnapshotCompleted || s.Error != nil {
		fx.t.Fatalf("the snapshot is %s: %+v", s.Status, s.Error)
	}
	for _, a := range s.Artifacts {
		object := fx.s3.Object(a.Name)
		z, err := zstd.NewReader(bytes.NewReader(object))
		if err != nil {
			fx.t.Fatal(err)
		}
		plain, err := io.ReadAll(z)
		z.Close()
		if err != nil {
			fx.t.Fatal(err)
		}
		sum := sha256.Sum256(plain)
		if hex.EncodeToString(sum[:]) != a.SHA256 || int64(len(plain)) != a.SizeBytes || int64(len(object)) != a.StoredSizeBytes || a.Progress != 1 {
			fx.t.Errorf("object has digest %s, size %d and stored size %d; snapshot reports %+v", hex.EncodeToString(sum[:]), len(plain), len(object), a)
		}
		switch a.Name {
		case "kernel":
			if string(plain) != "a kernel" || len(a.Parts) != 1 {
				fx.t.Errorf("the kernel is %q in parts %+v", plain, a.Parts)
			}
		case "rootfs":
			if len(a.Parts) != parts {
				fx.t.Errorf("rootfs parts = %+v", a.Parts)
			}
			fx.compare(plain)
		}
	}
}

func (fx *fixture) compare(disk []byte) {
	fx.t.Helper()
	dir := fx.t.TempDir()
	got, want := filepath.Join(dir, "got"), filepath.Join(dir, "want")
	if err := errors.Join(os.WriteFile(got, disk, 0o600), os.WriteFile(want, fx.before, 0o600)); err != nil {
		fx.t.Fatal(err)
	}
	for _, args := range [][]string{{"check", "-q", got}, {"compare", "-q", "-f", "qcow2", "-F", "raw", got, want}} {
		if out, err := exec.CommandContext(fx.t.Context(), "qemu-img", args...).CombinedOutput(); err != nil {
			fx.t.Errorf("qemu-img %v: %v %s", args, err, out)
		}
	}
}

// waitDeleted waits until a snapshot's record, files and reservations are gone.
func (fx *fixture) waitDeleted(id string) {
	fx.t.Helper()
	if _, err := fx.snapshots.Get(fx.t.Context(), id); !errors.Is(err, snapshot.ErrNotFound) {
		fx.t.Errorf("a deleted snapshot: %v", err)
	}
	wait.Until(fx.t, "no snapshot records remain", func() (int, bool) {
		n := 0
		err := fx.db.View(fx.t.Context(), func(r store.Reader) error {
			l, err := r.List(store.Query{Kind: snapshot.Records.Kind.Name})
			n = len(l.Objects)
			return err
		})
		if err != nil {
			fx.t.Fatal(err)
		}
		return n, n == 0
	})
	entries, err := os.ReadDir(filepath.Join(fx.base, "snapshots"))
	if err != nil || len(entries) != 0 || fx.pinCount() != 0 || fx.pool.Reserved("snapshot/"+id) != 0 {
		fx.t.Errorf("left: %v, %d holders, %d bytes, %v", entries, fx.pinCount(), fx.pool.Reserved("snapshot/"+id), err)
	}
}
