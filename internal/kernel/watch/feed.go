package watch

import (
	"context"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// initialChunk is the number of bytes of the initial state that are encoded at a time.
const initialChunk = 256 << 10

// feed converts the batches of a store watcher to frames.
type feed struct {
	server    *Server
	scope     Scope
	watcher   store.Watcher
	bookmarks bool
	// initial is the unsent part of the initial state, as of revision.
	initial  []store.Event
	revision int64
	// needsSnapshot is set until the initial state is loaded.
	needsSnapshot bool
	// release frees the caller's slot from [rest.AcquireSnapshot].
	release func()
}

// close implements rest.Watch.Close.
func (f *feed) close() {
	f.release()
	f.watcher.Close()
}

// next implements rest.Watch.Next.
func (f *feed) next(ctx context.Context) (rest.Frames, error) {
	if len(f.initial) > 0 {
		return f.nextInitial()
	}
	if f.needsSnapshot {
		release, err := rest.AcquireSnapshot(ctx)
		if err != nil {
			return rest.Frames{}, err
		}
		f.release = release
	}
	b, err := f.watcher.Next(ctx)
	if err != nil {
		f.release()
		return rest.Frames{}, err
	}
	if b.Initial {
		f.needsSnapshot = false
		f.initial = f.scope.filter(b.Events)
		f.revision = b.Revision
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
	frames := rest.Frames{Revision: b.Revision, Events: make([][]byte, 0, len(events))}
	for _, e := range events {
		frame, err := f.server.encodeCached(f.scope, e)
		if err != nil {
			return frames, err
		}
		frame.appendTo(&frames)
	}
	return frames, nil
}

// nextInitial encodes a chunk of the initial state. Only the last chunk carries the revision, so a
// client cannot resume from an incomplete state.
func (f *feed) nextInitial() (rest.Frames, error) {
	var frames rest.Frames
	n := 0
	for size := 0; n < len(f.initial) && size < initialChunk; n++ {
		frame, err := f.scope.encode(f.initial[n])
		if err != nil {
			return frames, err
		}
		frame.appendTo(&frames)
		size += len(frames.Events[n])
	}
	clear(f.initial[:n])
	f.initial = f.initial[n:]
	if len(f.initial) > 0 {
		return frames, nil
	}
	f.release()
	f.initial = nil
	frames.Revision = f.revision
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
