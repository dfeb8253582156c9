// Package snapshots takes, schedules and prunes etcd snapshots.
//
// Inputs: a tenant, its EtcdSnapshot objects, the health of its etcd members and the blob store.
//
// Outputs: blobs; automatic EtcdSnapshot objects; the status and finalizer of every EtcdSnapshot;
// the SnapshotsFailing condition. A restore also marks a snapshot that it cannot read as missing.
package snapshots

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/etcdarchive"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// manualTimeout is how long a manual snapshot is retried. Automatic ones are retried indefinitely.
	manualTimeout        = time.Minute
	firstRetry           = 2 * time.Second
	maxRetry             = time.Minute
	reasonRetrying       = "Retrying"
	blobOperationTimeout = 30 * time.Second
	heldPruneRecheck     = time.Minute
)

var errDeleted = errors.New("the snapshot was deleted")

// Reconciler is keyed by tenant name. All exported fields are required.
type Reconciler struct {
	Store   store.Store
	Access  *access.Cache
	Archive *etcdarchive.Archive
	Logger  *slog.Logger
	// PolicyIsCurrent reports whether the database is known to have the tenant's latest snapshot policy.
	PolicyIsCurrent func(ctx context.Context, tenant string) bool

	listed  sync.Map // tenant name to listing
	retries sync.Map // snapshot UID to backoff
}

type backoff struct {
	op       string
	failures int
	next     time.Time
}

// Sources returns what wakes the Reconciler. A tenant without an endpoint has never had etcd, so
// its events are ignored until it is deleted.
func Sources() []reconcile.Source {
	return []reconcile.Source{
		{Query: store.Query{Kind: cloud.EtcdSnapshots.Kind.Name}, Keys: cluster.ParentKey},
		{Query: store.Query{Kind: cloud.EtcdRestores.Kind.Name}, Keys: cluster.ParentKey},
		{Query: store.Query{Kind: cloud.Tenants.Kind.Name}, Keys: func(e store.Event) []string {
			var status struct{ ControlPlaneEndpoint string }
			_ = json.Unmarshal(e.Object.Status, &status)
			if status.ControlPlaneEndpoint == "" && e.Object.DeletionTimestamp == nil && e.Type != store.Deleted {
				return nil
			}
			return []string{e.Object.Name}
		}},
	}
}

// Reconcile advances the snapshots of one tenant. Each write wakes it again. It also deletes the
// snapshots of tenants that no longer exist, so that deleting a tenant never waits for the blob
// store.
func (r *Reconciler) Reconcile(ctx context.Context, tenant string) (reconcile.Result, error) {
	var (
		t       *cloud.Tenant
		list    []*cloud.EtcdSnapshot
		restore *cloud.EtcdRestore
	)
	err := r.Store.View(ctx, func(rd store.Reader) (err error) {
		t, err = cloud.Tenants.Get(rd, tenant)
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return err
		}
		if restore, err = cloud.ActiveRestore(rd, tenant); err != nil {
			return err
		}
		list, err = cloud.ListEtcdSnapshots(rd, tenant)
		return err
	})
	if err != nil {
		return reconcile.Result{}, err
	}
	var after time.Duration
	if len(expired(t, list, restore)) > 0 {
		if t == nil || t.Deleting() || r.PolicyIsCurrent(ctx, tenant) {
			return reconcile.Result{After: cluster.Immediately}, r.prune(ctx, t, tenant)
		}
		after = heldPruneRecheck
	}
	for _, s := range list {
		if s.Deleting() && slices.Contains(s.Finalizers, cloudv1.FinalizerSnapshotData) {
			after = reconcile.Sooner(after, r.attempt(ctx, s, "delete", r.finalize))
		} else if !s.Deleting() && s.Status.Phase == cloudv1.SnapshotPending {
			after = reconcile.Sooner(after, r.attempt(ctx, s, "take", r.take))
		}
	}
	if t == nil || t.Deleting() {
		r.listed.Delete(tenant)
		return reconcile.Result{After: after}, nil
	}
	nextComparison, err := r.compareWithBlobs(ctx, t, list)
	if err != nil {
		r.Logger.WarnContext(ctx, "cannot compare the etcd snapshots with the blob store", "tenant", tenant, "error", err)
	}
	after = reconcile.Sooner(after, nextComparison)
	next, err := r.schedule(ctx, t, list, restore)
	return reconcile.Result{After: reconcile.Sooner(after, next)}, errors.Join(err, r.report(ctx, t, list))
}

