package watch

import (
	"context"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// initialChunk is the number of objects of the initial state that are encoded at a time.
const initialChunk = 500

// feed converts the batches of a store watcher to frames.
type feed struct {
	server    *Server
	scope     Scope
	watcher   store.Watcher
	bookmarks bool
	// initial is the unsent part of the initial state, as of revision.
	initial  []store.Event
	revision int64
}

// next implements rest.Watch.Next.
func (f *feed) next(ctx context.Context) (rest.Frames, error) {
	if len(f.initial) > 0 {
		return f.nextInitial()
	}
	b, err := f.watcher.Next(ctx)
	if err != nil {
		return rest.Frames{}, err
	}
	if b.Initial {
		f.initial, f.revision = f.scope.filter(b.Events), b.Revision
		// An object that was deleted between the first check and the snapshot gets no DELETED event.
		// End the stream, so that the client reconnects and receives the check's error.
		if len(f.initial) == 0 && f.scope.Check != nil {
			if err := f.server.store.View(context.WithoutCancel(ctx), f.scope.Check); err != nil {
				return rest.Frames{}, err
			}
		}
		return f.nextInitial()
	}
	return f.changes(b)
}

// ready implements rest.Watch.Ready.
func (f *feed) ready() (frames rest.Frames, ok bool, err error) {
	if len(f.initial) > 0 {
		return frames, false, nil
	}
	b, ok := f.watcher.Ready()
	if !ok {
		return frames, false, nil
	}
	frames, err = f.changes(b)
	return frames, err == nil, err
}

func (f *feed) changes(b store.Batch) (rest.Frames, error) {
	events := f.scope.filter(b.Events)
	frames := rest.Frames{Revision: b.Revision, Events: make([][]byte, len(events))}
	for i, e := range events {
		var err error
		if frames.Events[i], err = f.server.encodeCached(f.scope, e); err != nil {
			return frames, err
		}
	}
	return frames, nil
}

// nextInitial encodes a chunk of the initial state. Only the last chunk carries the revision, so a
// client cannot resume from an incomplete state.
func (f *feed) nextInitial() (rest.Frames, error) {
	n := min(initialChunk, len(f.initial))
	frames := rest.Frames{Events: make([][]byte, 0, n+1)}
	for _, e := range f.initial[:n] {
		frame, err := f.scope.encode(e)
		if err != nil {
			return frames, err
		}
		frames.Events = append(frames.Events, frame)
	}
	clear(f.initial[:n])
	if f.initial = f.initial[n:]; len(f.initial) > 0 {
		return frames, nil
	}
	f.initial, frames.Revision = nil, f.revision
	if f.bookmarks {
		frame, err := rest.EncodeEvent(bookmark(f.revision))
		if err != nil {
			return frames, err
		}
		frames.Events = append(frames.Events, frame)
	}
	return frames, nil
}

func bookmark(revision int64) meta.Event[any] {
	var at struct {
		Metadata meta.ListMetadata `json:"metadata"`
	}
	at.Metadata.ResourceVersion = revision
	return meta.Event[any]{Type: meta.Bookmark, Object: at}
}
