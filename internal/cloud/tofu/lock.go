package tofu

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"

	"golang.org/x/sys/unix"
)

// lock acquires the directory lock or returns ErrBusy. Closing the file releases it, unless a child
// has inherited the descriptor.
func (d Dir) lock() (*os.File, error) { return d.flock(unix.LOCK_EX) }

// Busy reports whether a run is active in the directory.
func (d Dir) Busy() (bool, error) {
	// Use a shared lock, so that concurrent callers do not mistake each other for a run.
	l, err := d.flock(unix.LOCK_SH)
	switch {
	case err == nil:
		return false, l.Close()
	case errors.Is(err, ErrBusy):
		return true, nil
	case errors.Is(err, os.ErrNotExist):
		return false, nil
	}
	return false, err
}

func (d Dir) flock(how int) (*os.File, error) {
	flags := os.O_RDWR
	if how == unix.LOCK_EX {
		flags |= os.O_CREATE
	}
	l, err := os.OpenFile(d.lockPath(), flags, 0o600)
	if err != nil {
		return nil, fmt.Errorf("lock the working directory: %w", err)
	}
	if err := unix.Flock(int(l.Fd()), how|unix.LOCK_NB); err != nil {
		_ = l.Close()
		if errors.Is(err, unix.EWOULDBLOCK) {
			return nil, ErrBusy
		}
		return nil, &os.PathError{Op: "flock", Path: d.lockPath(), Err: err}
	}
	return l, nil
}

// holders returns the PIDs of the other processes that have the lock file open: the supervisor,
// tofu and tofu's children.
func (d Dir) holders() ([]int, error) {
	want, err := os.Stat(d.lockPath())
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("find the run's processes: %w", err)
	}
	procs, err := os.ReadDir("/proc")
	if err != nil {
		return nil, fmt.Errorf("find the run's processes: %w", err)
	}
	var out []int
	for _, p := range procs {
		pid, err := strconv.Atoi(p.Name())
		if err != nil || pid == os.Getpid() {
			continue
		}
		if hasOpen(p.Name(), want) {
			out = append(out, pid)
		}
	}
	return out, nil
}

// hasOpen reports whether the process has file open, by any path.
func hasOpen(pid string, file os.FileInfo) bool {
	dir := filepath.Join("/proc", pid, "fd")
	fds, err := os.ReadDir(dir)
	if err != nil {
		return false // The process has exited or belongs to another user.
	}
	for _, fd := range fds {
		// Compare the names first, because Stat can block on a network file system.
		link := filepath.Join(dir, fd.Name())
		if to, err := os.Readlink(link); err != nil || filepath.Base(to) != file.Name() {
			continue
		}
		if info, err := os.Stat(link); err == nil && os.SameFile(info, file) {
			return true
		}
	}
	return false
}
