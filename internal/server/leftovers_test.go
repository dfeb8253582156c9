package server

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestInterruptedUploadsAreCollected(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		s := testkit.Store(t, cloud.EtcdSnapshots.Kind)
		create := func(names ...string) {
			for _, name := range names {
				path := filepath.Join(dir, name)
				if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, nil, 0o600)); err != nil {
					t.Fatal(err)
				}
			}
		}
		collectAfter := func(d time.Duration) {
			<-time.After(d)
			if _, err := (leftoverCollector{s, blob.Dir(dir)}).Reconcile(t.Context(), ""); err != nil {
				t.Fatal(err)
			}
		}
		wantExist := func(want bool, names ...string) {
			t.Helper()
			for _, name := range names {
				if _, err := os.Stat(filepath.Join(dir, name)); (err == nil) != want {
					t.Errorf("%s exists: %t, want %t", name, err == nil, want)
				}
			}
		}
		garbage := []string{"backups/.a.backup.partial", "etcd/gone/.upload.age.partial", "images/incoming/.x.partial", "images/incoming/y"}
		// The database knows none of these but the pending snapshot.
		needed := []string{
			"backups/b.backup", "backups/.b.backup.partial", "etcd/unknown/s.age", "etcd/t/.pending.age.partial", "images/0123",
			"vm-backups/k/s/data/a-1", "vm-backups/k/s/data/.a-2.partial",
		}
		create(garbage...)
		create(needed...)
		pending := &cloud.EtcdSnapshot{Name: "t/pending"}
		pending.Status.Key = "etcd/t/pending.age"
		if err := s.Update(t.Context(), func(tx store.Tx) error { return cloud.EtcdSnapshots.Create(tx, pending) }); err != nil {
			t.Fatal(err)
		}

		collectAfter(0)
		const running = "images/incoming/.running.partial"
		create(running)
		collectAfter(leftoverGrace - time.Hour)
		wantExist(true, garbage...)
		collectAfter(time.Hour)
		wantExist(false, garbage...)
		wantExist(true, append(needed, running)...)
	})
}
