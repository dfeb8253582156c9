package supervise

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"freehold.dev/freehold/internal/kernel/atomicfile"
)

// listenerFD is the shim's descriptor for the run's socket.
const listenerFD = 3

const (
	// socketPoll is how often the shim checks that its socket still exists.
	socketPoll = time.Second
	// signalWindow is how much later than the program the shim may receive a signal sent to both.
	signalWindow = 100 * time.Millisecond
)

// Main runs the shim and returns its exit code.
func Main() int {
	// PR_SET_PDEATHSIG fires when the forking thread exits.
	runtime.LockOSThread()
	// Catch these signals instead of ignoring them, because the program would inherit SIG_IGN.
	signal.Notify(make(chan os.Signal, 8), unix.SIGINT, unix.SIGHUP, unix.SIGQUIT, unix.SIGPIPE)
	terminated := make(chan os.Signal, 1)
	signal.Notify(terminated, unix.SIGTERM)
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return 1
	}
	file := os.NewFile(listenerFD, socketName)
	listener, err := net.FileListener(file)
	if errors.Join(err, file.Close()) != nil {
		return 1
	}
	// The agent connects before it starts the shim, so this does not block.
	first, request, err := accept(listener)
	if err != nil || request.Start == nil {
		return 1
	}
	s := &shim{
		config: *request.Start, outbox: newOutbox(),
		childless: make(chan struct{}), quit: make(chan struct{}), detached: make(chan struct{}, 1),
	}
	if err := s.startFenced(); err != nil {
		e := event{Version: protocolVersion, Failed: err.Error(), NoSeccomp: errors.Is(err, ErrNoSeccomp)}
		if errno, ok := errors.AsType[syscall.Errno](err); ok {
			e.Errno = int(errno)
		}
		_ = first.send(e)
		return 1
	}
	s.attach(first)
	go s.serve(listener)
	go s.awaitQuit(terminated)
	s.reap()
	close(s.childless)
	s.finish()
	<-s.quit
	s.outbox.flush()
	return 0
}

// shim is the state of the shim process. Its goroutines end with the process.
type shim struct {
	config  startCommand
	pid     int
	outbox  *outbox
	readers sync.WaitGroup
	// fence is nil unless the program runs under a lease.
	fence *fence
	// childless is closed when the last descendant has been reaped.
	childless chan struct{}
	// quit is closed when the shim no longer has to wait for an agent.
	quit chan struct{}
	// detached receives when an agent disconnects.
	detached chan struct{}
	// hangUp closes the attached connection and waits for its goroutines.
	hangUp func()

	mu      sync.Mutex
	reaped  bool // the main process was reaped, so its PID may be reused
	exit    Exit
	stopped bool
	killing bool
}

func (s *shim) start() error {
	files, err := s.pipes()
	if err != nil {
		return err
	}
	var fds []uintptr
	for _, f := range files {
		defer func() { _ = f.Close() }()
		fds = append(fds, f.Fd())
	}
	// Join the run's cgroup, so that the program starts in it. Writing "0" moves the calling process.
	for _, file := range s.config.Run.Group.ProcsFiles() {
		if err := os.WriteFile(file, []byte("0"), 0); err != nil {
			return fmt.Errorf("join cgroup: %w", err)
		}
	}
	s.pid, err = syscall.ForkExec(s.config.Argv[0], s.config.Argv, &syscall.ProcAttr{
		Dir: s.config.Dir, Env: s.config.Env, Files: fds,
		Sys: &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL},
	})
	for _, file := range s.config.ShimProcsFiles {
		// On failure, the shim's memory is merely charged to the run.
		_ = os.WriteFile(file, []byte("0"), 0)
	}
	s.config.Run.PID, s.config.Run.ShimPID = s.pid, os.Getpid()
	return err
}

