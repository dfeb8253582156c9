package supervise

import (
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// The search for new process groups reads all of /proc. It is frequent only at first, when most programs
// start their daemons.
const (
	minGroupScan = 50 * time.Millisecond
	maxGroupScan = 5 * time.Second
)

// tiedGroups holds a pipe for each process group that the kernel kills when this process dies.
//
// A parent-death signal reaches only the child, and the agent may not be allowed a PID namespace. Closing
// one end of a pipe, however, sends a signal of our choice to the owner of the other, which can be a group.
type tiedGroups map[int][2]int

func (t tiedGroups) add(group int) error {
	if _, tied := t[group]; tied {
		return nil
	}
	var ends [2]int
	if err := unix.Pipe2(ends[:], unix.O_CLOEXEC); err != nil {
		return fmt.Errorf("create pipe: %w", err)
	}
	t[group] = ends
	for _, end := range ends { // either may be closed first
		for _, setting := range [][2]int{{unix.F_SETOWN, -group}, {unix.F_SETSIG, int(unix.SIGKILL)}, {unix.F_SETFL, unix.O_ASYNC}} {
			if _, err := unix.FcntlInt(uintptr(end), setting[0], setting[1]); err != nil {
				return fmt.Errorf("tie process group %d to its supervisor: %w", group, err)
			}
		}
	}
	return nil
}

// follow adds the groups that descendants create, and drops the empty ones, until done is closed.
func (t tiedGroups) follow(done <-chan struct{}) {
	for delay := minGroupScan; ; delay = min(2*delay, maxGroupScan) {
		select {
		case <-done:
			return
		case <-time.After(delay):
		}
		for group, ends := range t {
			if errors.Is(unix.Kill(-group, 0), unix.ESRCH) {
				_ = errors.Join(unix.Close(ends[0]), unix.Close(ends[1]))
				delete(t, group)
			}
		}
		for _, pid := range descendants(os.Getpid()) {
			if group, err := unix.Getpgid(pid); err == nil {
				_ = t.add(group) // the group may have ended since
			}
		}
	}
}
