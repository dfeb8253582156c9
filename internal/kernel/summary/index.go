package summary

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Source provides the summaries of one kind.
type Source struct {
	// Kind is the kind's name in the API, and StoredKind its name in the store.
	Kind, StoredKind string
	// Access is required to see the kind.
	Access  rest.Access
	Columns []meta.Column
	// NewestFirst is the default order of the kind's table.
	NewestFirst bool
	// Covered means that another kind reports the problems of this one, so they need no attention of their own.
	Covered bool
	// Advice is the next step for each reason of a failure or warning. The key "*" matches other reasons.
	Advice map[string]string
	// Declared holds the dotted paths of the desired state in the value that Summarize returns, and
	// Generation that of its version, if it has one. Changes to them are events.
	Declared   []string
	Generation string
	// Summarize returns the summary of an object, without its kind and cells, and the value that
	// the columns are evaluated on. Neither may contain secrets. A nil summary omits the object.
	Summarize func(store.Reader, *store.Object) (*meta.Summary, any, error)
}

// maxCatchUp is the number of revisions beyond which listing is cheaper than reading the change log.
const maxCatchUp = 2000

type key struct{ storedKind, name string }

// entry is immutable, so that requests can use it without a lock.
type entry struct {
	meta.Summary
	key
	revision int64
	// text is what a search matches, in lowercase.
	text string
	// object is [Item.Object].
	object any
}

// index caches the summaries of all objects. Its readers update it, so it costs nothing while unused.
// It is not safe for concurrent use.
type index struct {
	sources  map[string]*Source // by stored kind
	queries  []store.Query      // one for each source
	entries  map[key]*entry
	revision int64
	// rollbacks is [store.Reader.Rollbacks] when the entries were read.
	rollbacks int64
}

func newIndex(sources []Source) *index {
	x := &index{sources: map[string]*Source{}}
	for _, source := range sources {
		x.sources[source.StoredKind] = &source
		x.queries = append(x.queries, store.Query{Kind: source.StoredKind})
	}
	return x
}

// update brings the index to the revision of r. It can be repeated after an error.
func (x *index) update(r store.Reader) error {
	if r.Rollbacks() != x.rollbacks {
		x.entries = nil
		x.rollbacks = r.Rollbacks()
	}
	behind := r.Revision() - x.revision
	if x.entries == nil || behind > maxCatchUp {
		return x.rebuild(r)
	}
	if behind == 0 {
		return nil
	}
	batches, err := r.Changes(x.revision, maxCatchUp, x.queries...)
	if errors.Is(err, store.ErrCompacted) {
		return x.rebuild(r)
	}
	if err != nil {
		return err
	}
	latest := map[key]store.Event{}
	for _, batch := range batches {
		for _, event := range batch.Events {
			latest[key{event.Object.Kind, event.Object.Name}] = event
		}
	}
	for k, event := range latest {
		delete(x.entries, k)
		if event.Type != store.Deleted {
			if err := x.add(x.entries, r, event.Object); err != nil {
				return err
			}
		}
	}
	x.revision = r.Revision()
	return nil
}

func (x *index) rebuild(r store.Reader) error {
	entries := map[key]*entry{}
	for _, q := range x.queries {
		list, err := r.List(q)
		if err != nil {
			return err
		}
		for _, obj := range list.Objects {
			if old := x.entries[key{obj.Kind, obj.Name}]; old != nil && old.revision == obj.Revision {
				entries[old.key] = old
			} else if err := x.add(entries, r, obj); err != nil {
				return err
			}
		}
	}
	x.entries = entries
	x.revision = r.Revision()
	return nil
}

func (x *index) add(entries map[key]*entry, r store.Reader, obj *store.Object) error {
	s, value, err := x.summarize(r, obj)
	if s == nil {
		return err
	}
	words := []string{s.Parent + "/" + s.Name, s.Title, s.Host, s.Address}
	words = append(words, s.Keywords...)
	for name, value := range s.Labels {
		words = append(words, name+"="+value)
	}
	k := key{obj.Kind, obj.Name}
	entries[k] = &entry{Summary: *s, key: k, revision: obj.Revision, text: strings.ToLower(strings.Join(words, " "))}
	if needsAttention(s.Health) {
		entries[k].object = value
	}
	return nil
}

func (x *index) summarize(r store.Reader, obj *store.Object) (*meta.Summary, any, error) {
	source := x.sources[obj.Kind]
	s, value, err := source.Summarize(r, obj)
	if err != nil {
		return nil, nil, fmt.Errorf("summarize %s %q: %w", source.Kind, obj.Name, err)
	}
	if s != nil {
		s.Kind = source.Kind
		if needsAttention(s.Health) {
			s.Advice = cmp.Or(source.Advice[s.Reason], source.Advice["*"])
		}
	}
	return s, value, nil
}
