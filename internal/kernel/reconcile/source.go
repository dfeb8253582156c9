package reconcile

import (
	"context"
	"log/slog"
	"slices"
	"sync"

	"freehold.dev/freehold/internal/kernel/store"
)

// Store is the part of [store.Store] that a Manager uses.
type Store interface {
	Watch(ctx context.Context, since int64, queries ...store.Query) (store.Watcher, error)
}

// sourceWatcher watches one source. It remembers each object's keys, so that it can enqueue the old
// keys when they change or when compaction hides a deletion.
type sourceWatcher struct {
	source Source
	store  Store
	log    *slog.Logger
	// changed and initial receive the keys of changes and of snapshots, respectively.
	changed, initial func(key string)

	mu   sync.Mutex
	keys map[string][]string
}

func (f *sourceWatcher) run(ctx context.Context) error {
	return Follow(ctx, f.store, f.source.Query, f.log, func(b store.Batch) {
		if b.Initial {
			f.snapshot(b.Events)
			return
		}
		for _, e := range b.Events {
			f.change(e)
		}
	})
}

func (f *sourceWatcher) keysOf(e store.Event) []string {
	if f.source.Keys == nil {
		return []string{e.Object.Name}
	}
	return f.source.Keys(e)
}

// snapshot replaces the known objects and enqueues both their previous and current keys.
func (f *sourceWatcher) snapshot(events []store.Event) {
	known := make(map[string][]string, len(events))
	for _, e := range events {
		known[e.Object.Name] = f.keysOf(e)
	}
	f.mu.Lock()
	before := f.keys
	f.keys = known
	f.mu.Unlock()
	for _, m := range []map[string][]string{known, before} {
		for _, keys := range m {
			for _, k := range keys {
				f.initial(k)
			}
		}
	}
}

func (f *sourceWatcher) change(e store.Event) {
	keys := f.keysOf(e)
	f.mu.Lock()
	before := f.keys[e.Object.Name]
	if e.Type == store.Deleted {
		delete(f.keys, e.Object.Name)
	} else {
		f.keys[e.Object.Name] = keys // allocated by snapshot, which always comes first
	}
	f.mu.Unlock()
	for _, k := range keys {
		f.changed(k)
	}
	for _, k := range before {
		if !slices.Contains(keys, k) {
			f.changed(k)
		}
	}
}

// eachKey calls do for the keys of all known objects, possibly with duplicates.
func (f *sourceWatcher) eachKey(do func(key string)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, keys := range f.keys {
		for _, k := range keys {
			do(k)
		}
	}
}
