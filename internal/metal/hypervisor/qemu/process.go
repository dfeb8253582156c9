package qemu

import (
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/metal/hypervisor/qemu/launcher"
)

var errExited = errors.New("process exited")

// process is a handle to a process that need not be our child. It uses the start time and a pidfd
// to be safe against PID reuse.
type process struct {
	pid   int
	start uint64
	file  *os.File
	// exited is closed once the process has exited and, if it is our child, been reaped.
	exited chan struct{}
}

// openProcess opens the process with the given PID and start time, or returns errExited.
func openProcess(pid int, start uint64) (*process, error) {
	fd, err := unix.PidfdOpen(pid, unix.PIDFD_NONBLOCK)
	if errors.Is(err, unix.ESRCH) {
		return nil, errExited
	}
	if err != nil {
		return nil, fmt.Errorf("open process: %w", err)
	}
	// A non-blocking pidfd uses the runtime poller instead of occupying a thread.
	p := &process{pid: pid, start: start, file: os.NewFile(uintptr(fd), "pidfd"), exited: make(chan struct{})}
	if actual, err := launcher.StartTime(pid); err != nil || actual != start {
		p.release()
		return nil, errExited
	}
	return p, nil
}

// watch blocks until the process exits or the handle is released.
func (p *process) watch() {
	raw, err := p.file.SyscallConn()
	if err != nil {
		return
	}
	ended := false
	_ = raw.Read(func(fd uintptr) bool {
		var n int
		for {
			n, err = unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
			if !errors.Is(err, unix.EINTR) {
				break
			}
		}
		ended = n > 0
		return ended || err != nil
	})
	if ended {
		// This fails harmlessly if the process is not our child.
		_, _ = unix.Wait4(p.pid, nil, unix.WNOHANG, nil)
		close(p.exited)
	}
}

// release closes the handle without affecting the process.
func (p *process) release() { _ = p.file.Close() }

// kill sends SIGKILL and waits for the process to exit.
func (p *process) kill(ctx context.Context) error { return p.end(ctx, unix.SIGKILL) }

// end sends a signal and waits for the process to exit.
func (p *process) end(ctx context.Context, signal unix.Signal) error {
	raw, err := p.file.SyscallConn()
	if err != nil {
		return fmt.Errorf("access pidfd of process %d: %w", p.pid, err)
	}
	var signalErr error
	if err := raw.Control(func(fd uintptr) { signalErr = unix.PidfdSendSignal(int(fd), signal, nil, 0) }); err != nil {
		select {
		case <-p.exited: // already exited and released
			return nil
		default:
			return fmt.Errorf("access pidfd of process %d: %w", p.pid, err)
		}
	}
	if signalErr != nil && !errors.Is(signalErr, unix.ESRCH) {
		return fmt.Errorf("kill: %w", signalErr)
	}
	select {
	case <-p.exited:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("kill: %w", ctx.Err())
	}
}
