package supervise

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/kernel/fspath"
)

const (
	// shimGrace is how long the shim has to carry out a command.
	shimGrace = 5 * time.Second
	// launchTimeout and adoptTimeout bound the wait for a shim's first reply.
	launchTimeout = time.Minute
	adoptTimeout  = 10 * time.Second
	// detachGrace is how long an exiting agent waits for events that are on their way.
	detachGrace = time.Second
	// killGrace bounds the wait after SIGKILL, which does not end an uninterruptible sleep.
	killGrace = 10 * time.Second
)

// Process is the agent's attachment to a run. It must end with Detach or Release.
type Process struct {
	supervisor *Supervisor
	token      string
	observer   Observer
	run        runInfo
	// conn is nil if the run was read from its exit file.
	conn *connection

	done chan struct{}
	// attached is canceled by Detach.
	attached context.Context
	detach   context.CancelFunc
	watcher  sync.WaitGroup

	mu    sync.Mutex
	state state
	// stateAt is when state was received.
	stateAt time.Time
	// stopped means that Stop was called.
	stopped bool
	last    Usage
}

func (s *Supervisor) newProcess(token string, o Observer) *Process {
	p := &Process{supervisor: s, token: token, observer: o, done: make(chan struct{})}
	p.attached, p.detach = context.WithCancel(context.Background())
	return p
}

// Start starts a program and returns once it is running. It returns a [*StartError] if the program
// cannot be executed. After any error, nothing is left running.
func (s *Supervisor) Start(ctx context.Context, program Program) (*Process, error) {
	if err := program.validate(); err != nil {
		return nil, &StartError{Program: "", Err: err}
	}
	p := s.newProcess(program.Token, program.Observer)
	hello, err := p.launch(ctx, program)
	if err != nil {
		p.disconnect()
		if killErr := s.killNow(ctx, p.token); killErr != nil {
			return nil, errors.Join(err, killErr)
		}
		_ = os.RemoveAll(s.dir(p.token))
		return nil, err
	}
	p.follow(hello)
	return p, nil
}

func (p *Process) launch(ctx context.Context, program Program) (event, error) {
	s := p.supervisor
	start := &startCommand{
		Run: runInfo{
			StopTimeout: program.StopTimeout, Group: s.group(p.token),
			CPUMillicores: program.Limits.CPUMillicores, MemoryMiB: program.Limits.MemoryMiB,
		},
		Socket: filepath.Join(s.dir(p.token), socketName),
		Argv:   program.Argv, Env: append(slices.Clone(program.Env), TokenVariable+"="+p.token), Dir: program.Dir, Input: program.Input,
		StopSignal: int(program.StopSignal), FinalSignal: int(program.FinalSignal), StopGroup: program.StopGroup,
		Status: program.Status != nil, LogPrefix: program.LogPrefix, ShimProcsFiles: s.cgroups.Self().ProcsFiles(),
	}
	if program.Lease != nil {
		start.Lease = new(program.Lease())
		start.SingleProcess = program.SingleProcess
	}
	if program.Metadata != nil {
		start.Run.Metadata = program.Metadata()
	}
	if err := start.Run.Group.Create(start.Run.limits()); err != nil {
		return event{}, fmt.Errorf("set up cgroup: %w", err)
	}
	if err := p.spawn(ctx, start.Socket); err != nil {
		return event{}, fmt.Errorf("%w: %w", ErrShim, err)
	}
	hello, err := p.conn.greet(ctx, command{Start: start}, launchTimeout)
	switch {
	case hello.Failed != "":
		err = &StartError{Program: program.Argv[0], Err: err}
	case err != nil:
		err = fmt.Errorf("%w: %w", ErrShim, errors.Join(err, ctx.Err()))
	}
	return hello, err
}

// spawn creates the run's socket, connects to it and starts a shim that inherits it.
func (p *Process) spawn(ctx context.Context, socket string) error {
	if err := os.MkdirAll(filepath.Dir(socket), 0o700); err != nil {
		return fmt.Errorf("create run directory: %w", err)
	}
	listener, err := fspath.Listen(ctx, socket)
	if err != nil {
		return fmt.Errorf("create socket: %w", err)
	}
	defer func() { _ = listener.Close() }()
	if err := os.Chmod(socket, 0o600); err != nil {
		return fmt.Errorf("restrict socket: %w", err)
	}
	file, err := listener.(*net.UnixListener).File()
	if err != nil {
		return fmt.Errorf("duplicate socket: %w", err)
	}
	defer func() { _ = file.Close() }()
	if p.conn, err = dial(ctx, filepath.Dir(socket)); err != nil {
		return err
	}
	// The shim shares neither the agent's terminal nor its output.
	argv := p.supervisor.config.Command
	shim := &exec.Cmd{
		Path: argv[0], Args: argv, ExtraFiles: []*os.File{file}, Env: []string{TokenVariable + "=" + p.token},
		SysProcAttr: &syscall.SysProcAttr{Setsid: true},
	}
	if err := shim.Start(); err != nil {
		return err
	}
	go func() { _ = shim.Wait() }() // lasts as long as the shim, to reap it
	return nil
}

