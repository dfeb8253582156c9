package images

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/download"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/store"
)

// Reasons of the Ready and Stalled conditions.
const (
	reasonStored         = "Stored"
	reasonPending        = "Pending"
	reasonAwaitingUpload = "AwaitingUpload"
	reasonDownloading    = "Downloading"
	reasonStaging        = "Staging"
	reasonUploading      = "Uploading"
	reasonRetrying       = "Retrying"
	reasonDeleting       = "Deleting"
	reasonFailed         = "Failed"
	reasonBlobMissing    = "BlobMissing"
)

// setState sets the Ready and Stalled conditions, which both follow from the reason.
func setState(r *meta.Readiness, reason, message string) {
	r.ObservedGeneration = 1 // the specs never change
	atlas.SetCondition(r, meta.ConditionReady, reason == reasonStored, reason, message)
	if reason == reasonFailed || reason == reasonBlobMissing {
		atlas.SetCondition(r, meta.ConditionStalled, true, reason, message)
	} else {
		atlas.RemoveCondition(r, meta.ConditionStalled)
	}
}

func isStalled(r meta.Readiness) bool { return atlas.IsTrue(r, meta.ConditionStalled) }

// permanentError is a failure that a retry would repeat.
type permanentError struct{ error }

func (e permanentError) Unwrap() error { return e.error }

func permanentf(format string, args ...any) error { return permanentError{fmt.Errorf(format, args...)} }

func isPermanent(err error) bool {
	return errors.As(err, new(permanentError)) || download.IsPermanent(err)
}

// current reads obj again. It returns [store.ErrNotFound] if another object has taken its name.
func current[S, T any](r store.Reader, kind store.Type[S, T], obj *store.Resource[S, T]) (*store.Resource[S, T], error) {
	latest, err := kind.Get(r, obj.Name)
	if err == nil && latest.UID != obj.UID {
		return nil, store.ErrNotFound
	}
	return latest, err
}

// edit applies f to the latest version of obj, and stores the result.
func edit[S, T any](ctx context.Context, db store.Store, kind store.Type[S, T], obj *store.Resource[S, T], f func(*store.Resource[S, T])) error {
	return db.Update(ctx, func(tx store.Tx) error {
		latest, err := current(tx, kind, obj)
		if err != nil {
			return err
		}
		f(latest)
		return kind.Update(tx, latest)
	})
}

// withBackoff returns a reconciler that calls step with each object. step returns when to call it
// again, or 0 if the object has settled.
//
// After a failure, step is not called until a backoff of at most maxDelay has passed. The manager's
// backoff would not do: a step reports its failure in the status, and every change ends that backoff.
func withBackoff[S, T any](
	db store.Store, kind store.Type[S, T], maxDelay time.Duration, step func(context.Context, *store.Resource[S, T]) (time.Duration, error),
) reconcile.Func {
	type backoff struct {
		uid      string
		deleting bool
		failures int
		until    time.Time
	}
	var backoffs sync.Map // by name
	return func(ctx context.Context, name string) (reconcile.Result, error) {
		obj, err := atlas.Load(ctx, db, kind, name)
		if err != nil {
			return reconcile.Result{}, err
		}
		if obj == nil {
			backoffs.Delete(name)
			return reconcile.Result{}, nil
		}
		value, _ := backoffs.Load(name)
		b, _ := value.(backoff)
		if b.uid != obj.UID || b.deleting != obj.Deleting() {
			b = backoff{uid: obj.UID, deleting: obj.Deleting()}
		}
		if wait := time.Until(b.until); wait > 0 {
			return reconcile.Result{After: wait}, nil
		}
		after, err := step(ctx, obj)
		switch {
		case errors.Is(err, store.ErrNotFound), errors.Is(err, store.ErrConflict):
			return reconcile.Result{After: pollInterval}, nil // the object has changed
		case err != nil:
			b.failures++
			b.until = time.Now().Add(retry.Delay(b.failures, time.Second, maxDelay))
			backoffs.Store(name, b)
		case after == 0:
			backoffs.Delete(name)
		}
		return reconcile.Result{After: after}, err
	}
}
