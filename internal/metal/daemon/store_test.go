package daemon

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"freehold.dev/freehold/internal/kernel/store"
)

func TestLostDatabaseIsRefused(t *testing.T) {
	for dir, want := range map[string]error{"vms": nil, "vms/a": store.ErrCorrupt, "snapshots/a": store.ErrCorrupt} {
		base := t.TempDir()
		if err := baseDirFormat.Ensure(base); err != nil {
			t.Fatal(err)
		}
		if err := os.MkdirAll(filepath.Join(base, dir), 0o700); err != nil {
			t.Fatal(err)
		}
		s, err := openStore(t.Context(), base, nil)
		if err == nil {
			_ = s.Close()
		}
		if !errors.Is(err, want) {
			t.Errorf("with %s: got %v, want %v", dir, err, want)
		}
	}
}
