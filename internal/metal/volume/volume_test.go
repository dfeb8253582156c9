package volume_test

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/storetest"
	"freehold.dev/freehold/internal/metal/image"
	"freehold.dev/freehold/internal/metal/migration"
	"freehold.dev/freehold/internal/metal/migration/transfer"
	"freehold.dev/freehold/internal/metal/storage"
	"freehold.dev/freehold/internal/metal/storage/qcow2"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/metal/volume"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// host has 1000 MiB of storage. It receives volumes by reading the files of source.
type host struct {
	*volume.Manager
	t      *testing.T
	source *host
	// duringCopy runs in the middle of a transfer.
	duringCopy func()
	// stored, if set, is called after a transfer has stored its progress.
	stored func()
}

var export = metalv1.VolumeExport{Move: "m1", Destination: "b"}

func newHost(t *testing.T) *host {
	h := &host{t: t, duringCopy: func() {}}
	dir := t.TempDir()
	h.check(os.Mkdir(filepath.Join(dir, "vms"), 0o700))
	h.start(volume.Config{
		Store: testkit.Store(t, vm.VolumeRecords.Kind), Files: storage.Volumes{BaseDir: dir},
		Sender: &transfer.Server{}, Receiver: h, Logger: slog.New(slog.DiscardHandler),
	})
	return h
}

func (h *host) start(c volume.Config) {
	c.Files.Pool = storage.NewPool(h)
	var err error
	h.Manager, err = volume.New(h.t.Context(), c)
	h.check(err)
}

func (h *host) check(err error) {
	h.t.Helper()
	h.want(nil)(nil, err)
}

// want returns a function that checks the error of a call.
func (h *host) want(want error) func(any, error) {
	return func(_ any, err error) {
		h.t.Helper()
		if !errors.Is(err, want) {
			h.t.Fatalf("got the error %v, want %v", err, want)
		}
	}
}

func (*host) Total(context.Context) (metalv1.Capacity, error) {
	return metalv1.Capacity{StorageMiB: 1000}, nil
}

func (h *host) DescribeVolume(ctx context.Context, id string, _ metalv1.VolumeSource) (*metalv1.SourceSnapshot, error) {
	return h.source.DescribeExport(ctx, id, export)
}

func (h *host) ReceiveVolume(_ context.Context, id string, _ metalv1.VolumeSource, _ string, f []metalv1.SourceFile, dir string, stored func(string, int64) error) error {
	h.check(os.WriteFile(filepath.Join(dir, f[0].Name), h.source.read(id), 0o600))
	h.duringCopy()
	if err := stored("0:1", 1); err != nil {
		return err
	}
	if h.stored != nil {
		h.stored()
	}
	return nil
}

func (h *host) path(id string) string { return filepath.Join(h.Files.Dir(), id+".qcow2") }

func (h *host) read(id string) []byte {
	data, err := os.ReadFile(h.path(id))
	h.check(err)
	return data
}

// createWithData creates the volume "x" of 600 MiB and returns the content of its file.
func (h *host) createWithData() []byte {
	h.want(nil)(h.Create(h.t.Context(), "x", metalv1.VolumeSpec{SizeMiB: 600}))
	data := append(h.read("x"), bytes.Repeat([]byte{1}, 64<<10)...)
	h.check(os.WriteFile(h.path("x"), data, 0o600))
	return data
}

func (h *host) wantEmpty() {
	h.t.Helper()
	h.want(nil)(h.Reconcile(h.t.Context(), "x"))
	h.want(vm.ErrVolumeNotFound)(h.Get(h.t.Context(), "x"))
	if ids, _ := h.Files.IDs(); len(ids) > 0 || h.Files.Pool.Used() != 0 {
		h.t.Fatalf("the files of %v and a reservation of %d bytes remain", ids, h.Files.Pool.Used())
	}
}

func TestReservations(t *testing.T) {
	h, ctx := newHost(t), t.Context()
	h.createWithData()
	h.start(h.Config)
	h.want(vm.ErrInsufficientCapacity)(h.Create(ctx, "y", metalv1.VolumeSpec{SizeMiB: 600}))
	h.want(vm.ErrInsufficientCapacity)(h.Update(ctx, "x", metalv1.VolumeUpdate{SizeMiB: 1001}))
	if _, err := h.Update(ctx, "x", metalv1.VolumeUpdate{SizeMiB: 599}); !errors.As(err, new(*vm.InvalidError)) {
		t.Fatalf("shrink: %v", err)
	}
	h.check(h.Delete(ctx, "x", ""))
	h.want(vm.ErrConflict)(h.Update(ctx, "x", metalv1.VolumeUpdate{SizeMiB: 700}))
	if used := h.Files.Pool.Used(); used != 600<<20 {
		t.Errorf("%d bytes are reserved after a refused increase", used)
	}
	h.wantEmpty()
}

