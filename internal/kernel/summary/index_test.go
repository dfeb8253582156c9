package summary

import (
	"testing"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

type rolledBack struct {
	store.Reader
	count int64
}

func (r rolledBack) Rollbacks() int64 { return r.count }

func TestIndexIsRebuiltAfterRollback(t *testing.T) {
	x := newIndex([]Source{{StoredKind: "thing", Summarize: func(_ store.Reader, o *store.Object) (*meta.Summary, any, error) {
		return &meta.Summary{Title: o.Labels["title"]}, nil, nil
	}}})
	// Both histories have the same object at the same revision.
	for i, title := range []string{"lost", "current"} {
		s := testkit.Store(t, store.Kind{Name: "thing"})
		if err := s.Update(t.Context(), func(tx store.Tx) error {
			return tx.Create(&store.Object{Kind: "thing", Name: "a", Labels: map[string]string{"title": title}})
		}); err != nil {
			t.Fatal(err)
		}
		if err := s.View(t.Context(), func(r store.Reader) error { return x.update(rolledBack{r, int64(i)}) }); err != nil {
			t.Fatal(err)
		}
		if got := x.entries[key{"thing", "a"}].Title; got != title {
			t.Errorf("got %q, want %q", got, title)
		}
	}
}
