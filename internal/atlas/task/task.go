// Package task has what the kinds that are carried out once share, such as images and restores. Their
// specs never change, and their steps report progress and failures in the status.
package task

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/retry"
	"freehold.dev/freehold/internal/kernel/store"
)

// Current reads obj again. It returns [store.ErrNotFound] if another object has taken its name.
func Current[S, T any](r store.Reader, kind store.Type[S, T], obj *store.Resource[S, T]) (*store.Resource[S, T], error) {
	latest, err := kind.Get(r, obj.Name)
	if err == nil && latest.UID != obj.UID {
		return nil, store.ErrNotFound
	}
	return latest, err
}

// Edit applies f to the latest version of obj, and stores the result.
func Edit[S, T any](ctx context.Context, db store.Store, kind store.Type[S, T], obj *store.Resource[S, T], f func(*store.Resource[S, T])) error {
	return db.Update(ctx, func(tx store.Tx) error {
		latest, err := Current(tx, kind, obj)
		if err != nil {
			return err
		}
		f(latest)
		return kind.Update(tx, latest)
	})
}

// WithBackoff returns a reconciler that calls step with each object. step returns when to call it
// again, or 0 if the object has settled.
//
// After a failure, step is not called until a backoff of at most maxDelay has passed. The manager's
// backoff would not do: a step reports its failure in the status, and every change ends that backoff.
func WithBackoff[S, T any](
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
			return reconcile.Result{After: time.Second}, nil // the object has changed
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

// Unchanged validates the update of a spec that cannot be changed.
func Unchanged[S any](before, after S) field.ErrorList {
	if resource.EqualJSON(before, after) {
		return nil
	}
	return field.ErrorList{field.Forbidden(field.NewPath("spec"), "cannot be changed")}
}

// Pipe returns a reader of what write produces. Closing it cancels write, and waits for it to return.
func Pipe(ctx context.Context, write func(context.Context, io.Writer) error) io.ReadCloser {
	ctx, cancel := context.WithCancel(ctx)
	r, w := io.Pipe()
	p := &pipe{PipeReader: r, cancel: cancel}
	p.writer.Go(func() { w.CloseWithError(write(ctx, w)) })
	return p
}

type pipe struct {
	*io.PipeReader
	cancel func()
	writer sync.WaitGroup
}

func (p *pipe) Close() error {
	defer p.writer.Wait()
	p.cancel()
	return p.PipeReader.Close()
}

// HostError returns the failure of a call to a host, with a message that is the same for each repetition.
func HostError(host string, err error) error {
	rejection, rejected := errors.AsType[*metal.Error](err)
	switch {
	case err == nil:
		return nil
	case !rejected:
		return fmt.Errorf("host %s did not respond", host)
	case rejection.Code == metalv1.CodeInternal || rejection.Code == "": // the text may contain a request ID
		return fmt.Errorf("host %s returned HTTP %d; see its log", host, rejection.StatusCode)
	}
	return fmt.Errorf("host %s: %s", host, rejection.Message)
}

// SetState sets the Ready and Stalled conditions of an object whose spec never changes.
func SetState(r *meta.Readiness, ready, stalled bool, reason, message string) {
	r.ObservedGeneration = 1
	r.Conditions = slices.Clone(r.Conditions)
	atlas.SetCondition(r, meta.ConditionReady, ready, reason, message)
	if stalled {
		atlas.SetCondition(r, meta.ConditionStalled, true, reason, message)
	} else {
		atlas.RemoveCondition(r, meta.ConditionStalled)
	}
}
