package client

import (
	"context"
	"iter"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
)

// StreamWatch selects the streams to watch. Empty fields match everything.
type StreamWatch struct {
	// Node and Stream do not have to exist yet.
	Node, Stream string
	// Convergence filters by state. A stream that stops matching is reported as deleted.
	Convergence hubv1.ConvergenceState
	// OnRetry, if set, is called with the cause before each reconnect.
	OnRetry func(error)
}

// Watch yields the existing streams, an empty Bookmark, and then every change, until ctx is done or
// the server rejects the watch. An error is always the last item.
//
// Watch resumes after a lost connection. If the server has compacted the missed changes, it
// relists, yielding Modified for known streams and Deleted for those that are gone.
func (h Hub) Watch(ctx context.Context, o StreamWatch) iter.Seq2[meta.Event[hubv1.Stream], error] {
	return func(yield func(meta.Event[hubv1.Stream], error) bool) {
		w := &streamWatch{hub: h, options: o, known: map[string]hubv1.Stream{}, fresh: map[string]bool{}}
		onCompacted := func() { w.since = 0 }
		w.run(ctx, yield, o.OnRetry, w.step, onCompacted)
	}
}

type streamWatch struct {
	hub     Hub
	options StreamWatch
	// known holds the last yielded state of each stream.
	known map[string]hubv1.Stream
	// since is the revision to resume after. It is 0 until the server has sent all existing streams.
	since int64
	// fresh holds the names of the streams that the current connection has sent.
	fresh map[string]bool
	watcher[hubv1.Stream]
}

// step watches until the connection ends.
func (w *streamWatch) step(ctx context.Context) error {
	q := params{
		"allowWatchBookmarks": "true",
		"node_id":             w.options.Node,
		"stream_id":           w.options.Stream,
		"convergence":         string(w.options.Convergence),
	}
	clear(w.fresh)
	return w.hub.c.stream(ctx, api+"/streams/events", q, w.since, func(m message) error {
		w.started = true
		if err := w.dispatch(m, w.report); err != nil {
			return err
		}
		if m.id == 0 {
			return nil
		}
		// The first message with an ID marks the end of the list of existing streams.
		initial := w.since == 0
		w.since = max(w.since, m.id)
		if initial {
			return w.finishList()
		}
		return nil
	})
}

// finishList yields Deleted for known streams that the list omitted, then a Bookmark.
func (w *streamWatch) finishList() error {
	for key, s := range w.known {
		if !w.fresh[key] {
			delete(w.known, key)
			if err := w.emit(meta.Deleted, s); err != nil {
				return err
			}
		}
	}
	return w.emit(meta.Bookmark, hubv1.Stream{})
}

// report yields a change. The type is Added only if the stream was not known.
func (w *streamWatch) report(kind string, s hubv1.Stream) error {
	key := hubv1.StreamName(s.NodeID, s.StreamID)
	_, known := w.known[key]
	switch {
	case kind == meta.Deleted && !known:
		return nil
	case kind == meta.Deleted:
		delete(w.known, key)
	case known:
		kind = meta.Modified
	default:
		kind = meta.Added
	}
	if kind != meta.Deleted {
		w.known[key] = s
		w.fresh[key] = true
	}
	return w.emit(kind, s)
}
