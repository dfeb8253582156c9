package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/agent/engine/lint"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/agent/hubtest"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// The test binary also acts as the agent and as a stream's program.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 {
		switch {
		case os.Args[1] == "program":
			program(os.Args[2])
			return
		case os.Args[1] == "supervise": // syscall.Exit skips the race detector's one-second delay
			syscall.Exit(supervise.Main())
		case os.Args[1] == "stream-host":
			syscall.Exit(bento.Host())
		case os.Args[1] == lint.Subcommand:
			syscall.Exit(lint.Main(os.Args[2:]))
		case rootHas(os.Args[1]):
			main()
			return
		}
	}
	_ = os.Setenv("GORACE", "atexit_sleep_ms=0")
	os.Exit(m.Run())
}

func rootHas(name string) bool {
	for _, c := range rootCommand().Commands() {
		if c.Name() == name {
			return true
		}
	}
	return false
}

// program holds a lock to detect overlapping runs, and records each start and overlap.
func program(dir string) {
	lock, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		os.Exit(2)
	}
	defer lock.Close() // keeps the garbage collector from releasing the lock
	name := "starts"
	if unix.FcntlFlock(lock.Fd(), unix.F_SETLK, &unix.Flock_t{Type: unix.F_WRLCK}) != nil {
		name = "clashes"
	}
	f, err := os.OpenFile(filepath.Join(dir, name), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		os.Exit(2)
	}
	_, _ = fmt.Fprintln(f, os.Getpid())
	_, _ = fmt.Fprintln(os.Stdout, "the program runs")
	<-time.After(time.Hour) // without cgo, the runtime would end an empty select as a deadlock
}

// programPID returns the process that holds the lock in dir, or 0. It only queries the lock:
// taking it would look like a clash to a program that is starting.
func programPID(t *testing.T, dir string) int {
	t.Helper()
	lock, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = lock.Close() }()
	query := unix.Flock_t{Type: unix.F_WRLCK}
	if err := unix.FcntlFlock(lock.Fd(), unix.F_GETLK, &query); err != nil {
		t.Fatal(err)
	}
	return int(query.Pid)
}

func executable(t *testing.T) string {
	t.Helper()
	exe, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	return exe
}

// run runs a freehold-agent command and returns its output.
func run(t *testing.T, args ...string) (string, error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, executable(t), args...).CombinedOutput()
	return string(out), err
}

type agentProcess struct{ *proctest.Process }

func startAgent(t *testing.T, data string, flags ...string) *agentProcess {
	t.Helper()
	return startBinary(t, executable(t), data, flags...)
}

