package sqlite

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
)

func TestSnapshotIsConsistent(t *testing.T) {
	ctx, dir := t.Context(), t.TempDir()
	kinds := []store.Kind{{Name: "thing"}}
	s, err := Open(ctx, filepath.Join(dir, "a.db"), Options{Kinds: kinds})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	// Each pair is created atomically, before and during the snapshot.
	pair := func(i int) {
		if err := s.Update(ctx, func(tx store.Tx) error {
			return errors.Join(tx.Create(&store.Object{Kind: "thing", Name: fmt.Sprint("a", i)}), tx.Create(&store.Object{Kind: "thing", Name: fmt.Sprint("b", i)}))
		}); err != nil {
			t.Error(err)
		}
	}
	for i := range 50 {
		pair(i)
	}
	var writer sync.WaitGroup
	stop := make(chan struct{})
	writer.Go(func() {
		for i := 50; ; i++ {
			select {
			case <-stop:
				return
			default:
				pair(i)
			}
		}
	})
	copied := filepath.Join(dir, "copy.db")
	err = Snapshot(ctx, filepath.Join(dir, "a.db"), copied)
	close(stop)
	writer.Wait()
	if err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(copied); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("mode %v, %v", info.Mode(), err)
	}
	if err := Snapshot(ctx, filepath.Join(dir, "a.db"), copied); !errors.Is(err, os.ErrExist) {
		t.Errorf("existing destination: %v", err)
	}
	if err := BumpRevision(ctx, copied); err != nil {
		t.Fatal(err)
	}

	var lost int64 // the latest revision of the original store
	if err := s.View(ctx, func(r store.Reader) error { lost = r.Revision(); return nil }); err != nil {
		t.Fatal(err)
	}
	restored, err := Open(ctx, copied, Options{Kinds: kinds})
	if err != nil {
		t.Fatal(err)
	}
	defer restored.Close()
	if err := restored.View(ctx, func(r store.Reader) error {
		for _, prefix := range []string{"a", "b"} {
			l, err := r.List(store.Query{Kind: "thing", Prefix: prefix})
			if err != nil {
				return err
			}
			if l.Total < 50 {
				t.Errorf("%d of %s", l.Total, prefix)
			}
			for _, o := range l.Objects {
				if _, err := r.Get("thing", map[string]string{"a": "b", "b": "a"}[prefix]+o.Name[1:]); err != nil {
					t.Errorf("the partner of %s is missing: %v", o.Name, err)
				}
			}
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	w, err := restored.Watch(ctx, lost, store.Query{Kind: "thing"})
	if err == nil {
		defer w.Close()
		_, err = w.Next(ctx)
	}
	if !errors.Is(err, store.ErrCompacted) {
		t.Errorf("watch from a revision of the original: %v, want ErrCompacted", err)
	}
	o := &store.Object{Kind: "thing", Name: "new"}
	if err := restored.Update(ctx, func(tx store.Tx) error { return tx.Create(o) }); err != nil || o.Revision <= lost {
		t.Errorf("next revision = %d, want more than %d: %v", o.Revision, lost, err)
	}
	if w, err = restored.Watch(ctx, o.Revision, store.Query{Kind: "thing"}); err != nil {
		t.Errorf("a watch from the restored store: %v", err)
	} else {
		w.Close()
	}
}
