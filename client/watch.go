package client

import (
	"context"
	"encoding/json"
	"errors"
	"iter"

	"github.com/cenkalti/backoff/v5"
	"k8s.io/apimachinery/pkg/labels"

	"freehold.dev/freehold/api/meta"
)

// WatchOptions configures [Collection.Watch].
type WatchOptions struct {
	// Selector is a Kubernetes label selector. An object that stops matching is reported as
	// deleted.
	Selector string
	// Name limits the watch to one existing object. The watch ends when that object is deleted.
	Name string
	// OnRetry, if set, is called with the error before each reconnection.
	OnRetry func(error)
}

// Watch yields the existing objects, a bookmark, and then each change. An error, including the
// cancellation of ctx, ends the sequence.
//
// The watch resumes after a lost connection. If the server has compacted the missed changes, it
// lists again and yields the differences and another bookmark, so intermediate states can be
// skipped.
func (r Collection[S, T]) Watch(ctx context.Context, o WatchOptions) iter.Seq2[meta.Event[meta.Resource[S, T]], error] {
	return func(yield func(meta.Event[meta.Resource[S, T]], error) bool) {
		selector, err := labels.Parse(o.Selector)
		if err != nil {
			yield(meta.Event[meta.Resource[S, T]]{}, &Error{Code: 400, Reason: "BadRequest", Message: "label selector: " + err.Error()})
			return
		}
		w := &watch[S, T]{r: r, o: o, selector: selector, seen: map[string]meta.Resource[S, T]{}}
		w.run(ctx, yield, o.OnRetry, w.once, func() { w.listed = false })
	}
}

var (
	errStopped = errors.New("the watch's consumer stopped")
	errEnded   = errors.New("the server closed the watch")
)

// watcher keeps a watch of objects of type R running across connections.
type watcher[R any] struct {
	yield func(meta.Event[R], error) bool
	// started is set after the first response. Earlier errors are not retried.
	started bool
	// delays is reset whenever a message arrives.
	delays backoff.BackOff
}

// run calls once repeatedly until ctx is canceled or an error is permanent, and yields the cause.
// It calls gone when the watch's revision was compacted.
func (w *watcher[R]) run(ctx context.Context, yield func(meta.Event[R], error) bool, onRetry func(error), once func(context.Context) error, gone func()) {
	w.yield, w.delays = yield, newBackOff()
	for ctx.Err() == nil {
		err := once(ctx)
		switch {
		case errors.Is(err, errStopped):
			return
		case err == nil, ctx.Err() != nil:
			continue
		case IsGone(err):
			gone()
		case errors.Is(err, errEnded):
		case !IsTransient(err) || !w.started:
			yield(meta.Event[R]{}, err)
			return
		case onRetry != nil:
			onRetry(err)
		}
		_ = sleep(ctx, retryDelay(w.delays, err))
	}
	yield(meta.Event[R]{}, context.Cause(ctx))
}

func (w *watcher[R]) emit(kind string, object R) error {
	if !w.yield(meta.Event[R]{Type: kind, Object: object}, nil) {
		return errStopped
	}
	return nil
}

// dispatch passes the change in m, if there is one, to handle.
func (w *watcher[R]) dispatch(m message, handle func(kind string, object R) error) error {
	w.delays.Reset()
	if len(m.data) == 0 {
		return nil
	}
	var e meta.Event[json.RawMessage]
	if err := json.Unmarshal(m.data, &e); err != nil || e.Type == meta.Bookmark {
		return err
	}
	if e.Type == "ERROR" {
		var env envelope
		if err := json.Unmarshal(e.Object, &env); err != nil {
			return err
		}
		return env.toError()
	}
	var object R
	if err := json.Unmarshal(e.Object, &object); err != nil {
		return err
	}
	return handle(e.Type, object)
}

