package reconcile

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"

	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/store"
)

// Store is the part of [store.Store] that a Manager uses.
type Store interface {
	Watch(ctx context.Context, since int64, queries ...store.Query) (store.Watcher, error)
}

// sourceWatcher watches one source. It remembers each object's keys, so that it can enqueue the old
// keys when they change or when compaction hides a deletion.
type sourceWatcher struct {
	source   Source
	store    Store
	log      *slog.Logger
	failures *failures
	// changed and initial receive the keys of changes and of snapshots, respectively.
	changed, initial func(key string)

	mu   sync.Mutex
	keys map[string][]string
}

func (w *sourceWatcher) run(ctx context.Context) error {
	return Follow(ctx, w.store, w.source.Query, w.log, func(b store.Batch) {
		if b.Initial {
			w.snapshot(b.Events)
			return
		}
		for _, e := range b.Events {
			w.change(e)
		}
	})
}

// keysOf returns the keys for an event, or none if the source's function panics.
func (w *sourceWatcher) keysOf(e store.Event) (keys []string) {
	if w.source.Keys == nil {
		return []string{e.Object.Name}
	}
	err := panics.Catch(func() error {
		keys = w.source.Keys(e)
		return nil
	})
	if p := panics.From(err); p != nil {
		w.log.Error("key function panicked", "kind", e.Object.Kind, "name", e.Object.Name, "panic", fmt.Sprint(p.Value), "stack", p.Stack)
	}
	if e.Type == store.Deleted {
		// Do not record a failure for a deleted object, because no later event would clear it.
		err = nil
	}
	w.failures.record(subject{w, e.Object.Name}, err)
	return keys
}

// snapshot replaces the known objects and enqueues both their previous and current keys.
func (w *sourceWatcher) snapshot(events []store.Event) {
	w.failures.forget(w)
	known := make(map[string][]string, len(events))
	for _, e := range events {
		known[e.Object.Name] = w.keysOf(e)
	}
	w.mu.Lock()
	before := w.keys
	w.keys = known
	w.mu.Unlock()
	for _, m := range []map[string][]string{known, before} {
		for _, keys := range m {
			for _, k := range keys {
				w.initial(k)
			}
		}
	}
}

func (w *sourceWatcher) change(e store.Event) {
	keys := w.keysOf(e)
	w.mu.Lock()
	before := w.keys[e.Object.Name]
	if e.Type == store.Deleted {
		delete(w.keys, e.Object.Name)
	} else {
		w.keys[e.Object.Name] = keys // allocated by snapshot, which always comes first
	}
	w.mu.Unlock()
	for _, k := range keys {
		w.changed(k)
	}
	for _, k := range before {
		if !slices.Contains(keys, k) {
			w.changed(k)
		}
	}
}

// eachKey calls do for the keys of all known objects, possibly with duplicates.
func (w *sourceWatcher) eachKey(do func(key string)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, keys := range w.keys {
		for _, k := range keys {
			do(k)
		}
	}
}
