package sqlite

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// lockTimeout allows a process that was just killed to exit and release its lock.
const lockTimeout = 3 * time.Second

// lockFile locks the store at path against other processes. It uses a separate file, because
// closing any descriptor of the database file would drop SQLite's own locks. The kernel releases
// the lock when the process exits.
func lockFile(ctx context.Context, path string) (*os.File, error) {
	f, err := openBeside(path, ".lock")
	if err != nil {
		return nil, err
	}
	if err := flock(ctx, f); err != nil {
		defer func() { _ = f.Close() }()
		if !errors.Is(err, unix.EWOULDBLOCK) {
			return nil, fmt.Errorf("lock %s: %w", f.Name(), err)
		}
		holder := "another process"
		if pid, err := os.ReadFile(f.Name()); err == nil && len(pid) > 0 {
			holder = "process " + strings.TrimSpace(string(pid))
		}
		return nil, fmt.Errorf("the store %s is in use by %s: stop it or use another data directory", path, holder)
	}
	// The PID is only for the message above. Ignore errors, so that the store opens on a full disk.
	_ = f.Truncate(0)
	_, _ = fmt.Fprintln(f, os.Getpid())
	return f, nil
}

// flock returns EWOULDBLOCK if the lock is still held after lockTimeout.
func flock(ctx context.Context, f *os.File) error {
	deadline := time.Now().Add(lockTimeout)
	for {
		err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if !errors.Is(err, unix.EWOULDBLOCK) || time.Now().After(deadline) {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(lockTimeout / 100):
		}
	}
}