// Adopt attaches to a run that an earlier agent started. The run may have exited since. Before
// Adopt returns, o has received the buffered output and the current state. If it fails, the caller
// must pass the token to Clean.
func (s *Supervisor) Adopt(ctx context.Context, token string, o Observer) (*Process, error) {
	p := s.newProcess(token, o)
	var hello event
	var err error
	p.conn, err = dial(ctx, s.dir(token))
	if err == nil {
		hello, err = p.conn.greet(ctx, command{Attach: true}, adoptTimeout)
	}
	if errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE) || errors.Is(err, io.EOF) {
		err = ErrGone // the shim was exiting
	}
	if err != nil {
		p.disconnect()
		p.conn = nil
		// Without its shim, a run can be adopted only if it completed and left an exit file.
		hello = event{State: p.completion()}
		if hello.State == nil || s.killNow(ctx, token) != nil {
			return nil, err
		}
	}
	if hello.Run != nil && o.RestoreMetadata != nil {
		o.RestoreMetadata(hello.Run.Metadata)
	}
	p.follow(hello)
	if hello.State.Exit == nil {
		// The limits are lost if the cgroup controllers were disabled so that the agent could start.
		// Set them again.
		if err := p.run.Group.Create(p.run.limits()); err != nil {
			s.config.Logger.WarnContext(ctx, "failed to restore the resource limits of an adopted run", "run", token, "error", err)
		}
	}
	return p, nil
}

// completion returns the state in the run's exit file, or nil.
func (p *Process) completion() *state {
	var e event
	raw, err := os.ReadFile(filepath.Join(p.supervisor.dir(p.token), exitName))
	if err != nil || json.Unmarshal(raw, &e) != nil || e.check() != nil || e.State.Exit == nil {
		return nil
	}
	return e.State
}

// follow handles the first event, and later ones in the background.
func (p *Process) follow(hello event) {
	if hello.Run != nil {
		p.run = *hello.Run
		p.run.Metadata = nil
	}
	p.handle(hello)
	if p.conn != nil {
		p.watcher.Go(p.watch)
	}
}

// watch handles the shim's events until the connection ends. If the run is then neither done nor
// detached, watch kills its remaining processes and reports the exit itself.
func (p *Process) watch() {
	defer p.disconnect()
	for {
		var e event
		if p.conn.decoder.Decode(&e) != nil {
			break
		}
		p.handle(e)
	}
	if p.isDone() || p.attached.Err() != nil {
		return
	}
	ctx, cancel := context.WithTimeout(p.attached, time.Minute)
	defer cancel()
	if err := p.supervisor.kill(ctx, []string{p.token}); err != nil {
		if p.attached.Err() != nil {
			return // the next agent tries again
		}
		p.supervisor.config.Logger.Error("failed to kill processes after their supervisor died", "error", err)
	}
	final := p.completion()
	if final == nil {
		uptime := p.Uptime()
		p.mu.Lock()
		stopped := p.stopped || p.state.Stopping
		final = &state{Uptime: uptime, Status: p.state.Status, Stopping: stopped, Exit: &Exit{Code: -1, Lost: true, Stopped: stopped}}
		p.mu.Unlock()
	}
	p.handle(event{State: final})
}

func (p *Process) isDone() bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

func (p *Process) handle(e event) {
	o := p.observer
	for _, l := range e.Lines {
		if l.Source != statusSource {
			o.Output(l.Source, l.Text)
		} else if o.Status != nil {
			o.Status([]byte(l.Text))
		}
	}
	if e.Dropped > 0 {
		// The notice comes last, because the lines may push earlier ones out of the stream's log.
		o.Output("agent", fmt.Sprintf("dropped %d earlier lines of output while the agent was not reading", e.Dropped))
	}
	if e.State == nil || p.isDone() {
		return
	}
	p.mu.Lock()
	before := p.state
	p.state, p.stateAt = *e.State, time.Now()
	p.mu.Unlock()
	if e.State.Status != before.Status && o.Status != nil {
		o.Status([]byte(e.State.Status))
	}
	if e.State.Stopping && !before.Stopping && o.Stopping != nil {
		o.Stopping()
	}
	if e.State.Exit != nil {
		close(p.done)
	}
}