type watch[S, T any] struct {
	r        Collection[S, T]
	o        WatchOptions
	selector labels.Selector
	// seen holds the last reported state of each object, by name.
	seen map[string]meta.Resource[S, T]
	// listed is true if seen is current as of revision since. If since is 0, the server resends the
	// current state.
	listed bool
	since  int64
	watcher[meta.Resource[S, T]]
}

// once performs one list, or follows one connection.
func (w *watch[S, T]) once(ctx context.Context) error {
	if !w.listed {
		return w.relist(ctx)
	}
	path, q := w.r.path+"/events", params{"labelSelector": w.o.Selector}
	if w.o.Name != "" {
		path, q = w.r.one(w.o.Name)+"/events", params{}
	}
	err := w.r.c.stream(ctx, path, q, w.since, func(m message) error {
		if err := w.dispatch(m, w.receive); err != nil {
			return err
		}
		w.since = max(w.since, m.id)
		return nil
	})
	if IsNotFound(err) && w.o.Name != "" {
		// The object may have been deleted since it was read.
		w.listed = false
		return errEnded
	}
	return err
}

func (w *watch[S, T]) relist(ctx context.Context) error {
	items, revision, err := w.read(ctx)
	if err != nil {
		return err
	}
	now := map[string]bool{}
	for _, item := range items {
		now[item.Metadata.Name] = true
		if err := w.report(meta.Modified, item); err != nil {
			return err
		}
	}
	for name, item := range w.seen {
		if !now[name] {
			if err := w.report(meta.Deleted, item); err != nil {
				return err
			}
		}
	}
	w.listed, w.since, w.started = true, revision, true
	return w.emit(meta.Bookmark, meta.Resource[S, T]{Metadata: meta.Metadata{ResourceVersion: revision}})
}

func (w *watch[S, T]) read(ctx context.Context) ([]meta.Resource[S, T], int64, error) {
	if w.o.Name == "" {
		l, err := w.r.List(ctx, ListOptions{Selector: w.o.Selector})
		if err != nil {
			return nil, 0, err
		}
		return l.Items, max(l.Metadata.ResourceVersion, 1), nil
	}
	item, err := w.r.Get(ctx, w.o.Name)
	switch {
	case IsNotFound(err) && len(w.seen) > 0:
		if err := w.report(meta.Deleted, w.seen[w.o.Name]); err != nil {
			return nil, 0, err
		}
		return nil, 0, errStopped
	case err != nil:
		return nil, 0, err
	case !w.selector.Matches(labels.Set(item.Metadata.Labels)):
		return nil, 0, nil
	}
	return []meta.Resource[S, T]{*item}, 0, nil
}

func (w *watch[S, T]) receive(kind string, item meta.Resource[S, T]) error {
	if w.o.Name != "" && item.Metadata.Name != w.o.Name {
		return nil
	}
	if !w.selector.Matches(labels.Set(item.Metadata.Labels)) {
		kind = meta.Deleted
	}
	if err := w.report(kind, item); err != nil {
		return err
	}
	if kind == meta.Deleted && w.o.Name != "" {
		return errStopped
	}
	return nil
}

// report yields an event unless it is a duplicate. The type is Added if the object is new to this
// watch.
func (w *watch[S, T]) report(kind string, item meta.Resource[S, T]) error {
	name := item.Metadata.Name
	known, ok := w.seen[name]
	same := ok && known.Metadata.UID == item.Metadata.UID
	switch {
	case kind == meta.Deleted && !same, kind != meta.Deleted && same && item.Metadata.ResourceVersion <= known.Metadata.ResourceVersion:
		return nil
	case kind == meta.Deleted:
		delete(w.seen, name)
	case same:
		kind, w.seen[name] = meta.Modified, item
	case ok: // deleted and recreated while disconnected
		if err := w.report(meta.Deleted, known); err != nil {
			return err
		}
		kind, w.seen[name] = meta.Added, item
	default:
		kind, w.seen[name] = meta.Added, item
	}
	return w.emit(kind, item)
}
