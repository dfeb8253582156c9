package sqlite_test

import (
	"errors"
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestAutomaticCompaction(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		ctx := t.Context()
		s, err := sqlite.Open(ctx, filepath.Join(t.TempDir(), "store.db"), sqlite.Options{
			Kinds: tenants, Keep: time.Nanosecond, KeepEntries: 3, CompactEvery: time.Millisecond,
		})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		create := func(name string) (revision int64) {
			o := &store.Object{Kind: "tenant", Name: name}
			if err := s.Update(ctx, func(tx store.Tx) error { return tx.Create(o) }); err != nil {
				t.Fatal(err)
			}
			return o.Revision
		}
		first := create("a")
		for _, name := range []string{"b", "c", "d", "e"} {
			create(name)
		}
		wait.Until(t, "the first revision is compacted", func() (string, bool) {
			w, err := s.Watch(ctx, first, store.Query{Kind: "tenant"})
			if err == nil {
				w.Close()
			}
			return fmt.Sprintf("Watch from revision %d: %v", first, err), errors.Is(err, store.ErrCompacted)
		})
		w, err := s.Watch(ctx, first+1, store.Query{Kind: "tenant"})
		if err != nil {
			t.Fatalf("the last entries were not kept: %v", err)
		}
		w.Close()
	})
}
