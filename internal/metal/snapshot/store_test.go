//go:build integration

package snapshot_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/snapshot"
	"freehold.dev/freehold/internal/metal/vm"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestSnapshotIsPointInTime(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	if s.Status != metalv1.SnapshotStaged || s.VirtualMachineID != "a" || len(s.Artifacts) != 3 || !s.ExpiresAt.Equal(fx.now.UTC().Add(48*time.Hour)) {
		t.Errorf("created snapshot = %+v", s)
	}
	// Neither later writes nor deleting the disk affect the snapshot.
	d, err := fx.disks.Lookup(t.Context(), "a")
	if err != nil {
		t.Fatal(err)
	}
	fx.write(d.Path, 2)
	if err := fx.disks.Remove(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	fx.startReconciler()
	fx.upload(s.ID, fx.begin())
	fx.verify(fx.wait(s.ID, finished))
	entries, err := os.ReadDir(filepath.Join(fx.base, "snapshots", s.ID))
	if err != nil || len(entries) != 3 {
		t.Errorf("directory has %v, %v", entries, err)
	}
	if fx.pinCount() != 0 {
		t.Errorf("images are pinned by %v", fx.pins)
	}
	if used := fx.pool.Used(); used < 21*mib || used > 25*mib {
		t.Errorf("%d bytes are reserved", used)
	}
	if err := fx.snapshots.Delete(t.Context(), s.ID); err != nil {
		t.Fatal(err)
	}
	fx.waitDeleted(s.ID)
}

func TestCreateErrors(t *testing.T) {
	fx := newFixture(t)
	if _, err := fx.snapshots.Create(t.Context(), "b", false); !errors.Is(err, vm.ErrNotFound) {
		t.Errorf("missing VM: %v", err)
	}
	if _, err := fx.snapshots.Create(t.Context(), "a", true); !errors.Is(err, snapshot.ErrNotImplemented) {
		t.Errorf("with memory: %v", err)
	}
	fx.totalMiB = 60
	if _, err := fx.snapshots.Create(t.Context(), "a", false); !errors.Is(err, vm.ErrInsufficientCapacity) {
		t.Errorf("full host: %v", err)
	}
	if err := fx.disks.Remove(t.Context(), "a"); err != nil {
		t.Fatal(err)
	}
	if _, err := fx.snapshots.Create(t.Context(), "a", false); !errors.Is(err, vm.ErrConflict) {
		t.Errorf("without a disk: %v", err)
	}
	fx.waitDeleted("none")
	if err := fx.snapshots.Delete(t.Context(), "none"); !errors.Is(err, snapshot.ErrNotFound) {
		t.Errorf("Delete: %v", err)
	}
	if _, err := fx.snapshots.Upload(t.Context(), "none", fx.begin()); !errors.Is(err, snapshot.ErrNotFound) {
		t.Errorf("Upload: %v", err)
	}
}

func TestSnapshotExpires(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	fx.startReconciler()
	fx.wait(s.ID, staged)
	fx.close()
	fx.mu.Lock()
	fx.now = fx.now.Add(47 * time.Hour)
	fx.mu.Unlock()
	fx.start()
	fx.startReconciler()
	if _, err := fx.snapshots.Get(t.Context(), s.ID); err != nil {
		t.Fatal(err)
	}
	fx.close()
	fx.mu.Lock()
	fx.now = fx.now.Add(2 * time.Hour)
	fx.mu.Unlock()
	fx.start()
	fx.startReconciler()
	wait.Until(t, "the snapshot expires", func() (metalv1.Snapshot, bool) {
		got, err := fx.snapshots.Get(t.Context(), s.ID)
		return got, errors.Is(err, snapshot.ErrNotFound)
	})
	fx.waitDeleted(s.ID)
}

// The daemon crashes before Create returns.
func TestInterruptedCreateIsRemoved(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	err := fx.db.Update(t.Context(), func(tx store.Tx) error {
		r, err := snapshot.Records.Get(tx, s.ID)
		if err != nil {
			return err
		}
		r.Status.Phase = snapshot.Sealing
		return snapshot.Records.Update(tx, r)
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(filepath.Join(fx.base, "snapshots", "stranger"), 0o700); err != nil {
		t.Fatal(err)
	}
	fx.close()
	fx.start()
	fx.waitDeleted(s.ID)
	if d, err := fx.disks.Lookup(t.Context(), "a"); err != nil || d.Depth != 2 {
		t.Errorf("the disk is %+v, %v", d, err)
	}
}

func TestStagingRetryLimit(t *testing.T) {
	fx := newFixture(t)
	s := fx.create()
	dir := filepath.Join(fx.base, "snapshots", s.ID)
	sealed, err := filepath.Glob(filepath.Join(dir, "disk.*"))
	if err != nil || len(sealed) == 0 {
		t.Fatalf("sealed: %v, %v", sealed, err)
	}
	for _, path := range sealed {
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
	}
	fx.upload(s.ID, fx.begin())
	tries := 0
	for ; tries < 10; tries++ {
		if got, err := fx.snapshots.Get(t.Context(), s.ID); err != nil {
			t.Fatal(err)
		} else if got.Status == metalv1.SnapshotFailed {
			break
		}
		if err := fx.snapshots.Delete(t.Context(), s.ID); !errors.Is(err, snapshot.ErrInUse) {
			t.Fatalf("Delete during retries = %v, want ErrInUse", err)
		}
		_, _ = fx.snapshots.Reconcile(t.Context(), s.ID)
	}
	got, err := fx.snapshots.Get(t.Context(), s.ID)
	if err != nil || got.Error == nil || got.Error.Code != metalv1.CodeInternal || tries < 2 {
		t.Fatalf("after %d tries: %+v, %v", tries, got, err)
	}
	for _, name := range []string{"rootfs", "rootfs.zst.new"} {
		if _, err := os.Stat(filepath.Join(dir, name)); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%s is left behind: %v", name, err)
		}
	}
	if err := fx.snapshots.Delete(t.Context(), s.ID); err != nil {
		t.Fatal(err)
	}
	fx.startReconciler()
	fx.waitDeleted(s.ID)
}