// prune deletes the expired snapshots. It determines them again inside its transaction, because a
// restore may have been requested since the caller checked.
func (r *Reconciler) prune(ctx context.Context, t *cloud.Tenant, tenant string) error {
	return r.Store.Update(ctx, func(tx store.Tx) error {
		current, errTenant := cloud.Tenants.Get(tx, tenant)
		if t == nil && errors.Is(errTenant, store.ErrNotFound) {
			errTenant = nil
		}
		restore, errRestore := cloud.ActiveRestore(tx, tenant)
		list, err := cloud.ListEtcdSnapshots(tx, tenant)
		if err := errors.Join(errTenant, errRestore, err); err != nil {
			return err
		}
		for _, s := range expired(current, list, restore) {
			if _, err := tx.Delete(cloud.EtcdSnapshots.Kind.Name, s.Name, 0); err != nil {
				return err
			}
		}
		return nil
	})
}

// schedule requests a snapshot if one is due, and otherwise returns the time until one is.
func (r *Reconciler) schedule(ctx context.Context, t *cloud.Tenant, list []*cloud.EtcdSnapshot, restore *cloud.EtcdRestore) (time.Duration, error) {
	wait, ok := nextScheduled(t, list, time.Now())
	switch {
	case !ok || restore != nil:
		return 0, nil
	case wait > 0:
		return wait, nil
	}
	s, err := cluster.Load(ctx, r.Store, t.Name)
	if err != nil || !s.Bootstrap.Done {
		return 0, err
	}
	return 0, r.Store.Update(ctx, func(tx store.Tx) error {
		_, err := request(tx, t, cloudv1.TriggerScheduled, "")
		return err
	})
}

func (r *Reconciler) report(ctx context.Context, t *cloud.Tenant, list []*cloud.EtcdSnapshot) error {
	c := failing(t, list)
	if cluster.Condition(t.Status.Conditions, c.Type).Message == c.Message {
		return nil
	}
	return cluster.Update(ctx, r.Store, t, func(tx store.Tx, current *cluster.Snapshot) error {
		status := &current.Tenant.Status
		status.Conditions = cluster.WithConditions(status.Conditions, time.Now(), c)
		return cloud.Tenants.Update(tx, current.Tenant)
	})
}

// attempt runs an operation on s unless it failed too recently, and reports a failure in the status
// of s. It returns the time until the next attempt, or zero.
func (r *Reconciler) attempt(ctx context.Context, s *cloud.EtcdSnapshot, op string, f func(context.Context, *cloud.EtcdSnapshot) error) time.Duration {
	entry, _ := r.retries.Load(s.UID)
	b, _ := entry.(backoff)
	if wait := time.Until(b.next); wait > 0 && b.op == op {
		return wait
	}
	cause := f(ctx, s)
	if cause == nil || errors.Is(cause, errDeleted) || ctx.Err() != nil {
		r.retries.Delete(s.UID)
		return 0
	}
	r.Logger.WarnContext(ctx, "etcd snapshot operation failed", "operation", op, "snapshot", s.Name, "error", cause)
	takingManual := !s.Deleting() && s.Status.Trigger == cloudv1.TriggerManual
	giveUp := takingManual && b.failures > 0 && time.Since(s.CreatedAt) >= manualTimeout
	err := r.update(ctx, s, func(s *cloud.EtcdSnapshot) {
		message := fmt.Sprintf("cannot %s the snapshot: %v", op, cause)
		if giveUp {
			fail(s, message)
		} else {
			cloud.SetProgress(&s.Status.Readiness, false, false, reasonRetrying, message)
		}
	})
	if giveUp && err == nil {
		r.retries.Delete(s.UID)
		return 0
	}
	wait := retry.Delay(b.failures+1, firstRetry, maxRetry)
	r.retries.Store(s.UID, backoff{op: op, failures: b.failures + 1, next: time.Now().Add(wait)})
	return wait
}

func fail(s *cloud.EtcdSnapshot, message string) {
	s.Status.Phase = cloudv1.SnapshotFailed
	cloud.SetProgress(&s.Status.Readiness, false, true, "Failed", message)
}

