package resource

import (
	"context"
	"iter"
	"reflect"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

const pollInterval = time.Second

// watch yields the changes to the objects of t that match q. An object that stops matching is
// reported as deleted. If t has a name, the object must exist, and its deletion ends the watch.
func (t Target) watch(ctx context.Context, q Query) iter.Seq2[Event, error] {
	q.Name = t.Name
	source := t.poll
	if t.Kind.Supports(meta.VerbWatch) {
		source = t.collection().Watch
	}
	return func(yield func(Event, error) bool) {
		known := map[Target]bool{}
		for e, err := range source(ctx, q) {
			key := t.Kind.targetOf(&e.Object)
			switch {
			case err != nil:
			case e.Type == meta.Bookmark:
				if t.Name != "" && len(known) == 0 {
					err = NotFound(t.Kind.Singular, t.Name)
				}
			case e.Type == meta.Deleted || !q.matches(&e.Object):
				if !known[key] {
					continue
				}
				e.Type = meta.Deleted
				delete(known, key)
			case !known[key]:
				e.Type = meta.Added
				known[key] = true
			}
			targetDeleted := t.Name != "" && e.Type == meta.Deleted
			if !yield(e, err) || err != nil || targetDeleted {
				return
			}
		}
	}
}

// poll emulates a watch by comparing successive reads.
func (t Target) poll(ctx context.Context, q Query) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		var previous []meta.Object
		for first := true; ; first = false {
			items, err := t.read(ctx, q)
			switch {
			case err == nil || (!first && client.IsNotFound(err)):
			case !first && client.IsTransient(err):
				q.OnRetry(err)
				items = previous
			default:
				yield(Event{}, err)
				return
			}
			truncated := q.Limit > 0 && len(items) == q.Limit
			events := changes(previous, items, truncated)
			if first {
				events = append(events, Event{Type: meta.Bookmark})
			}
			for _, e := range events {
				if !yield(e, nil) {
					return
				}
			}
			previous = items
			if err := cmdutil.Sleep(ctx, pollInterval); err != nil {
				yield(Event{}, err)
				return
			}
		}
	}
}

// changes returns the events that turn before into after. It reports new objects as Modified, which
// [Target.watch] turns into Added. If after is truncated, it reports no deletions.
func changes(before, after []meta.Object, truncated bool) []Event {
	old := map[string]meta.Object{}
	for _, o := range before {
		old[o.Metadata.Name] = o
	}
	var events []Event
	for _, o := range after {
		if !reflect.DeepEqual(old[o.Metadata.Name], o) {
			events = append(events, Event{Type: meta.Modified, Object: o})
		}
		delete(old, o.Metadata.Name)
	}
	if !truncated {
		for _, o := range old {
			events = append(events, Event{Type: meta.Deleted, Object: o})
		}
	}
	return events
}
