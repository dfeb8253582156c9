package supervise

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/cgroup"
)

// Process is a started program.
type Process struct {
	supervisor *Supervisor
	program    Program
	group      cgroup.Group
	shim       *exec.Cmd
	commands   *os.File

	started  chan struct{} // closed once the program is running or startErr is set
	startErr *StartError
	pid      int
	done     chan struct{}

	mu      sync.Mutex
	exit    Exit
	exited  bool
	stopped bool
	last    Usage
}

// Start starts a program and returns once it is running. It returns a [*StartError] if the program
// cannot be executed. If ctx is canceled first, the program is killed.
func (s *Supervisor) Start(ctx context.Context, program Program) (*Process, error) {
	if err := program.validate(); err != nil {
		return nil, &StartError{Program: "", Err: err}
	}
	p := &Process{supervisor: s, program: program, started: make(chan struct{}), done: make(chan struct{})}
	if err := p.launch(); err != nil {
		return nil, err
	}
	select {
	case <-p.started:
		if p.startErr != nil {
			<-p.done
			return nil, p.startErr
		}
		return p, nil
	case <-ctx.Done():
		p.Kill()
		<-p.done
		return nil, fmt.Errorf("start %s: %w", program.Argv[0], ctx.Err())
	}
}

// pipes holds the agent's and the shim's ends of each pipe.
type pipes struct{ ours, theirs []*os.File }

// in creates a pipe that the shim reads, and out one that it writes.
func (p *pipes) in() (*os.File, error)  { return p.add(false) }
func (p *pipes) out() (*os.File, error) { return p.add(true) }

func (p *pipes) add(shimWrites bool) (*os.File, error) {
	r, w, err := os.Pipe()
	if err != nil {
		return nil, fmt.Errorf("create pipe: %w", err)
	}
	if shimWrites {
		p.ours, p.theirs = append(p.ours, r), append(p.theirs, w)
		return r, nil
	}
	p.ours, p.theirs = append(p.ours, w), append(p.theirs, r)
	return w, nil
}

func closeAll(files []*os.File) {
	for _, f := range files {
		_ = f.Close()
	}
}

func (p *Process) launch() (err error) {
	var fds pipes
	defer func() {
		closeAll(fds.theirs)
		if err != nil {
			closeAll(fds.ours)
		}
	}()
	ends := make([]*os.File, 0, 6)
	// The index is the shim's file descriptor number.
	for _, pipe := range []func() (*os.File, error){fds.in, fds.out, fds.out, fds.out, fds.in, fds.out} {
		end, err := pipe()
		if err != nil {
			return err
		}
		ends = append(ends, end)
	}
	p.group = p.supervisor.group(p.program.Token)
	limits := p.program.Limits
	if err := p.group.Create(cgroup.Limits{
		CPUMillicores: limits.CPUMillicores, MemoryBytes: int64(limits.MemoryMiB) << 20, OOMKillAll: limits.MemoryMiB > 0,
	}); err != nil {
		_ = p.group.Remove()
		return fmt.Errorf("set up cgroup: %w", err)
	}
	argv := p.supervisor.config.Command
	p.shim = &exec.Cmd{
		Path: argv[0], Args: argv,
		Stdin: fds.theirs[0], Stdout: fds.theirs[1], Stderr: fds.theirs[2], ExtraFiles: fds.theirs[3:],
		Env:         []string{TokenVariable + "=" + p.program.Token},
		SysProcAttr: &syscall.SysProcAttr{Setsid: true},
	}
	if err := p.shim.Start(); err != nil {
		_ = p.group.Remove()
		return fmt.Errorf("%w: %w", ErrShim, err)
	}
	closeAll(fds.theirs)
	fds.theirs = nil
	p.commands = ends[0]
	p.send(command{Start: &startCommand{
		Argv: p.program.Argv, Env: append(p.program.Env, TokenVariable+"="+p.program.Token), Dir: p.program.Dir,
		StopSignal: int(p.program.StopSignal), StopTimeout: p.program.StopTimeout, StopGroup: p.program.StopGroup,
		Status: p.program.Status != nil, Enter: p.group.ProcsFiles(), Leave: p.supervisor.cgroups.Self().ProcsFiles(),
	}})
	go p.watch(ends)
	return nil
}

// watch owns the goroutines and files of the run.
func (p *Process) watch(ends []*os.File) {
	var readers sync.WaitGroup
	readers.Go(func() { readLines(ends[1], func(l []byte) { p.program.Output("stdout", text(l)) }) })
	readers.Go(func() { readLines(ends[2], func(l []byte) { p.program.Output("stderr", text(l)) }) })
	readers.Go(func() {
		// The program is not required to read its input.
		_, _ = ends[4].Write(p.program.Input)
		_ = ends[4].Close()
	})
	readers.Go(func() {
		readLines(ends[5], func(l []byte) {
			if p.program.Status != nil {
				p.program.Status(l)
			}
		})
	})
	gone := p.readEvents(ends[3])
	_ = p.shim.Wait()
	if !gone {
		p.killOrphans()
	}
	p.drain(&readers, ends)
	p.finish(gone)
	closeAll(ends)
	close(p.done)
}

