// Package filelock excludes other processes from a data directory.
package filelock

import (
	"context"
	"errors"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// timeout allows a process that was just killed to exit and release its lock.
const timeout = 3 * time.Second

// ErrLocked means that another process holds the lock.
var ErrLocked = errors.New("locked by another process")

// Lock locks f until it is closed or the process exits. It returns ErrLocked if another process
// still holds the lock after three seconds.
func Lock(ctx context.Context, f *os.File) error {
	deadline := time.Now().Add(timeout)
	for {
		if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); !errors.Is(err, unix.EWOULDBLOCK) {
			return err
		}
		if time.Now().After(deadline) {
			return ErrLocked
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(timeout / 100):
		}
	}
}
