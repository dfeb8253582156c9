// Package supervisor starts processes that outlive the caller.
package supervisor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/cgroup"
)

// Service is a process to start.
type Service struct {
	// Name must never be reused. It consists of a-z, 0-9 and '-'.
	Name        string
	Description string
	// Command is an absolute path and its arguments.
	Command []string
	// Stop is a command that runs before the process is terminated, for up to StopTimeout. When the
	// host shuts down, it runs after the caller has exited. Only Systemd uses it.
	Stop        []string
	StopTimeout time.Duration
	// Log is a file that standard output and error are appended to.
	Log string
	// Limits are enforced only by Systemd.
	Limits cgroup.Limits
}

var environment = []string{"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C"}

// Detached starts each process in a new session, for hosts without systemd. The caller must reap
// it.
type Detached struct{}

// Start starts the service and returns its PID.
func (Detached) Start(_ context.Context, s Service) (int, error) {
	null, err := os.Open(os.DevNull)
	if err != nil {
		return 0, fmt.Errorf("set up standard input: %w", err)
	}
	defer null.Close()
	log, err := os.OpenFile(s.Log, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return 0, fmt.Errorf("set up the log: %w", err)
	}
	defer log.Close()
	p, err := os.StartProcess(s.Command[0], s.Command, &os.ProcAttr{
		Dir:   "/",
		Env:   environment,
		Files: []*os.File{null, log, log},
		Sys:   &syscall.SysProcAttr{Setsid: true},
	})
	if err != nil {
		return 0, fmt.Errorf("start %s: %w", s.Name, err)
	}
	pid := p.Pid
	return pid, p.Release()
}

// LimitMemory does nothing, because Detached enforces no limits.
func (Detached) LimitMemory(context.Context, int, int64) error { return nil }

// HasSystemd reports whether the host was booted with systemd.
func HasSystemd() bool {
	_, err := os.Stat("/run/systemd/system")
	return !errors.Is(err, os.ErrNotExist)
}
