package sqlite

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"freehold.dev/freehold/internal/kernel/filelock"
)

// lockFile locks the store at path against other processes. It uses a separate file, because
// closing any descriptor of the database file would drop SQLite's own locks. The kernel releases
// the lock when the process exits.
func lockFile(ctx context.Context, path string) (*os.File, error) {
	f, err := openBeside(path, ".lock")
	if err != nil {
		return nil, fmt.Errorf("lock store: %w", err)
	}
	if err := filelock.Lock(ctx, f); err != nil {
		defer func() { _ = f.Close() }()
		if !errors.Is(err, filelock.ErrLocked) {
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
