package summary

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// maxEvents is the number of distinct events that are kept.
	maxEvents = 5000
	// One update reads at most maxReplay revisions of the change log, and maxReplayBytes of objects.
	maxReplay      = 10_000
	maxReplayBytes = 32 << 20
)

// history derives events from the change log. As with [index], requests update it. It is not safe for
// concurrent use.
type history struct {
	// index provides only its sources, which never change.
	index *index
	// states holds the objects that were seen in the log. The state is nil if the source omits the object.
	states map[key]*state
	events *simplelru.LRU[eventKey, recordedEvent]
	// start is the time from which every change has been seen.
	start               time.Time
	revision, rollbacks int64
}

// eventKey is shared by the repetitions of an event.
type eventKey struct {
	uid, parent string
	note
}

type recordedEvent struct {
	meta.ObjectEvent
	revision int64
}

func newHistory(x *index) *history {
	events, _ := simplelru.NewLRU[eventKey, recordedEvent](maxEvents, nil) // fails only for a size below 1
	return &history{index: x, states: map[key]*state{}, events: events}
}

// update brings the history to the revision of r. It can be repeated after an error.
func (h *history) update(r store.Reader) error {
	if r.Rollbacks() != h.rollbacks {
		*h = *newHistory(h.index)
		h.rollbacks = r.Rollbacks()
	}
	if r.Revision() == h.revision {
		return nil
	}
	batches, complete, err := h.readLog(r)
	if err != nil {
		return fmt.Errorf("read the changes after revision %d: %w", h.revision, err)
	}
	if !complete {
		// A comparison across the gap would date old changes wrongly.
		clear(h.states)
		h.start = time.Time{}
	}
	for _, batch := range batches {
		for _, change := range batch.Events {
			if err := h.observe(r, change, batch.Revision); err != nil {
				return err
			}
		}
		h.revision = batch.Revision
	}
	h.revision = r.Revision()
	return nil
}

// readLog returns the latest changes after h.revision. complete is false if earlier ones may be missing.
func (h *history) readLog(r store.Reader) (batches []store.Batch, complete bool, err error) {
	var queries []store.Query
	for _, q := range h.index.queries {
		q.MaxBytes = maxReplayBytes
		queries = append(queries, q)
	}
	batches, err = r.Changes(h.revision, maxReplay, queries...)
	if errors.Is(err, store.ErrCompacted) {
		batches, err = r.Changes(0, maxReplay, queries...)
		return batches, false, err
	}
	size := 0
	for _, batch := range batches {
		size += batch.Size()
	}
	// The store does not report whether it has reached the size limit.
	return batches, r.Revision()-h.revision <= maxReplay && size < maxReplayBytes/2, err
}

func (h *history) observe(r store.Reader, change store.Event, revision int64) error {
	obj := change.Object
	if h.start.IsZero() {
		h.start = obj.UpdatedAt
	}
	s, value, err := h.index.summarize(r, obj)
	if err != nil {
		return err
	}
	var after *state
	if s != nil {
		if after, err = newState(h.index.sources[obj.Kind], s, value); err != nil {
			return err
		}
	}
	k := key{obj.Kind, obj.Name}
	before, seen := h.states[k]
	if !seen && change.Type != store.Added && after != nil {
		// The previous version is older than the log. Only the health says when it has changed.
		before = new(*after)
		if !after.Since.Before(h.start.Add(-time.Second)) {
			before.Health = ""
		}
	}
	h.states[k] = after
	if change.Type == store.Deleted {
		after = nil
		delete(h.states, k)
	}
	subject := after
	if subject == nil {
		subject = before
	}
	for _, n := range notesOf(before, after) {
		h.record(n, subject, obj, revision)
	}
	return nil
}

func (h *history) record(n note, s *state, obj *store.Object, revision int64) {
	k := eventKey{obj.UID, s.Parent, n}
	e, repeated := h.events.Peek(k)
	if !repeated {
		e.ObjectEvent = meta.ObjectEvent{Type: n.eventType, Reason: n.reason, Message: n.message, FirstTimestamp: obj.UpdatedAt}
	}
	e.InvolvedObject = meta.InvolvedObject{Kind: s.Kind, Parent: s.Parent, Name: s.Name, Title: s.Title}
	e.Count++
	e.LastTimestamp = obj.UpdatedAt
	e.revision = revision
	h.events.Add(k, e)
}

type eventsInput struct {
	Kinds  []string `query:"kind" doc:"Comma-separated kinds, such as Tenant,Stream. By default, all."`
	Parent string   `query:"parent" doc:"Match only the objects of this tenant, node or user."`
	Name   string   `query:"name" doc:"Match only objects with this exact name."`
	After  int64    `query:"after" minimum:"0" doc:"Match only what has happened since the list with this metadata.resourceVersion."`
}

type eventsOutput struct{ Body meta.ObjectEventList }

func (s *server) listEvents(ctx context.Context, in *eventsInput) (*eventsOutput, error) {
	sources, err := s.selectSources(ctx, &listInput{Kinds: in.Kinds})
	if err != nil {
		return nil, err
	}
	// Locking first ensures that the view is not older than the history.
	s.historyMu.Lock()
	defer s.historyMu.Unlock()
	if err := s.Store.View(ctx, s.history.update); err != nil {
		return nil, err
	}
	out := meta.ObjectEventList{Items: []meta.ObjectEvent{}}
	out.Metadata.ResourceVersion = s.history.revision
	for _, e := range s.history.events.Values() {
		switch o := e.InvolvedObject; {
		case sources[o.Kind] == nil,
			e.revision <= in.After,
			in.Parent != "" && in.Parent != o.Parent,
			in.Name != "" && in.Name != o.Name:
		default:
			out.Items = append(out.Items, e.ObjectEvent)
		}
	}
	return &eventsOutput{out}, nil
}