// startBinary starts an agent in its own process group, as a shell would.
func startBinary(t *testing.T, binary, data string, flags ...string) *agentProcess {
	t.Helper()
	args := append([]string{"run", "--data", data, "--log-level", "debug"}, flags...)
	cmd := exec.Command(binary, args...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	return &agentProcess{proctest.Start(t, cmd)}
}

// end signals the agent's process group, as a terminal would, and waits for the agent.
func (p *agentProcess) end(t *testing.T, signal syscall.Signal) error {
	t.Helper()
	if err := syscall.Kill(-p.PID(), signal); err != nil {
		t.Fatal(err)
	}
	return p.Wait()
}

func enrolled(t *testing.T) (h *hubtest.Hub, data string) {
	t.Helper()
	h, data = hubtest.New(t), t.TempDir()
	if out, err := run(t, "enroll", "--data", data, "--server", h.URL, "--node", "node-a", "--token", hubtest.Token, "--labels", "site=berlin"); err != nil || !strings.Contains(out, "node node-a is enrolled") {
		t.Fatalf("%v: %s", err, out)
	}
	t.Cleanup(func() {
		self := []string{executable(t)}
		c := agent.Config{Data: data, SuperviseCommand: self, HostCommand: self, Network: agent.Network{Drain: time.Millisecond}}
		if _, err := agent.StopStreams(context.Background(), c); err != nil {
			t.Error(err)
		}
	})
	return h, data
}

func content(t *testing.T, dir string) string {
	t.Helper()
	raw, err := json.Marshal(map[string]any{"command": executable(t), "args": []string{"program", dir}, "ready_after": "10ms"})
	if err != nil {
		t.Fatal(err)
	}
	return string(raw)
}

func TestRunProcessAndStatus(t *testing.T) {
	h, data := enrolled(t)
	dir := t.TempDir()
	h.Publish("cfg-1", hubv1.EngineProcess, content(t, dir))
	p := startAgent(t, data, "--stop-streams-on-exit")
	if a := h.AwaitAttempt(h.Send("orders", 1, hubv1.StateRunning, "cfg-1", "")); a.State != hubv1.AttemptSucceeded {
		t.Fatalf("%+v", a)
	}
	h.Logs("orders", "the program runs")
	out, err := run(t, "status", "--data", data)
	if err != nil || !strings.Contains(out, "connected since") || !strings.Contains(out, "orders  running") {
		t.Errorf("%v:\n%s", err, out)
	}
	if err := p.end(t, unix.SIGTERM); err != nil {
		t.Errorf("the agent ended with %v", err)
	}
	if programPID(t, dir) != 0 {
		t.Error("the program outlived its agent")
	}
	var s agent.Status
	out, err = run(t, "status", "--data", data, "-o", "json")
	if err != nil || json.Unmarshal([]byte(out), &s) != nil || s.Running || s.NodeID != "node-a" || len(s.Streams) != 1 {
		t.Fatalf("%v:\n%s", err, out)
	}
	if s.Streams[0].State != hubv1.StateStopped {
		t.Errorf("the stream is %s, want stopped", s.Streams[0].State)
	}
}

func TestRunPipeline(t *testing.T) {
	h, data := enrolled(t)
	in, out := filepath.Join(t.TempDir(), "in.txt"), filepath.Join(t.TempDir(), "out.txt")
	if err := os.WriteFile(in, []byte("one\ntwo\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	h.Publish("cfg-1", hubv1.EngineBenthos, fmt.Sprintf("input:\n  file: {paths: [%s], scanner: {lines: {}}}\noutput:\n  file: {path: %s, codec: lines}\n", in, out))
	h.Publish("cfg-2", hubv1.EngineBenthos, "input:\n  nothing_like_it: {}\n")
	p := startAgent(t, data)
	h.Send("copy", 1, hubv1.StateRunning, "cfg-1", "")
	h.AwaitStream("copy", "to finish", func(s agentv1.StreamReport) bool { return s.State == hubv1.StateCompleted })
	if got, err := os.ReadFile(out); err != nil || string(got) != "one\ntwo\n" {
		t.Errorf("%q %v", got, err)
	}
	if a := h.AwaitAttempt(h.Send("copy", 2, hubv1.StateRunning, "cfg-2", "")); a.State != hubv1.AttemptFailed || a.Failure.Class != hubv1.ClassConfigRejected {
		t.Errorf("%+v", a)
	}
	if err := p.end(t, unix.SIGTERM); err != nil {
		t.Errorf("the agent ended with %v", err)
	}
}

func TestReadToken(t *testing.T) {
	if got, err := readToken("-", strings.NewReader("token\n")); err != nil || got != "token" {
		t.Errorf("%q %v", got, err)
	}
	t.Setenv(tokenVariable, "variable")
	if got, err := readToken("", nil); err != nil || got != "variable" {
		t.Errorf("%q %v", got, err)
	}
	t.Setenv(tokenVariable, "")
	if _, err := readToken("", nil); err == nil {
		t.Error("readToken succeeded without a token")
	}
}

func TestSettingsComeFromTheEnvironment(t *testing.T) {
	t.Setenv("FREEHOLD_AGENT_DATA", t.TempDir())
	cmd := rootCommand()
	cmd.SetArgs([]string{"status"})
	cmd.SetOut(io.Discard)
	if err := cmd.Execute(); !errors.Is(err, agent.ErrNotEnrolled) || !strings.Contains(err.Error(), os.Getenv("FREEHOLD_AGENT_DATA")) {
		t.Errorf("%v", err)
	}
	names := []string{}
	for _, c := range rootCommand().Commands() {
		if !c.Hidden {
			names = append(names, c.Name())
		}
	}
	slices.Sort(names)
	if strings.Join(names, " ") != "enroll run status stop-streams version" {
		t.Errorf("%v", names)
	}
}
