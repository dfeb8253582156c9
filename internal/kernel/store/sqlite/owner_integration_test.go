//go:build integration

package sqlite

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

func TestRootCreatesFilesForTheOwner(t *testing.T) {
	if os.Geteuid() != 0 {
		t.Fatal("this test needs root")
	}
	const owner = 12345
	path := filepath.Join(t.TempDir(), "store.db")
	must(t, os.WriteFile(path, closedStore(t), 0o600))
	must(t, os.Chown(path, owner, owner))
	must(t, mustOpen(t, path).Close())
	for _, file := range []string{markPath(path), path + ".lock"} {
		var info syscall.Stat_t
		if err := syscall.Stat(file, &info); err != nil || info.Uid != owner {
			t.Errorf("%s belongs to %d: %v", file, info.Uid, err)
		}
	}
}
