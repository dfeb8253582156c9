//go:build integration

package events

import (
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/testkit/wait"
)

func TestFullDisk(t *testing.T) {
	f := newFixture(t)
	disk := t.TempDir()
	if err := unix.Mount("tmpfs", disk, "tmpfs", 0, "size=6m"); err != nil {
		t.Fatalf("mount a tmpfs (requires root): %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(disk, 0); err != nil {
			t.Errorf("unmount: %v", err)
		}
	})
	f.config.Embedded.Dir = filepath.Join(disk, "nats")
	f.touch("tenant", "a")
	f.start()
	f.follow(f.connect())
	ballast := filepath.Join(disk, "ballast")
	if err := os.WriteFile(ballast, make([]byte, 6<<20), 0o600); err == nil {
		t.Fatal("the disk is not full")
	}
	wait.Until(t, "the publisher notices the full disk", func() (string, bool) {
		f.touch("tenant", "a", "b", "c") // writes still succeed
		health, _ := f.service.Health()
		return health, f.lastError() != nil
	})
	if err := os.Remove(ballast); err != nil {
		t.Fatal(err)
	}
	f.touch("tenant", "with room again")
	wait.NoError(t, "the publisher is running", f.lastError)
	f.expectMatchesLog(f.follow(f.connect()))
}