// update changes the stored s. It returns errDeleted if s has been deleted since it was read.
func (r *Reconciler) update(ctx context.Context, s *cloud.EtcdSnapshot, change func(*cloud.EtcdSnapshot)) error {
	return r.Store.Update(ctx, func(tx store.Tx) error {
		current, err := cloud.EtcdSnapshots.Get(tx, s.Name)
		deletedSince := err == nil && (current.UID != s.UID || current.Deleting() != s.Deleting())
		if deletedSince || errors.Is(err, store.ErrNotFound) {
			return errDeleted
		}
		if err != nil {
			return err
		}
		change(current)
		return cloud.EtcdSnapshots.Update(tx, current)
	})
}

func (r *Reconciler) finalize(ctx context.Context, s *cloud.EtcdSnapshot) error {
	deleteCtx, cancel := context.WithTimeout(ctx, blobOperationTimeout)
	defer cancel()
	if err := r.Archive.Blobs.Delete(deleteCtx, s.Status.Key); err != nil {
		return err
	}
	return r.update(ctx, s, func(s *cloud.EtcdSnapshot) {
		s.Finalizers = slices.DeleteFunc(s.Finalizers, func(f string) bool { return f == cloudv1.FinalizerSnapshotData })
	})
}

// take stores the snapshot unless its blob exists, and marks it ready once it has been read back.
func (r *Reconciler) take(ctx context.Context, s *cloud.EtcdSnapshot) error {
	var size int64
	digest := sha256.New()
	verify := func(ctx context.Context, progress io.Writer) (err error) {
		size, err = r.Archive.Copy(ctx, io.MultiWriter(digest, progress), s.Status.Key)
		return err
	}
	err := r.transfer(ctx, s, "verified", verify)
	if errors.Is(err, blob.ErrNotFound) && s.Status.Trigger == cloudv1.TriggerUpload {
		return r.update(ctx, s, func(s *cloud.EtcdSnapshot) {
			fail(s, "the uploaded data is missing; delete the snapshot and upload it again")
		})
	}
	if errors.Is(err, blob.ErrNotFound) {
		if err := r.capture(ctx, s); err != nil {
			return err
		}
		err = r.transfer(ctx, s, "verified", verify)
	}
	if err != nil && !errors.Is(err, etcdarchive.ErrCorrupt) {
		return err
	}
	return r.update(ctx, s, func(s *cloud.EtcdSnapshot) {
		switch {
		case err == nil:
			markReady(s, size, digest)
		case s.Annotations[meta.AnnotationRecovered] == "true":
			MarkMissing(s, err) // The blob may be in the middle of a copy.
		default:
			fail(s, err.Error())
		}
	})
}

func (r *Reconciler) transfer(ctx context.Context, s *cloud.EtcdSnapshot, verb string, f func(context.Context, io.Writer) error) error {
	return etcdarchive.Transfer(ctx, func(bytes int64) error {
		return r.update(ctx, s, func(s *cloud.EtcdSnapshot) {
			if bytes > 0 { // Until data flows, keep showing the last failure.
				cloud.SetProgress(&s.Status.Readiness, false, false, "Transferring", fmt.Sprintf("%s %d MiB", verb, bytes>>20))
			}
		})
	}, f)
}

// capture streams a snapshot from a machine to the archive.
func (r *Reconciler) capture(ctx context.Context, s *cloud.EtcdSnapshot) error {
	tenant, _ := cloud.SplitName(s.Name)
	c, err := cluster.Load(ctx, r.Store, tenant)
	switch {
	case err != nil:
		return err
	case c.Restore != nil:
		return errors.New("the tenant is being restored")
	case !c.Bootstrap.Done:
		return errors.New("etcd has not been bootstrapped")
	}
	from, err := r.chooseSource(ctx, c, s)
	if err != nil {
		return err
	}
	m := from.machine
	started := time.Now().UTC()
	err = r.transfer(ctx, s, "stored", func(ctx context.Context, progress io.Writer) error {
		return r.Access.Call(ctx, m, func(c *machineapi.Client) error {
			data, err := from.open(ctx, c)
			if err != nil {
				return err
			}
			return r.Archive.Put(ctx, s.Status.Key, io.TeeReader(data, progress))
		})
	})
	if err != nil {
		return err
	}
	return r.update(ctx, s, func(s *cloud.EtcdSnapshot) {
		s.Status.TakenAt = started
		s.Status.Machine = m.Name
		s.Status.WithoutQuorum = from.withoutQuorum
		s.Status.KubernetesVersion = m.Status.KubernetesVersion
	})
}
