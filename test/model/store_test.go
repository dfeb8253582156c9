package model

import (
	"os"
	"path/filepath"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/sqlite"
	"freehold.dev/freehold/internal/kernel/store/storetest"
)

func openStore(sim *simulation, path string, kinds []store.Kind) *storetest.FaultyStore {
	sim.t.Helper()
	s, err := sqlite.Open(ctx, path, sqlite.Options{Kinds: kinds, Readers: 1})
	if err != nil {
		sim.t.Fatalf("open %s: %v", path, err)
	}
	return &storetest.FaultyStore{Store: s}
}

// copyStore copies the files of a store that is closed.
func copyStore(sim *simulation, from, to string) {
	sim.t.Helper()
	old, err := filepath.Glob(to + "*")
	if err != nil {
		sim.t.Fatalf("copy a store: %v", err)
	}
	for _, path := range old {
		if err := os.Remove(path); err != nil {
			sim.t.Fatalf("copy a store: %v", err)
		}
	}
	files, err := filepath.Glob(from + "*")
	if err != nil || len(files) == 0 {
		sim.t.Fatalf("copy %s: %v", from, err)
	}
	for _, path := range files {
		content, err := os.ReadFile(path)
		if err == nil {
			err = os.WriteFile(to+path[len(from):], content, 0o600)
		}
		if err != nil {
			sim.t.Fatalf("copy a store: %v", err)
		}
	}
}
