package supervise

import (
	"bufio"
	"encoding/json"
	"errors"
	"io"
	"os"
	"os/signal"
	"runtime"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// File descriptors of the shim. Descriptor 0 carries commands; 1 and 2 are the program's output.
const (
	statusFD       = 3
	programStdinFD = 4
	programPipeFD  = 5
)

// Main runs the shim and returns its exit code.
func Main() int {
	// PR_SET_PDEATHSIG fires when the forking thread exits.
	runtime.LockOSThread()
	for _, fd := range []int{statusFD, programStdinFD, programPipeFD} {
		syscall.CloseOnExec(fd)
	}
	// Catch these signals instead of ignoring them, because the program would inherit SIG_IGN.
	signal.Notify(make(chan os.Signal, 8), unix.SIGTERM, unix.SIGINT, unix.SIGHUP, unix.SIGQUIT, unix.SIGPIPE)
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return 1
	}
	s := &shim{events: json.NewEncoder(os.NewFile(statusFD, "status"))}
	commands := json.NewDecoder(bufio.NewReader(os.Stdin))
	var first command
	if commands.Decode(&first) != nil || first.Start == nil {
		return 1
	}
	s.config = *first.Start
	if err := s.start(); err != nil {
		e := event{Failed: err.Error()}
		var errno syscall.Errno
		if errors.As(err, &errno) {
			e.Errno = int(errno)
		}
		s.send(e)
		return 1
	}
	s.send(event{Started: s.pid})
	go s.handleCommands(commands)
	s.reap()
	s.send(event{Gone: true})
	return 0
}

type shim struct {
	config startCommand
	pid    int
	events *json.Encoder

	mu      sync.Mutex
	reaped  bool // the main process was reaped, so its PID may be reused
	stopped bool
	killing bool
}

// send ignores errors: a dead agent is detected by EOF on the command pipe.
func (s *shim) send(e event) { _ = s.events.Encode(e) }

func (s *shim) start() error {
	for _, file := range s.config.Enter {
		if err := os.WriteFile(file, []byte("0"), 0); err != nil {
			return err
		}
	}
	files := []uintptr{programStdinFD, 1, 2}
	if s.config.Status {
		files = append(files, programPipeFD)
	}
	pid, err := syscall.ForkExec(s.config.Argv[0], s.config.Argv, &syscall.ProcAttr{
		Dir: s.config.Dir, Env: s.config.Env, Files: files,
		Sys: &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL},
	})
	for _, file := range s.config.Leave {
		// On failure, the shim's memory is merely charged to the run.
		_ = os.WriteFile(file, []byte("0"), 0)
	}
	if err != nil {
		return err
	}
	s.pid = pid
	// Close our copies so that the agent sees EOF. Keep stderr for panics.
	for _, fd := range []int{1, programStdinFD, programPipeFD} {
		_ = syscall.Close(fd)
	}
	return nil
}

func (s *shim) handleCommands(commands *json.Decoder) {
	for {
		var o command
		if err := commands.Decode(&o); err != nil {
			grace := s.config.StopTimeout
			if errors.Is(err, io.EOF) {
				grace = min(grace, orphanGrace)
			}
			s.stop(grace)
			return
		}
		switch {
		case o.Kill:
			s.kill()
		case o.Stop:
			s.stop(s.config.StopTimeout)
		}
	}
}

func (s *shim) stop(grace time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.reaped {
		return
	}
	time.AfterFunc(grace, s.kill) // a later call may shorten the deadline
	if s.stopped {
		return
	}
	s.stopped = true
	target := s.pid
	if s.config.StopGroup {
		target = -s.pid
	}
	_ = syscall.Kill(target, syscall.Signal(s.config.StopSignal))
}

// kill keeps killing descendants until the shim exits, to catch concurrent forks.
func (s *shim) kill() {
	s.mu.Lock()
	alreadyKilling := s.killing
	s.killing = true
	s.mu.Unlock()
	if alreadyKilling {
		return
	}
	go func() {
		tick := time.NewTicker(10 * time.Millisecond)
		defer tick.Stop()
		for ; ; <-tick.C {
			for _, pid := range descendants(os.Getpid()) {
				_ = syscall.Kill(pid, syscall.SIGKILL)
			}
		}
	}()
}

// reap waits for all children, including adopted orphans.
func (s *shim) reap() {
	for {
		// WNOWAIT keeps the PID reserved until collect holds the lock.
		err := unix.Waitid(unix.P_ALL, 0, nil, unix.WEXITED|unix.WNOWAIT, nil)
		switch {
		case errors.Is(err, unix.EINTR):
			continue
		case err != nil:
			return
		}
		s.collect()
	}
}

func (s *shim) collect() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for {
		var status syscall.WaitStatus
		pid, err := syscall.Wait4(-1, &status, syscall.WNOHANG, nil)
		if errors.Is(err, syscall.EINTR) {
			continue
		}
		if err != nil || pid <= 0 {
			return
		}
		if pid != s.pid {
			continue
		}
		s.reaped = true
		exit := &Exit{Code: status.ExitStatus()}
		if status.Signaled() {
			exit = &Exit{Code: 128 + int(status.Signal()), Signal: int(status.Signal())}
		}
		s.send(event{Exited: exit})
		s.stopLeftovers()
	}
}

// stopLeftovers stops the processes that outlive the main process.
func (s *shim) stopLeftovers() {
	for _, pid := range descendants(os.Getpid()) {
		_ = syscall.Kill(pid, syscall.Signal(s.config.StopSignal))
	}
	time.AfterFunc(min(s.config.StopTimeout, leftoverGrace), s.kill)
}
