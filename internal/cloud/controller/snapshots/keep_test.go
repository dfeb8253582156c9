package snapshots

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

func TestKeep(t *testing.T) {
	db := testkit.Store(t, cloud.Kinds()...)
	archive := &etcdarchive.Archive{Blobs: blob.Dir(t.TempDir())}
	tenant := &cloud.Tenant{}
	tenant.Name = "a"
	tenant.UID = "uid"
	started := time.Now()
	for name, age := range map[string]time.Duration{"earlier": time.Hour, "pruned": time.Hour, "later": -time.Hour} {
		s := cloud.NewEtcdSnapshot(tenant, name, cloudv1.TriggerScheduled, started.Add(-age))
		s.Status.Phase = cloudv1.SnapshotReady
		err := db.Update(t.Context(), func(tx store.Tx) error { return cloud.EtcdSnapshots.Create(tx, s) })
		if err == nil && name != "pruned" {
			err = archive.Blobs.Put(t.Context(), s.Status.Key, strings.NewReader("data"))
		}
		if err != nil {
			t.Fatal(err)
		}
	}

	if err := Keep(t.Context(), db, archive, tenant, started); err != nil {
		t.Fatal(err)
	}
	err := db.View(t.Context(), func(r store.Reader) error {
		list, err := cloud.ListEtcdSnapshots(r, tenant.Name)
		for _, s := range list {
			if got, want := exemptFromRetention(s), s.Name == "a/earlier"; got != want {
				t.Errorf("%s is exempt: %t, want %t", s.Name, got, want)
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