func (p *Process) send(request command) {
	if p.isDone() || p.attached.Err() != nil {
		return
	}
	// The write fails only if the shim has exited. SIGCONT undoes any SIGSTOP from the program.
	_ = json.NewEncoder(p.conn).Encode(request)
	_ = syscall.Kill(p.run.ShimPID, syscall.SIGCONT)
}

func (p *Process) disconnect() {
	if p.conn != nil {
		_ = p.conn.Close()
	}
}

// Detach leaves the run to the next agent. The observer receives no events after it returns.
func (p *Process) Detach() {
	p.detach()
	if p.conn != nil {
		// The shim finishes the event that it is sending, and closes the connection.
		_ = p.conn.CloseWrite()
		_ = p.conn.SetReadDeadline(time.Now().Add(detachGrace))
	}
	p.watcher.Wait()
}

// Release discards a run that is done, which makes its shim exit.
func (p *Process) Release() {
	if err := os.RemoveAll(p.supervisor.dir(p.token)); err != nil {
		p.supervisor.config.Logger.Warn("failed to delete the directory of a run", "error", err)
	}
	p.Detach()
	_ = p.run.Group.Remove()
}

// Done returns a channel that is closed when all processes of the program have exited.
func (p *Process) Done() <-chan struct{} { return p.done }

// Exit returns the exit status. It is valid once Done is closed.
func (p *Process) Exit() Exit {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.state.Exit == nil {
		return Exit{}
	}
	return *p.state.Exit
}

// Stop stops the program gracefully and waits for it. If ctx is done first, the program is killed.
// After Detach, Stop returns nil, and the shim enforces the deadline of ctx.
func (p *Process) Stop(ctx context.Context) error { return p.stop(ctx, false) }

// Finish is like Stop, but sends [Program.FinalSignal].
func (p *Process) Finish(ctx context.Context) error { return p.stop(ctx, true) }

func (p *Process) stop(ctx context.Context, final bool) error {
	p.mu.Lock()
	p.stopped = true
	p.mu.Unlock()
	timeout := p.run.StopTimeout
	if deadline, ok := ctx.Deadline(); ok {
		// Keep the timeout positive; otherwise the shim would ignore the command.
		timeout = max(time.Nanosecond, min(timeout, time.Until(deadline)))
	}
	p.send(command{Stop: timeout, Final: final})
	// The shim enforces the timeout, but the program may have suspended the shim.
	if p.await(ctx.Done(), timeout+shimGrace) {
		return nil
	}
	p.send(command{Kill: true})
	if p.await(nil, shimGrace) {
		return nil
	}
	p.disconnect() // makes watch kill the shim and all other processes
	if p.await(nil, killGrace) {
		return nil
	}
	return fmt.Errorf("processes of run %s did not exit after SIGKILL", p.token)
}

// await reports whether the run was done or detached before the timeout or cancellation.
func (p *Process) await(canceled <-chan struct{}, timeout time.Duration) bool {
	select {
	case <-p.done:
		return true
	case <-p.attached.Done():
		return true
	case <-canceled:
	case <-time.After(timeout):
	}
	return false
}

// Uptime returns how long the program has been running, or how long it ran.
func (p *Process) Uptime() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.state.Exit != nil {
		return p.state.Uptime
	}
	return p.state.Uptime + time.Since(p.stateAt)
}

// Usage returns the total usage of the run's processes, or the final value after it has exited.
func (p *Process) Usage() Usage {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.state.Exit != nil {
		return Usage{CPUSeconds: max(p.last.CPUSeconds, p.state.CPU.Seconds())}
	}
	if s := p.run.Group.Stats(); s.CPU > 0 && s.MemoryBytes > 0 {
		p.last = Usage{CPUSeconds: s.CPU.Seconds(), MemoryBytes: s.MemoryBytes}
	} else {
		p.last = treeUsage(p.run.ShimPID)
	}
	return p.last
}

// Pid returns the PID of the main process.
func (p *Process) Pid() int { return p.run.PID }
