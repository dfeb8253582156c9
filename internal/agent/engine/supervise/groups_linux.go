package supervise

import (
	"errors"
	"fmt"
	"runtime"
	"runtime/debug"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// startTied starts the program, and ties every process group of its descendants to this process before
// the group exists. Without a seccomp listener, it can start only a program that has no descendants.
func (s *shim) startTied() error {
	calls, err := interceptGroupCalls()
	if err != nil {
		if !s.config.SingleProcess {
			return fmt.Errorf("%w: %w", ErrNoSeccomp, err)
		}
		if err := s.start(); err != nil {
			return err
		}
		return tiedGroups{}.add(s.pid)
	}
	// The child creates its group during the fork, which cannot be preempted. Serving that call takes a
	// second processor, and a garbage collection would wait for the fork forever.
	runtime.GOMAXPROCS(2)
	resume := pauseGarbageCollector()
	defer resume()
	go calls.serve(tiedGroups{}.prepare)
	return s.start()
}

// pauseGarbageCollector returns once no collection is running or about to start.
func pauseGarbageCollector() (resume func()) {
	percent := debug.SetGCPercent(-1)
	// SetGCPercent does not wait for the last step of a running collection, which interrupts every processor.
	runtime.GC()
	return func() { debug.SetGCPercent(percent) }
}

// tiedGroups holds a pipe for each process group that the kernel kills when this process dies.
//
// A parent-death signal reaches only the child, killing a cgroup takes a live process, and the agent may
// not be allowed a PID namespace. Closing one end of a pipe, however, sends a signal of our choice to the
// owner of the other, which can be a group, even one that its leader has yet to create.
type tiedGroups map[int][2]int

// prepare ties the groups that a thread's call of setsid or setpgid can create: that of its own process,
// and that of target if it is a child.
func (t tiedGroups) prepare(thread, target int) error {
	t.dropEnded()
	caller := processOf(thread)
	if isChild(target, caller) {
		if err := t.add(target); err != nil {
			return err
		}
	}
	return t.add(caller)
}

func (t tiedGroups) add(group int) error {
	ends, known := t[group]
	if !known {
		if err := unix.Pipe2(ends[:], unix.O_CLOEXEC); err != nil {
			return fmt.Errorf("create pipe: %w", err)
		}
		t[group] = ends
	}
	// A known ID may have been reused, so always set the owner. Either end may be closed first.
	for _, end := range ends {
		for _, setting := range [][2]int{{unix.F_SETOWN, -group}, {unix.F_SETSIG, int(unix.SIGKILL)}, {unix.F_SETFL, unix.O_ASYNC}} {
			if _, err := unix.FcntlInt(uintptr(end), setting[0], setting[1]); err != nil {
				return fmt.Errorf("tie process group %d to its supervisor: %w", group, err)
			}
		}
	}
	return nil
}

// dropEnded forgets the groups that have neither a leader nor members.
func (t tiedGroups) dropEnded() {
	gone := func(id int) bool { return errors.Is(unix.Kill(id, 0), unix.ESRCH) }
	for group, ends := range t {
		if gone(group) && gone(-group) {
			_ = errors.Join(unix.Close(ends[0]), unix.Close(ends[1]))
			delete(t, group)
		}
	}
}

// processOf returns the process of a thread. If /proc hides the thread, it is taken for the main one.
func processOf(thread int) int {
	p, err := procfs.NewProc(thread)
	if err != nil {
		return thread
	}
	status, err := p.NewStatus()
	if err != nil {
		return thread
	}
	return status.TGID
}

func isChild(pid, parent int) bool {
	p, err := procfs.NewProc(pid)
	if err != nil {
		return false
	}
	stat, err := p.Stat()
	return err == nil && stat.PPID == parent
}