func TestLostRecordKeepsTheData(t *testing.T) {
	h := newHost(t)
	data := h.createWithData()
	h.want(nil)(h.Create(t.Context(), "empty", metalv1.VolumeSpec{SizeMiB: 16}))
	h.Store = testkit.Store(t, vm.VolumeRecords.Kind)
	h.start(h.Config)
	h.want(os.ErrNotExist)(os.Stat(h.path("empty")))
	h.want(vm.ErrConflict)(h.Create(t.Context(), "x", metalv1.VolumeSpec{SizeMiB: 600, Source: &metalv1.VolumeSource{Move: "m1", URL: "https://a:9001"}}))
	h.want(nil)(h.Create(t.Context(), "x", metalv1.VolumeSpec{SizeMiB: 600}))
	if !bytes.Equal(h.read("x"), data) {
		t.Fatal("the data was replaced")
	}
}

func TestUnusableFile(t *testing.T) {
	h := newHost(t)
	h.createWithData()
	wantRefused := func(text string) {
		t.Helper()
		v, err := h.Create(t.Context(), "x", metalv1.VolumeSpec{SizeMiB: 600})
		if err != nil || v.Error == nil || !strings.Contains(v.Error.Message, text) {
			t.Fatalf("got %+v and %v, want the fault %q", v, err, text)
		}
		h.want(vm.ErrVolumeUnusable)(h.Files.Grant(vm.Attachment{ID: "x", SizeMiB: 600}, 1))
	}
	h.check(os.Remove(h.path("x")))
	wantRefused("is missing")
	h.check(qcow2.Create(h.path("x"), 600<<20, "/etc/passwd", image.Raw, nil))
	wantRefused("has a backing file")
}

// startMove returns two hosts, the second of which is about to receive "x" from the first.
func startMove(t *testing.T) (a, b *host) {
	a, b = newHost(t), newHost(t)
	b.source = a
	a.createWithData()
	a.want(nil)(a.Export(t.Context(), "x", export))
	b.want(nil)(b.Create(t.Context(), "x", metalv1.VolumeSpec{SizeMiB: 600, Source: &metalv1.VolumeSource{Move: "m1", URL: "https://a:9001"}}))
	return a, b
}

func TestMove(t *testing.T) {
	a, b := startMove(t)
	ctx := t.Context()
	a.want(migration.ErrForbidden)(a.DescribeExport(ctx, "x", metalv1.VolumeExport{Move: "m1", Destination: "c"}))
	a.want(migration.ErrForbidden)(a.StreamExport(ctx, "x", metalv1.VolumeExport{Move: "m0", Destination: "b"}, metalv1.StreamRequest{}))
	b.want(vm.ErrConflict)(b.Activate(ctx, "x", "m1"))
	b.want(nil)(b.Reconcile(ctx, "x"))
	a.check(a.Delete(ctx, "x", "m1"))
	a.want(vm.ErrConflict)(a.Activate(ctx, "x", "m1"))
	a.wantEmpty()
	b.want(vm.ErrConflict)(b.Activate(ctx, "x", "m0"))
	b.want(nil)(b.Activate(ctx, "x", "m1"))
	b.want(vm.ErrConflict)(nil, b.Delete(ctx, "x", "m1"))
}

func TestCopyOfAReactivatedSourceIsNeverComplete(t *testing.T) {
	a, b := startMove(t)
	b.duringCopy = func() { a.want(nil)(a.Activate(t.Context(), "x", "m1")) }
	b.want(migration.ErrForbidden)(b.Reconcile(t.Context(), "x"))
	b.want(vm.ErrConflict)(b.Activate(t.Context(), "x", "m1"))
}

func TestDeleteDuringTheCopy(t *testing.T) {
	_, b := startMove(t)
	b.duringCopy = func() { b.check(b.Delete(t.Context(), "x", "m1")) }
	b.want(nil)(b.Reconcile(t.Context(), "x"))
	b.wantEmpty()
}

func TestFailureIsReportedWhileTheStoreIsFull(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		_, b := startMove(t)
		ctx := t.Context()
		faulty := &storetest.FaultyStore{Store: b.Store, Full: true}
		b.Store = faulty
		b.want(store.ErrFull)(b.Reconcile(ctx, "x"))
		v, err := b.Get(ctx, "x")
		if err != nil || v.Error == nil || v.Error.Code != metalv1.CodeInsufficientCapacity {
			t.Fatalf("got %+v and %v, want the fault %s", v, err, metalv1.CodeInsufficientCapacity)
		}

		faulty.Full = false
		result, err := b.Reconcile(ctx, "x")
		if err != nil || result.After == 0 {
			t.Fatalf("got %+v and %v, want a delay before the next attempt", result, err)
		}
		<-time.After(result.After)
		b.stored = func() {
			if v, err := b.Get(ctx, "x"); err != nil || v.Error != nil {
				t.Errorf("got %+v and %v, want no fault once the transfer has made progress", v, err)
			}
		}
		b.want(nil)(b.Reconcile(ctx, "x"))
		v, err = b.Get(ctx, "x")
		if err != nil || v.State != metalv1.VolumeReceived {
			t.Fatalf("got %+v and %v, want a received volume", v, err)
		}
	})
}
