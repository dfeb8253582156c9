package apply

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/kernel/store"
)

// Leftovers returns the states under dir ([Config.Dir]) that have not reached the store, by tenant
// UID. An active run may upload them concurrently.
func Leftovers(dir string) (map[string][]tofu.Leftover, error) {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("list working directories: %w", err)
	}
	left := map[string][]tofu.Leftover{}
	for _, e := range entries {
		if !isTenantDir(e) {
			continue
		}
		states, err := tofu.Dir(filepath.Join(dir, e.Name())).Leftovers()
		if err != nil {
			return nil, err
		}
		if len(states) > 0 {
			left[e.Name()] = states
		}
	}
	return left, nil
}

func isTenantDir(e os.DirEntry) bool {
	return e.IsDir() && !strings.HasPrefix(e.Name(), "template-") && e.Name() != plansDir && e.Name() != "lost+found"
}

// HasRecords reports whether the store has any apply data for the tenant.
func HasRecords(r store.Reader, uid string) (bool, error) {
	infos, err := r.Blobs(blobName(uid, ""))
	return len(infos) > 0, err
}
