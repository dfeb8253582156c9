package confine

import (
	"fmt"
	"io"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// startedMarker precedes the result. A child that dies before writing it has not seen its input.
	startedMarker = "started\n"
	// ExitFailure is the exit code of a child that fails regardless of its input.
	// It differs from 2, with which the Go runtime exits after a crash.
	ExitFailure = 1
	// arenaSize is the unit in which the Go runtime reserves address space.
	arenaSize = 64 << 20
)

// Self applies limits to the calling process, keeps it from opening files and sockets, and tells
// the parent that it has started. It needs no privileges.
func Self(l Limits) error {
	// Opening a file also makes the runtime create its poller, which it could not do later.
	statm, err := os.ReadFile("/proc/self/statm")
	if err != nil {
		return fmt.Errorf("measure memory use: %w", err)
	}
	// The first field is the size of the address space, and the sixth is data plus stack, in pages.
	var size, data, other uint64
	if _, err := fmt.Sscan(string(statm), &size, &other, &other, &other, &other, &data); err != nil {
		return fmt.Errorf("parse /proc/self/statm: %w", err)
	}
	if err := closeInherited(); err != nil {
		return fmt.Errorf("close inherited descriptors: %w", err)
	}
	// If the machine runs out of memory, the kernel should kill this process first.
	_ = os.WriteFile("/proc/self/oom_score_adj", []byte("1000"), 0)

	page, memory := uint64(os.Getpagesize()), uint64(l.MemoryMiB)<<20
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	runtime.GOMAXPROCS(1)
	debug.SetMaxStack(l.StackMiB << 20)
	debug.SetMemoryLimit(int64(stats.Sys + memory*3/4)) // collect garbage before failing
	for resource, limit := range map[int]uint64{
		unix.RLIMIT_DATA: data*page + memory,
		// RLIMIT_DATA lets the allocation that crosses it succeed, however large it is.
		unix.RLIMIT_AS:     size*page + memory + arenaSize,
		unix.RLIMIT_CPU:    uint64(l.CPU / time.Second),
		unix.RLIMIT_NOFILE: 0,
		unix.RLIMIT_CORE:   0,
	} {
		var current unix.Rlimit
		if err = unix.Getrlimit(resource, &current); err == nil {
			limit = min(limit, current.Max)
			err = unix.Setrlimit(resource, &unix.Rlimit{Cur: limit, Max: limit})
		}
		if err != nil {
			return fmt.Errorf("set resource limit %d: %w", resource, err)
		}
	}
	_, err = io.WriteString(os.Stdout, startedMarker)
	return err
}

// closeInherited closes the descriptors that the parent itself inherited and so passed on. Those
// that Go opens are close-on-exec.
func closeInherited() error {
	entries, err := os.ReadDir("/proc/self/fd")
	for _, e := range entries {
		fd, _ := strconv.Atoi(e.Name())
		flags, err := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0)
		inherited := err == nil && flags&unix.FD_CLOEXEC == 0
		if fd > 2 && inherited { // keep standard input, output and error
			_ = unix.Close(fd)
		}
	}
	return err
}
