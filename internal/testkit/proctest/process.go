// Package proctest runs child processes in tests. It finds binaries, captures their output, waits
// until they are ready, and stops them when the test ends. A failed test logs their output.
//
//	p := proctest.Start(t, proctest.ServerCommand(t, t.TempDir()))
//	url := p.ReadyField("api")
//
// The caller builds the [exec.Cmd], and so chooses the environment, user, process group and
// namespaces. Signals go to the child alone, and its output goes to files rather than pipes. Its
// own children can therefore outlive it, and do not delay the wait for it.
package proctest

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/testkit/wait"
)

// Start starts cmd, and kills it when the test ends. It captures standard output and standard
// error, unless cmd already has a destination for them.
func Start(t testing.TB, cmd *exec.Cmd) *Process {
	t.Helper()
	return NewOwner(t, syscall.SIGKILL).Start(t, cmd)
}

// Owner stops processes at a fixed point in a test's cleanup, no matter when they were started. Use it
// for a process that is restarted, or that needs a signal other than SIGKILL. It is not safe for
// concurrent use.
type Owner struct {
	// Enter, if set, wraps the start of each process. It must call start, and can do so on a thread
	// that is in a network namespace, for example.
	Enter func(start func() error) error

	t         testing.TB
	dir       string
	processes []*Process
}

// NewOwner registers a cleanup function that stops the owner's processes with signal, newest first.
func NewOwner(t testing.TB, signal syscall.Signal) *Owner {
	o := &Owner{t: t, dir: t.TempDir()}
	t.Cleanup(func() {
		for _, p := range slices.Backward(o.processes) {
			_ = p.Stop(signal)
			if t.Failed() {
				p.logOutput()
			}
		}
	})
	return o
}

// Start is like the function [Start]. t is the running test: the owner's, or one of its subtests.
func (o *Owner) Start(t testing.TB, cmd *exec.Cmd) *Process {
	t.Helper()
	stdout, stderr := o.createFile(t), o.createFile(t)
	defer stdout.Close()
	defer stderr.Close()
	if cmd.Stdout == nil {
		cmd.Stdout = stdout
	}
	if cmd.Stderr == nil {
		cmd.Stderr = stderr
	}
	if err := o.start(cmd); err != nil {
		t.Fatalf("start %s: %v", cmd, err)
	}
	p := &Process{t: t, owner: o, cmd: cmd, stdoutPath: stdout.Name(), stderrPath: stderr.Name(), done: make(chan struct{})}
	o.processes = append(o.processes, p)
	go func() {
		defer close(p.done)
		p.err = cmd.Wait()
	}()
	return p
}

func (o *Owner) start(cmd *exec.Cmd) error {
	if o.Enter != nil {
		return o.Enter(cmd.Start)
	}
	return cmd.Start()
}

func (o *Owner) createFile(t testing.TB) *os.File {
	t.Helper()
	file, err := os.CreateTemp(o.dir, "output")
	if err != nil {
		t.Fatal(err)
	}
	return file
}

// Process is a child process. Any goroutine can signal or stop it. The methods that can end a test
// must be called by the test that started it.
type Process struct {
	t     testing.TB
	owner *Owner
	cmd   *exec.Cmd

	stdoutPath, stderrPath string
	// consumed is the number of bytes of standard output that NextLine has returned.
	consumed int

	done chan struct{}
	// err is the result of cmd.Wait. It is set before done is closed.
	err error
}

// PID returns the process ID.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// Running reports whether the process has not exited yet.
func (p *Process) Running() bool {
	select {
	case <-p.done:
		return false
	default:
		return true
	}
}

// Signal sends a signal without waiting for its effect. It fails if the process has exited.
func (p *Process) Signal(signal syscall.Signal) error { return p.cmd.Process.Signal(signal) }

// Wait returns the result of [exec.Cmd.Wait]. It ends the test after [wait.Timeout].
func (p *Process) Wait() error {
	p.t.Helper()
	wait.Receive(p.t, p.name()+" exits", p.done)
	return p.err
}

// ExitCode is like [Process.Wait], but returns the exit code, or -1 if a signal ended the process.
func (p *Process) ExitCode() int {
	p.t.Helper()
	_ = p.Wait()
	return p.cmd.ProcessState.ExitCode()
}

// Terminate sends SIGTERM and returns the exit code. It ends the test if the process had already
// exited.
func (p *Process) Terminate() int {
	p.t.Helper()
	if err := p.Signal(syscall.SIGTERM); err != nil {
		p.t.Fatalf("terminate %s: %v", p.name(), err)
	}
	return p.ExitCode()
}

// Stop sends a signal unless the process has exited, and returns the result of [exec.Cmd.Wait]. If
// the process is still running after [wait.Timeout], Stop kills it and marks the test as failed.
func (p *Process) Stop(signal syscall.Signal) error {
	_ = p.Signal(signal)
	select {
	case <-p.done:
	case <-time.After(wait.Timeout):
		p.owner.t.Errorf("%s is still running %s after the signal %q", p.name(), wait.Timeout, signal)
		_ = p.Signal(syscall.SIGKILL)
		<-p.done
	}
	return p.err
}

// Kill stops the process with SIGKILL.
func (p *Process) Kill() { _ = p.Stop(syscall.SIGKILL) }

func (p *Process) name() string { return filepath.Base(p.cmd.Path) }
