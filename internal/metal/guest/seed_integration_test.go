//go:build integration

package guest_test

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

func TestSeedPermissions(t *testing.T) {
	guests, _ := newGuests(t, "web-1")
	path, err := guests.Seed(t.Context(), fullData())
	if err != nil {
		t.Fatal(err)
	}
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	owner := info.Sys().(*syscall.Stat_t)
	if owner.Uid != uidBase+3 || owner.Gid != uidBase || info.Mode().Perm() != 0o400 {
		t.Errorf("seed has mode %v and owner %d:%d", info.Mode(), owner.Uid, owner.Gid)
	}
	entries, err := os.ReadDir(filepath.Dir(path))
	if err != nil || len(entries) != 1 {
		t.Errorf("directory entries = %v, %v; want only the seed", entries, err)
	}
}