// readEvents handles shim events until the pipe closes. It reports whether all processes exited.
func (p *Process) readEvents(status io.Reader) (gone bool) {
	decoder := json.NewDecoder(bufio.NewReader(status))
	running := false
	markStarted := func(startErr *StartError) {
		if !running {
			running, p.startErr = true, startErr
			close(p.started)
		}
	}
	defer func() { markStarted(&StartError{Program: p.program.Argv[0], Err: ErrShim}) }()
	for {
		var e event
		if decoder.Decode(&e) != nil {
			return gone
		}
		switch {
		case e.Started != 0:
			p.pid = e.Started
			markStarted(nil)
		case e.Failed != "":
			var err error = syscall.Errno(e.Errno)
			if e.Errno == 0 {
				err = errors.New(e.Failed)
			}
			markStarted(&StartError{Program: p.program.Argv[0], Err: err})
			gone = true
		case e.Exited != nil:
			p.mu.Lock()
			p.exit, p.exited = *e.Exited, true
			p.mu.Unlock()
		case e.Gone:
			gone = true
		}
	}
}

// killOrphans kills the processes left behind by a killed shim.
func (p *Process) killOrphans() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := p.supervisor.Clean(ctx, []string{p.program.Token}); err != nil {
		p.supervisor.config.Logger.Error("failed to kill processes after their supervisor died", "error", err)
	}
}

// drain waits for the remaining output. It times out in case an escaped process holds a pipe open.
func (p *Process) drain(readers *sync.WaitGroup, ends []*os.File) {
	deadline := time.AfterFunc(5*time.Second, func() { closeAll(ends) })
	defer deadline.Stop()
	readers.Wait()
}

func (p *Process) finish(gone bool) {
	stats := p.group.Stats()
	if state := p.shim.ProcessState; stats.CPU == 0 && state != nil {
		// There is no cgroup. The shim's CPU time includes that of the processes it reaped.
		stats.CPU = state.UserTime() + state.SystemTime()
	}
	_ = p.group.Remove()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.last = Usage{CPUSeconds: max(p.last.CPUSeconds, stats.CPU.Seconds())}
	if !p.exited {
		p.exit = Exit{Code: -1, Lost: !gone}
	}
	p.exit.OutOfMemory = stats.OOMKilled
	p.exit.Stopped = p.stopped
	p.exited = true
}

func (p *Process) send(o command) {
	// The write fails only if the shim has exited. SIGCONT undoes any SIGSTOP from the program.
	_ = json.NewEncoder(p.commands).Encode(o)
	_ = p.shim.Process.Signal(syscall.SIGCONT)
}

// Done returns a channel that is closed when all processes of the run have exited.
func (p *Process) Done() <-chan struct{} { return p.done }

// Exit returns the exit status. It is valid once Done is closed.
func (p *Process) Exit() Exit {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.exit
}

// Stop stops the program gracefully and waits for it. If ctx is canceled, the program is killed.
func (p *Process) Stop(ctx context.Context) error {
	p.mu.Lock()
	p.stopped = p.stopped || !p.exited
	p.mu.Unlock()
	p.send(command{Stop: true})
	// The shim enforces StopTimeout, but the program may have suspended the shim.
	grace := time.NewTimer(p.program.StopTimeout + shimGrace)
	defer grace.Stop()
	select {
	case <-p.done:
		return nil
	case <-ctx.Done():
	case <-grace.C:
	}
	p.Kill()
	// A process in uninterruptible sleep does not exit on SIGKILL.
	select {
	case <-p.done:
		return nil
	case <-time.After(10 * time.Second):
		return fmt.Errorf("processes of run %s did not exit after SIGKILL", p.program.Token)
	}
}

// shimGrace is how long the shim has to carry out a command.
const shimGrace = 5 * time.Second

// Kill kills the run without waiting. If the shim does not respond, it is killed too.
func (p *Process) Kill() {
	p.send(command{Kill: true})
	timer := time.AfterFunc(shimGrace, func() { _ = p.shim.Process.Kill() })
	go func() {
		<-p.done
		timer.Stop()
	}()
}

// Usage returns the total usage of the run's processes, or the final value after it has exited.
func (p *Process) Usage() Usage {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.exited {
		return p.last
	}
	if s := p.group.Stats(); s.CPU > 0 && s.MemoryBytes > 0 {
		p.last = Usage{CPUSeconds: s.CPU.Seconds(), MemoryBytes: s.MemoryBytes}
	} else {
		p.last = treeUsage(p.shim.Process.Pid)
	}
	return p.last
}

// Pid returns the PID of the main process.
func (p *Process) Pid() int { return p.pid }

func readLines(from io.Reader, to func([]byte)) {
	r := bufio.NewReaderSize(from, MaxLine)
	for {
		line, _, err := r.ReadLine()
		if err != nil {
			return
		}
		to(line)
	}
}

func text(line []byte) string { return string(bytes.ToValidUTF8(line, []byte("\uFFFD"))) }
