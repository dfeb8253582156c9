package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"

	"github.com/cenkalti/backoff/v7"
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
		w := &watch[S, T]{collection: r, options: o, selector: selector, seen: map[string]meta.Resource[S, T]{}}
		onCompacted := func() { w.listed = false }
		w.run(ctx, yield, o.OnRetry, w.step, onCompacted)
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

// run repeats step until ctx is canceled or an error is permanent, and then yields the cause.
// It calls onCompacted when the watch's revision was compacted.
func (w *watcher[R]) run(
	ctx context.Context, yield func(meta.Event[R], error) bool,
	onRetry func(error), step func(context.Context) error, onCompacted func(),
) {
	w.yield = yield
	w.delays = newBackOff()
	for ctx.Err() == nil {
		err := step(ctx)
		switch {
		case errors.Is(err, errStopped):
			return
		case err == nil, ctx.Err() != nil:
			continue
		case IsGone(err):
			onCompacted()
		case errors.Is(err, errEnded):
			// This is routine, so reconnect without calling onRetry.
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
	if err := json.Unmarshal(m.data, &e); err != nil {
		return fmt.Errorf("decode watch event: %w", err)
	}
	if e.Type == meta.Bookmark {
		return nil
	}
	if e.Type == "ERROR" {
		var env envelope
		if err := json.Unmarshal(e.Object, &env); err != nil {
			return fmt.Errorf("decode watch error: %w", err)
		}
		return env.toError()
	}
	var object R
	if err := json.Unmarshal(e.Object, &object); err != nil {
		return fmt.Errorf("decode watched object: %w", err)
	}
	return handle(e.Type, object)
}

type watch[S, T any] struct {
	collection Collection[S, T]
	options    WatchOptions
	selector   labels.Selector
	// seen holds the last reported state of each object, by name.
	seen map[string]meta.Resource[S, T]
	// listed is false until the objects have been listed, and whenever they must be listed again.
	listed bool
	// since is the revision to resume after. If it is 0, the server resends the current state.
	since int64
	watcher[meta.Resource[S, T]]
}

// step lists the objects if a list is needed. Otherwise it connects and yields events until the
// connection ends.
func (w *watch[S, T]) step(ctx context.Context) error {
	if !w.listed {
		return w.relist(ctx)
	}
	path := w.collection.path + "/events"
	q := params{"labelSelector": w.options.Selector}
	if w.options.Name != "" {
		path = w.collection.objectPath(w.options.Name) + "/events"
		q = params{}
	}
	err := w.collection.c.stream(ctx, path, q, w.since, func(m message) error {
		if err := w.dispatch(m, w.receive); err != nil {
			return err
		}
		w.since = max(w.since, m.id)
		return nil
	})
	if IsNotFound(err) && w.options.Name != "" {
		// The object may have been deleted since it was read.
		w.listed = false
		return errEnded
	}
	return err
}

// relist reads the current objects and yields how they differ from w.seen, followed by a bookmark.
func (w *watch[S, T]) relist(ctx context.Context) error {
	items, revision, err := w.read(ctx)
	if err != nil {
		return err
	}
	exists := map[string]bool{}
	for _, item := range items {
		exists[item.Metadata.Name] = true
		if known, ok := w.seen[item.Metadata.Name]; ok && known.Metadata.ResourceVersion > item.Metadata.ResourceVersion {
			// A restore has reverted the object, so its older version is not a duplicate.
			known.Metadata.ResourceVersion = 0
			w.seen[item.Metadata.Name] = known
		}
		if err := w.report(meta.Modified, item); err != nil {
			return err
		}
	}
	for name, item := range w.seen {
		if !exists[name] {
			if err := w.report(meta.Deleted, item); err != nil {
				return err
			}
		}
	}
	w.listed = true
	w.since = revision
	w.started = true
	return w.emit(meta.Bookmark, meta.Resource[S, T]{Metadata: meta.Metadata{ResourceVersion: revision}})
}

// read returns the watched objects and the revision to resume after, which is 0 when watching a
// single object. If that object has been deleted, read yields the deletion and returns errStopped.
func (w *watch[S, T]) read(ctx context.Context) ([]meta.Resource[S, T], int64, error) {
	if w.options.Name == "" {
		l, err := w.collection.List(ctx, ListOptions{Selector: w.options.Selector})
		if err != nil {
			return nil, 0, err
		}
		return l.Items, max(l.Metadata.ResourceVersion, 1), nil
	}
	item, err := w.collection.Get(ctx, w.options.Name)
	switch {
	case IsNotFound(err) && len(w.seen) > 0:
		if err := w.report(meta.Deleted, w.seen[w.options.Name]); err != nil {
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
	if w.options.Name != "" && item.Metadata.Name != w.options.Name {
		return nil
	}
	if !w.selector.Matches(labels.Set(item.Metadata.Labels)) {
		kind = meta.Deleted
	}
	if err := w.report(kind, item); err != nil {
		return err
	}
	if kind == meta.Deleted && w.options.Name != "" {
		return errStopped
	}
	return nil
}

// report yields an event unless it is a duplicate. The type is Added if the object is new to this
// watch.
func (w *watch[S, T]) report(kind string, item meta.Resource[S, T]) error {
	name := item.Metadata.Name
	known, nameKnown := w.seen[name]
	sameObject := nameKnown && known.Metadata.UID == item.Metadata.UID
	if kind == meta.Deleted {
		if !sameObject {
			return nil
		}
		delete(w.seen, name)
		return w.emit(meta.Deleted, item)
	}
	if sameObject {
		if item.Metadata.ResourceVersion <= known.Metadata.ResourceVersion {
			return nil
		}
		w.seen[name] = item
		return w.emit(meta.Modified, item)
	}
	if nameKnown {
		// The object was deleted and created again while the watch was disconnected.
		if err := w.report(meta.Deleted, known); err != nil {
			return err
		}
	}
	w.seen[name] = item
	return w.emit(meta.Added, item)
}
