//go:build integration && soak

//soak:part host-faults

package console

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"freehold.dev/freehold/internal/testkit/pathtest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// removeOnWrite is a log destination that removes a file.
type removeOnWrite string

func (path removeOnWrite) Write(p []byte) (int, error) { return len(p), os.RemoveAll(string(path)) }

func TestLocalSocketWaitsForAFreeInode(t *testing.T) {
	dir := t.TempDir()
	pathtest.Must(t, syscall.Mount("none", dir, "tmpfs", 0, "nr_inodes=2"))
	defer syscall.Unmount(dir, syscall.MNT_DETACH)
	filler := filepath.Join(dir, "filler")
	pathtest.Must(t, os.WriteFile(filler, nil, 0o600))

	b := &Broker{cfg: Config{BaseDir: dir, Logger: slog.New(slog.NewTextHandler(removeOnWrite(filler), nil))}}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	done := make(chan error, 1)
	go func() { done <- b.serveLocal(ctx) }()
	wait.Until(t, "the socket has taken the place of the filler", func() ([]os.DirEntry, bool) {
		entries, _ := os.ReadDir(dir)
		return entries, len(done) > 0 || (len(entries) == 1 && entries[0].Type() == os.ModeSocket)
	})
	cancel()
	pathtest.Must(t, <-done)
}
