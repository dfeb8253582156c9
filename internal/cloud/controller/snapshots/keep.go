package snapshots

import (
	"context"
	"fmt"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/kernel/store"
)

// Keep exempts from retention the automatic snapshots of t that were taken before the given time. It is
// for a database that may have lost a longer retention, or the protection of a snapshot.
func Keep(ctx context.Context, db store.Store, archive *etcdarchive.Archive, t *cloud.Tenant, before time.Time) error {
	atRisk := func(r store.Reader) ([]*cloud.EtcdSnapshot, error) {
		list, err := cloud.ListEtcdSnapshots(r, t.Name)
		if err != nil {
			return nil, fmt.Errorf("list the etcd snapshots of tenant %s: %w", t.Name, err)
		}
		return cluster.Filter(list, func(s *cloud.EtcdSnapshot) bool {
			return mayExpire(s) && cloud.OwnsSnapshot(t, s) && s.Status.TakenAt.Before(before)
		}), nil
	}
	var list []*cloud.EtcdSnapshot
	err := db.View(ctx, func(r store.Reader) (err error) {
		list, err = atRisk(r)
		return err
	})
	if err != nil || len(list) == 0 {
		return err
	}
	// An object whose blob was pruned after the backup should expire. If that is unknown, keep it.
	keys, errBlobs := StoredKeys(ctx, archive, t)
	return db.Update(ctx, func(tx store.Tx) error {
		current, err := atRisk(tx)
		if err != nil {
			return err
		}
		for _, s := range current {
			if errBlobs == nil && !slices.Contains(keys, s.Status.Key) {
				continue
			}
			if err := markRecovered(tx, s); err != nil {
				return err
			}
		}
		return nil
	})
}

// MarkRestored exempts the automatic snapshots in a restored database from retention, because they may
// have been protected since. Call it before a server uses the database.
func MarkRestored(tx store.Tx) error {
	list, err := tx.List(store.Query{Kind: cloud.EtcdSnapshots.Kind.Name})
	if err != nil {
		return fmt.Errorf("list etcd snapshots: %w", err)
	}
	for _, object := range list.Objects {
		s, err := cloud.EtcdSnapshots.Decode(object)
		if err != nil || !mayExpire(s) { // What cannot be decoded is not pruned either.
			continue
		}
		if err := markRecovered(tx, s); err != nil {
			return err
		}
	}
	return nil
}

// mayExpire reports whether retention could delete usable data of s.
func mayExpire(s *cloud.EtcdSnapshot) bool {
	return s.Status.Phase != cloudv1.SnapshotFailed && !s.Deleting() && !exemptFromRetention(s)
}

func markRecovered(tx store.Tx, s *cloud.EtcdSnapshot) error {
	s.Annotations = labels.Merge(s.Annotations, labels.Set{meta.AnnotationRecovered: "true"})
	if err := cloud.EtcdSnapshots.Update(tx, s); err != nil {
		return fmt.Errorf("keep etcd snapshot %s: %w", s.Name, err)
	}
	return nil
}
