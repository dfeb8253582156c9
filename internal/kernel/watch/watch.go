// Package watch serves changes to stored objects over HTTP, as a list of recent events or as a
// stream.
package watch

import (
	"context"
	"net/http"

	lru "github.com/hashicorp/golang-lru/v2"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Options holds the parameters of a watch. Embed it in the operation's input.
type Options struct {
	rest.WatchInput
	Bookmarks bool `query:"allowWatchBookmarks" doc:"Send a BOOKMARK event after the existing objects."`
}

// Description is the OpenAPI description of a watch operation.
const Description = "Lists up to 500 recent changes (at most 2 MiB) from the last 1000 revisions, oldest first. " +
	"With watch=true, streams an ADDED event for each existing object " +
	"and then every change, one JSON object per line. With sse=true, sends Server-Sent Events whose ID is the revision to resume after. " +
	"With resourceVersion=N, returns only changes after revision N, or 410 if they have been compacted. " +
	"An idle stream gets an empty line or an SSE comment every 15 seconds."

// Scope is the set of objects that a watch covers.
type Scope struct {
	Parts []Part
	// IncludeKind adds the object's kind to each event.
	IncludeKind bool
	// Check, if set, can reject the request before the watch starts.
	Check func(store.Reader) error
}

// Part selects and renders the objects of one kind in a scope.
type Part struct {
	Query  store.Query
	Kind   string
	Render func(*store.Object) (any, error)
	// Keep, if set, filters the results of Query. It must depend only on immutable fields.
	Keep func(*store.Object) bool
	// Privileged is set if Render reveals secrets. Render must wrap each object that contains one in
	// [Restricted].
	Privileged bool
}

// Restricted is a rendered object that only callers with Access may receive.
type Restricted struct {
	Object any
	Access rest.Access
}

// PartOf returns a Part that decodes objects as t and renders them with toAPI.
func PartOf[S, T, R any](t store.Type[S, T], kind string, q store.Query, toAPI func(*store.Resource[S, T]) R) Part {
	q.Kind = t.Kind.Name
	return Part{Query: q, Kind: kind, Render: func(o *store.Object) (any, error) {
		r, err := t.Decode(o)
		if err != nil {
			return nil, err
		}
		return toAPI(r), nil
	}}
}

// The frame cache holds at most cachedFrames events of up to maxCachedFrame bytes each.
const (
	cachedFrames   = 1024
	maxCachedFrame = 16 << 10
)

// Server serves watches on a store. It encodes each event once and shares the result among watchers.
// Parts with the same kind and the same value of Privileged must therefore render objects identically.
type Server struct {
	store  store.Store
	frames *lru.Cache[frameKey, frame]
}

// frameKey identifies an encoded event. Objects can be compared by pointer, because watchers share the
// objects of a commit.
type frameKey struct {
	event                   store.Event
	includeKind, privileged bool
}

// frame is an encoded event and the access that it requires, if any.
type frame struct {
	data   []byte
	access rest.Access
}

// appendTo adds f to frames and makes them require its access level, unless they already require
// the highest one.
func (f frame) appendTo(frames *rest.Frames) {
	frames.Events = append(frames.Events, f.data)
	if f.access != "" && frames.Access != rest.Admin {
		frames.Access = f.access
	}
}

// NewServer returns a Server for s.
func NewServer(s store.Store) *Server {
	frames, _ := lru.New[frameKey, frame](cachedFrames) // fails only for a size below 1
	return &Server{store: s, frames: frames}
}

func (s *Server) encodeCached(sc Scope, e store.Event) (frame, error) {
	key := frameKey{e, sc.IncludeKind, sc.part(e.Object).Privileged}
	if f, ok := s.frames.Peek(key); ok {
		return f, nil
	}
	f, err := sc.encode(e)
	if err == nil && len(f.data) <= maxCachedFrame {
		s.frames.Add(key, f)
	}
	return f, err
}

// Events streams the changes in sc if in.Watch is set, and lists the recent ones otherwise.
func (s *Server) Events(ctx context.Context, in *Options, sc Scope) (*rest.Stream, error) {
	since, err := in.Since()
	if err != nil {
		return nil, err
	}
	queries := make([]store.Query, len(sc.Parts))
	for i, p := range sc.Parts {
		queries[i] = p.Query
		queries[i].MaxBytes = rest.MaxListBytes
	}
	var current int64
	var changes []store.Batch
	err = s.store.View(ctx, func(r store.Reader) error {
		current = r.Revision()
		// Skip the check on resume: the client must still learn that the watched object was
		// deleted.
		resuming := in.Watch && since != 0
		if sc.Check != nil && !resuming {
			if err := sc.Check(r); err != nil {
				return err
			}
		}
		if in.Watch || since > current {
			return nil
		}
		changes, err = r.Changes(since, recentRevisions, queries...)
		return err
	})
	if err != nil {
		return nil, err
	}
	if since > current {
		return nil, &rest.Problem{
			Status:  http.StatusGone,
			Message: "resourceVersion is newer than the server's current revision; restart the watch without resourceVersion",
		}
	}
	if !in.Watch {
		return listRecent(sc, changes, current)
	}
	w, err := s.store.Watch(ctx, since, queries...)
	if err != nil {
		return nil, err
	}
	f := &feed{server: s, scope: sc, watcher: w, bookmarks: in.Bookmarks, needsSnapshot: since == 0, release: func() {}}
	return rest.WatchStream(rest.Watch{SSE: in.SSE, Close: f.close, Next: f.next, Ready: f.ready}), nil
}

// part returns the part that o belongs to, or nil.
func (sc Scope) part(o *store.Object) *Part {
	for i := range sc.Parts {
		if p := &sc.Parts[i]; p.Query.Kind == o.Kind {
			return p
		}
	}
	return nil
}

// filter applies Part.Keep without modifying events.
func (sc Scope) filter(events []store.Event) []store.Event {
	kept := make([]store.Event, 0, len(events))
	for _, e := range events {
		if p := sc.part(e.Object); p != nil && (p.Keep == nil || p.Keep(e.Object)) {
			kept = append(kept, e)
		}
	}
	return kept
}

func (sc Scope) encode(e store.Event) (frame, error) {
	event, access, err := sc.event(e)
	if err != nil {
		return frame{}, err
	}
	data, err := rest.EncodeEvent(event)
	return frame{data, access}, err
}

// event renders an event that filter has kept.
func (sc Scope) event(e store.Event) (out meta.Event[any], access rest.Access, err error) {
	p := sc.part(e.Object)
	out.Type = string(e.Type)
	if sc.IncludeKind {
		out.Kind = p.Kind
	}
	out.Object, err = p.Render(e.Object)
	if r, ok := out.Object.(Restricted); ok {
		out.Object, access = r.Object, r.Access
	}
	return out, access, err
}