// pipes returns the program's files, in the order of their descriptors, and serves the other ends.
func (s *shim) pipes() ([]*os.File, error) {
	stdin, input, err := os.Pipe()
	if err != nil {
		return nil, fmt.Errorf("create stdin pipe: %w", err)
	}
	go func() {
		// The program is not required to read its input.
		_, _ = input.Write(s.config.Input)
		_ = input.Close()
	}()
	files, sources := []*os.File{stdin}, []string{"stdout", "stderr"}
	if s.config.Status {
		sources = append(sources, statusSource)
	}
	for _, source := range sources {
		r, w, err := os.Pipe()
		if err != nil {
			return nil, fmt.Errorf("create %s pipe: %w", source, err)
		}
		files = append(files, w)
		s.readers.Go(func() { s.read(source, r) })
	}
	return files, nil
}

func (s *shim) read(source string, from io.Reader) {
	size := MaxLine
	if source == statusSource {
		size = maxStatusLine
	}
	r := bufio.NewReaderSize(from, size)
	for {
		raw, _, err := r.ReadLine()
		if err != nil {
			return
		}
		text := string(bytes.ToValidUTF8(raw, []byte("\uFFFD")))
		isLog := s.config.LogPrefix != "" && strings.HasPrefix(text, s.config.LogPrefix)
		if source == statusSource && !isLog {
			s.outbox.update(func(st *state) { st.Status = text })
		} else {
			s.outbox.add(line{source, text})
		}
	}
}

// serve accepts later agents.
func (s *shim) serve(listener net.Listener) {
	for {
		c, request, err := accept(listener)
		switch {
		case err != nil:
			<-time.After(10 * time.Millisecond) // avoids a busy loop if the error persists
		case request.Attach:
			s.hangUp()
			s.attach(c)
		default:
			_ = c.send(event{Version: protocolVersion, State: s.outbox.current()})
			_ = c.Close()
		}
	}
}

// accept returns the next connection and its first command.
func accept(listener net.Listener) (*connection, command, error) {
	var request command
	conn, err := listener.Accept()
	if err != nil {
		return nil, request, err
	}
	c := newConnection(conn)
	_ = c.SetReadDeadline(time.Now().Add(shimGrace))
	if err := c.decoder.Decode(&request); err != nil {
		return nil, request, errors.Join(err, c.Close())
	}
	return c, request, c.SetReadDeadline(time.Time{})
}

// attach exchanges commands and events with an agent until it disconnects.
func (s *shim) attach(c *connection) {
	var wg sync.WaitGroup
	s.outbox.setAttached(true)
	wg.Go(func() {
		s.outbox.deliver(event{Version: protocolVersion, Run: &s.config.Run}, c.send)
		_ = c.Close()
		select {
		case s.detached <- struct{}{}:
		default:
		}
	})
	wg.Go(func() {
		defer s.outbox.setAttached(false)
		for {
			var request command
			switch err := c.decoder.Decode(&request); {
			case err != nil:
				return
			case request.Kill:
				s.kill()
			case request.Lease > 0:
				s.extendLease(request.Lease)
			case request.Final:
				s.stopFinally(request.Stop)
			case request.Stop > 0:
				s.stop(request.Stop)
			}
		}
	})
	s.hangUp = func() {
		_ = c.Close()
		wg.Wait()
	}
}

// awaitQuit stops the program when the shim is terminated or its socket is deleted.
func (s *shim) awaitQuit(terminated <-chan os.Signal) {
	defer close(s.quit)
	for tick := time.Tick(socketPoll); ; {
		select {
		case <-terminated:
			s.stop(s.config.Run.StopTimeout)
			return
		case <-tick:
		case <-s.detached:
		}
		if _, err := os.Lstat(s.config.Socket); errors.Is(err, fs.ErrNotExist) {
			s.stop(min(s.config.Run.StopTimeout, orphanGrace))
			return
		}
	}
}

