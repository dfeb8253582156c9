package server

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"time"

	"freehold.dev/freehold/internal/atlas/images"
	"freehold.dev/freehold/internal/backup"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	leftoverController = "blob-leftovers"
	// leftoversBlob has the time at which each leftover was first seen, by key.
	leftoversBlob = "server/blob-leftovers"
	// leftoverGrace is longer than any upload takes, by this server or another.
	leftoverGrace    = 7 * 24 * time.Hour
	leftoverInterval = 6 * time.Hour
	leftoverTimeout  = 10 * time.Minute
)

// leftoverCollector deletes what interrupted uploads of server backups, etcd snapshots and images have left in
// the blob store. Their keys are never used again. It deletes no finished blob, so it is safe with a database
// that is older than the blob store. VM backups collect their own garbage.
type leftoverCollector struct {
	store store.Store
	blobs blob.Store
}

// collectLeftovers adds the controller, which requeues itself.
func (s *Server) collectLeftovers(blobs blob.Store) error {
	err := s.controllers.Add(reconcile.Controller{Name: leftoverController, Reconciler: leftoverCollector{s.Store, blobs}, BackoffMax: leftoverInterval})
	if err == nil {
		s.controllers.Wake(leftoverController, "all")
	}
	return err
}

// Reconcile implements [reconcile.Reconciler].
func (c leftoverCollector) Reconcile(ctx context.Context, _ string) (reconcile.Result, error) {
	ctx, cancel := context.WithTimeout(ctx, leftoverTimeout)
	defer cancel()
	found, err := c.find(ctx)
	if err != nil {
		// The controllers that need the blob store report its failures.
		return reconcile.Result{}, reconcile.Expected(fmt.Errorf("look for interrupted uploads: %w", err))
	}
	before, retried, err := c.load(ctx)
	if err != nil {
		return reconcile.Result{}, err
	}
	after := map[string]time.Time{}
	var errs []error
	for _, key := range found {
		switch seenAt, seen := before[key]; {
		case retried[key]:
		case !seen:
			after[key] = time.Now().UTC()
		case time.Since(seenAt) < leftoverGrace:
			after[key] = seenAt
		default:
			if err := c.blobs.Delete(ctx, key); err != nil {
				after[key] = seenAt
				errs = append(errs, fmt.Errorf("delete the interrupted upload %s: %w", key, err))
			}
		}
	}
	if !maps.EqualFunc(before, after, time.Time.Equal) {
		data, _ := json.Marshal(after) // plain data, always encodable
		errs = append(errs, c.store.Update(ctx, func(tx store.Tx) error { return tx.PutBlob(leftoversBlob, data) }))
	}
	return reconcile.Result{After: leftoverInterval}, errors.Join(errs...)
}

// load returns the content of leftoversBlob, and the keys of etcd snapshots, whose upload may be repeated at any time.
func (c leftoverCollector) load(ctx context.Context) (seenAt map[string]time.Time, retried map[string]bool, _ error) {
	retried = map[string]bool{}
	err := c.store.View(ctx, func(r store.Reader) error {
		snapshots, _, err := cloud.EtcdSnapshots.List(r, store.Query{})
		if err != nil {
			return err
		}
		for _, s := range snapshots {
			retried[s.Status.Key] = true
		}
		data, err := r.Blob(leftoversBlob)
		if err == nil {
			return json.Unmarshal(data, &seenAt)
		}
		if errors.Is(err, store.ErrNotFound) {
			return nil
		}
		return err
	})
	if err != nil {
		return nil, nil, fmt.Errorf("read the known interrupted uploads: %w", err)
	}
	return seenAt, retried, nil
}

// find returns the keys of the uploads that are running or were interrupted.
func (c leftoverCollector) find(ctx context.Context) (keys []string, _ error) {
	dirs := []string{backup.BlobDir, images.IncomingDir}
	err := c.blobs.Scan(ctx, cloud.SnapshotRoot, func(name string, kind blob.Kind) {
		if kind == blob.Directory {
			dirs = append(dirs, cloud.SnapshotRoot+"/"+name)
		}
	})
	if err != nil {
		return nil, err
	}
	for _, dir := range dirs {
		unfinished, finished := map[string]bool{}, map[string]bool{}
		err := c.blobs.Scan(ctx, dir, func(name string, kind blob.Kind) {
			// An image's upload ends with a move out of its directory.
			if kind == blob.Partial || (kind == blob.Complete && dir == images.IncomingDir) {
				unfinished[name] = true
			} else {
				finished[name] = true
			}
		})
		if err != nil {
			return nil, err
		}
		for name := range unfinished {
			if !finished[name] {
				keys = append(keys, dir+"/"+name)
			}
		}
	}
	return keys, nil
}
