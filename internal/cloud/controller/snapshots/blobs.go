package snapshots

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	listInterval        = 5 * time.Minute
	listIntervalMissing = time.Minute // while a snapshot is missing, or listing fails
	readInterval        = 24 * time.Hour
	readIntervalFailed  = 5 * time.Minute // Even a damaged blob may only have been in the middle of a copy.
)

// listing records when the blobs of a tenant were last listed.
type listing struct {
	tenantUID string
	at        time.Time
}

// StoredKeys returns the keys of the snapshots of t that are in the blob store, whatever the database says.
func StoredKeys(ctx context.Context, archive *etcdarchive.Archive, t *cloud.Tenant) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, blobOperationTimeout)
	defer cancel()
	return archive.Blobs.List(ctx, cloud.SnapshotDir(t))
}

// compareWithBlobs makes the snapshots of t match the blob store, if that is due. It returns the time until
// it is due again, or zero if there is nothing to compare.
func (r *Reconciler) compareWithBlobs(ctx context.Context, t *cloud.Tenant, list []*cloud.EtcdSnapshot) (time.Duration, error) {
	var interval time.Duration
	switch {
	case slices.ContainsFunc(list, isMissing):
		interval = listIntervalMissing
	case len(list) > 0:
		interval = listInterval
	}
	entry, _ := r.listed.Load(t.Name)
	last, _ := entry.(listing)
	wait := max(0, interval-time.Since(last.at))
	if last.tenantUID == t.UID && (wait > 0 || len(list) == 0) {
		return wait, nil
	}
	keys, err := StoredKeys(ctx, r.Archive, t)
	if err != nil {
		return listIntervalMissing, fmt.Errorf("list the blobs: %w", err)
	}
	if err := r.adopt(ctx, t, list, keys); err != nil {
		return listIntervalMissing, fmt.Errorf("add the snapshots that the database lacks: %w", err)
	}
	r.listed.Store(t.Name, listing{t.UID, time.Now()})
	return interval, r.checkBlobs(ctx, t, list, keys)
}

// checkBlobs updates the snapshots whose blobs have disappeared or returned. Of the others it reads back
// at most one, so that a new snapshot does not wait for long.
func (r *Reconciler) checkBlobs(ctx context.Context, t *cloud.Tenant, list []*cloud.EtcdSnapshot, keys []string) error {
	var (
		due  []*cloud.EtcdSnapshot
		errs []error
	)
	for _, s := range list {
		exists := slices.Contains(keys, s.Status.Key)
		switch {
		case !cloud.Restorable(t, s) && !isMissing(s):
		case !exists && !lacksBlob(s):
			errs = append(errs, r.update(ctx, s, func(s *cloud.EtcdSnapshot) { MarkMissing(s, blob.ErrNotFound) }))
		case exists && lacksBlob(s):
			errs = append(errs, r.readBack(ctx, s))
		case exists && readBackDue(s):
			due = append(due, s)
		}
	}
	if len(due) > 0 {
		oldest := slices.MinFunc(due, func(a, b *cloud.EtcdSnapshot) int { return a.Status.CheckedAt.Compare(b.Status.CheckedAt) })
		errs = append(errs, r.readBack(ctx, oldest))
	}
	return errors.Join(errs...)
}

func readBackDue(s *cloud.EtcdSnapshot) bool {
	if readyCondition(s).Status == meta.ConditionTrue {
		return time.Since(s.Status.CheckedAt) >= readInterval
	}
	return time.Since(s.Status.CheckedAt) >= readIntervalFailed
}

// readBack verifies the blob of s and stores the result. A failed download does not change the phase,
// because a restore would then pass over a snapshot that is probably intact.
func (r *Reconciler) readBack(ctx context.Context, s *cloud.EtcdSnapshot) error {
	var size int64
	digest := sha256.New()
	ignoreProgress := func(int64) error { return nil }
	err := etcdarchive.Transfer(ctx, ignoreProgress, func(ctx context.Context, progress io.Writer) (err error) {
		size, err = r.Archive.Copy(ctx, io.MultiWriter(digest, progress), s.Status.Key)
		return err
	})
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return r.update(ctx, s, func(s *cloud.EtcdSnapshot) {
		switch {
		case err == nil:
			markReady(s, size, digest)
		case errors.Is(err, etcdarchive.ErrCorrupt):
			MarkMissing(s, err)
		default:
			s.Status.CheckedAt = time.Now().UTC()
			cloud.SetProgress(&s.Status.Readiness, false, false, reasonRetrying, fmt.Sprintf("cannot read the snapshot back: %v", err))
		}
	})
}

// isMissing reports whether s is in the phase that covers both absent and damaged blobs.
func isMissing(s *cloud.EtcdSnapshot) bool { return s.Status.Phase == cloudv1.SnapshotMissing }

func lacksBlob(s *cloud.EtcdSnapshot) bool {
	return readyCondition(s).Reason == cloudv1.ReasonBlobMissing
}

// MarkMissing records in s that reading its blob failed with [blob.ErrNotFound] or [etcdarchive.ErrCorrupt].
func MarkMissing(s *cloud.EtcdSnapshot, cause error) {
	reason := cloudv1.ReasonBlobDamaged
	if errors.Is(cause, blob.ErrNotFound) {
		reason = cloudv1.ReasonBlobMissing
	}
	s.Status.Phase = cloudv1.SnapshotMissing
	s.Status.CheckedAt = time.Now().UTC()
	message := fmt.Sprintf("%s: %v; put back a copy of the blob and wait a few minutes, or delete the snapshot", s.Status.Key, cause)
	cloud.SetProgress(&s.Status.Readiness, false, false, reason, message)
}

func markReady(s *cloud.EtcdSnapshot, size int64, digest hash.Hash) {
	s.Status.Size = size
	s.Status.SHA256 = hex.EncodeToString(digest.Sum(nil))
	s.Status.Phase = cloudv1.SnapshotReady
	s.Status.CheckedAt = time.Now().UTC()
	cloud.SetProgress(&s.Status.Readiness, true, false, "Ready", "")
}

// adopt creates objects for the keys that have none.
func (r *Reconciler) adopt(ctx context.Context, t *cloud.Tenant, list []*cloud.EtcdSnapshot, keys []string) error {
	for _, key := range keys {
		if slices.ContainsFunc(list, func(s *cloud.EtcdSnapshot) bool { return s.Status.Key == key }) {
			continue
		}
		err := r.Store.Update(ctx, func(tx store.Tx) error {
			s := cloud.SnapshotFromKey(t, key)
			if s == nil {
				return nil
			}
			if existing, err := cloud.EtcdSnapshots.Get(tx, s.Name); err == nil {
				if existing.Status.Key == key {
					return nil // It was uploaded after list was read.
				}
				// Another snapshot has taken the name.
				unused := cloud.TimestampedName(tx, cloud.EtcdSnapshots.Kind, t.Name, string(s.Status.Trigger), s.Status.TakenAt)
				s.Name = cloud.SubName(t.Name, unused)
			}
			return cloud.EtcdSnapshots.Create(tx, s)
		})
		if err != nil {
			return err
		}
	}
	return nil
}
