package sqlite

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
)

func TestInspectOpenStore(t *testing.T) {
	ctx, path := t.Context(), filepath.Join(t.TempDir(), "a.db")
	kinds := []store.Kind{{Name: "thing"}}
	s, err := Open(ctx, path, Options{Kinds: kinds})
	if err != nil {
		t.Fatal(err)
	}
	names := func() (names []string) {
		t.Helper()
		err := Inspect(ctx, path, kinds, func(r store.Reader) error {
			list, err := r.List(store.Query{Kind: "thing"})
			if err != nil {
				return err
			}
			for _, o := range list.Objects {
				names = append(names, o.Name)
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
		return names
	}
	for _, name := range []string{"a", "b"} {
		if err := s.Update(ctx, func(tx store.Tx) error { return tx.Create(&store.Object{Kind: "thing", Name: name}) }); err != nil {
			t.Fatal(err)
		}
	}
	if got := names(); len(got) != 2 {
		t.Errorf("open store: got %v", got)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if got := names(); len(got) != 2 {
		t.Errorf("closed store: got %v", got)
	}
	if s, err = Open(ctx, path, Options{Kinds: kinds}); err != nil {
		t.Fatalf("Open after Inspect: %v", err)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
}

func TestInspectErrors(t *testing.T) {
	ctx, path := t.Context(), filepath.Join(t.TempDir(), "a.db")
	never := func(store.Reader) error { t.Error("called"); return nil }
	if err := Inspect(ctx, path, nil, never); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("a missing file: %v", err)
	}
	if _, err := os.Stat(path); err == nil {
		t.Error("Inspect created a file")
	}
	if err := os.WriteFile(path, []byte("something else"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := Inspect(ctx, path, nil, never); err == nil {
		t.Error("Inspect accepted a file that is not a store")
	}
	ended, cancel := context.WithCancel(ctx)
	cancel()
	if err := Inspect(ended, path, nil, never); !errors.Is(err, context.Canceled) {
		t.Errorf("canceled context: %v", err)
	}
}