// finish publishes the final state once all processes have exited.
func (s *shim) finish() {
	final := s.outbox.current()
	// An escaped process may hold a pipe open.
	drained := make(chan struct{})
	go func() {
		s.readers.Wait()
		close(drained)
	}()
	select {
	case <-drained:
	case <-time.After(leftoverGrace):
	}
	stats := s.config.Run.Group.Stats()
	_ = s.config.Run.Group.Remove()
	var usage syscall.Rusage
	if stats.CPU == 0 && syscall.Getrusage(syscall.RUSAGE_CHILDREN, &usage) == nil { // no cgroup
		stats.CPU = time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
	}
	exit := s.exit
	exit.OutOfMemory, exit.Stopped = stats.OOMKilled, final.Stopping
	if exit == (Exit{}) {
		// At shutdown, every process gets SIGTERM. A program that then exits with status 0 has not
		// completed, and must run again after the reboot.
		select {
		case <-s.quit:
			exit.Stopped = true
		case <-time.After(signalWindow):
		}
	}
	final.Status = s.outbox.current().Status
	final.Stopping = exit.Stopped
	final.Exit = &exit
	final.CPU = stats.CPU
	if exit == (Exit{}) { // the program exited with status 0 without being stopped
		s.recordCompletion(*final)
	}
	s.outbox.update(func(st *state) { *st = *final })
}

// recordCompletion writes the exit file. If that fails, the state is still available until the
// shim exits.
func (s *shim) recordCompletion(final state) {
	final.Lease = 0 // it must survive neither a reboot nor a copy of the disk
	var snapshot map[string]any
	decoder := json.NewDecoder(strings.NewReader(final.Status))
	decoder.UseNumber()
	final.Status = ""
	if decoder.Decode(&snapshot) == nil {
		deleteText(snapshot)
		raw, _ := json.Marshal(snapshot)
		final.Status = string(raw)
	}
	raw, _ := json.Marshal(event{Version: protocolVersion, State: &final})
	_ = atomicfile.Write(filepath.Join(filepath.Dir(s.config.Socket), exitName), raw, 0o600)
}

// deleteText leaves only the numbers and booleans of a JSON object. Text may quote a secret.
func deleteText(object map[string]any) {
	maps.DeleteFunc(object, func(_ string, value any) bool {
		switch value := value.(type) {
		case json.Number, bool:
			return false
		case map[string]any:
			deleteText(value)
			return len(value) == 0
		}
		return true
	})
}

func (s *shim) stop(grace time.Duration) { s.stopWith(s.config.StopSignal, grace) }

func (s *shim) stopFinally(grace time.Duration) {
	s.stopWith(cmp.Or(s.config.FinalSignal, s.config.StopSignal), grace)
}

func (s *shim) stopWith(sig int, grace time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.reaped {
		return
	}
	time.AfterFunc(grace, s.kill) // a later call may shorten the deadline, but not extend it
	if s.stopped {
		return
	}
	s.stopped = true
	s.outbox.update(func(st *state) { st.Stopping = true })
	target := s.pid
	if s.config.StopGroup {
		target = -s.pid // a negative PID signals the process group
	}
	_ = syscall.Kill(target, syscall.Signal(sig))
}

// kill keeps killing descendants until none is left, to catch concurrent forks.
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
		for {
			for _, pid := range descendants(os.Getpid()) {
				_ = syscall.Kill(pid, syscall.SIGKILL)
			}
			select {
			case <-tick.C:
			case <-s.childless:
				return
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

// collect reaps the children that have exited. If the main process is among them, it records the exit
// status and stops the remaining processes.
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
		s.exit = Exit{Code: status.ExitStatus()}
		if status.Signaled() {
			s.exit = Exit{Code: 128 + int(status.Signal()), Signal: int(status.Signal())}
		}
		s.stopLeftovers()
	}
}

// stopLeftovers stops the processes that outlive the main process.
func (s *shim) stopLeftovers() {
	for _, pid := range descendants(os.Getpid()) {
		_ = syscall.Kill(pid, syscall.Signal(s.config.StopSignal))
	}
	time.AfterFunc(min(s.config.Run.StopTimeout, leftoverGrace), s.kill)
}
