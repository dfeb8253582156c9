package supervise_test

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// The test binary also acts as the shim.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 {
		switch os.Args[1] {
		case "supervise":
			os.Exit(supervise.Main())
		case "supervise-with-garbage":
			makeGarbage()
			os.Exit(supervise.Main())
		case "setsid": // setsid(1) is not part of coreutils
			if _, err := syscall.Setsid(); err == nil {
				_ = syscall.Exec(os.Args[2], os.Args[2:], os.Environ())
			}
			os.Exit(1)
		}
	}
	os.Exit(m.Run())
}

// newSupervisor returns the Supervisor of an agent with the given directory.
func newSupervisor(t *testing.T, dir string) *supervise.Supervisor {
	t.Helper()
	s, err := supervise.New(supervise.Config{Command: testkit.ReexecCommand("supervise"), Dir: dir})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func shell(token, script string, output func(source, line string)) supervise.Program {
	return supervise.Program{
		Token: token, Argv: []string{"/bin/sh", "-c", script}, Env: []string{"PATH=" + os.Getenv("PATH")},
		StopSignal: syscall.SIGTERM, StopTimeout: wait.Timeout, StopGroup: true, Output: output,
	}
}

func start(t *testing.T, program supervise.Program) (*supervise.Supervisor, *supervise.Process) {
	t.Helper()
	return startIn(t, t.TempDir(), program)
}

func startIn(t *testing.T, dir string, program supervise.Program) (*supervise.Supervisor, *supervise.Process) {
	t.Helper()
	s := newSupervisor(t, dir)
	p, err := s.Start(t.Context(), program)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		p.Detach()
		if err := s.Clean(context.Background(), []string{program.Token}); err != nil {
			t.Error(err)
		}
	})
	return s, p
}

func done(t *testing.T, p *supervise.Process) supervise.Exit {
	t.Helper()
	wait.Receive(t, "the run ends", p.Done())
	return p.Exit()
}

func token(t *testing.T) string {
	return strings.Map(func(r rune) rune {
		if r == '/' {
			return '.'
		}
		return r
	}, t.Name()) + "-" + strconv.Itoa(os.Getpid())
}

// alive is false for zombies too.
func alive(t *testing.T, pid string) bool {
	t.Helper()
	if _, err := strconv.Atoi(pid); err != nil {
		t.Fatalf("invalid PID %q", pid)
	}
	stat, err := os.ReadFile("/proc/" + pid + "/stat")
	if err != nil {
		return false
	}
	_, state, _ := strings.Cut(string(stat), ") ")
	return state != "" && state[0] != 'Z' && state[0] != 'X'
}

func untilProcContains(t *testing.T, file, text string) {
	t.Helper()
	wait.Until(t, "/proc/"+file+" contains "+text, func() ([]byte, bool) {
		content, _ := os.ReadFile("/proc/" + file)
		return content, strings.Contains(string(content), text)
	})
}

func TestOutputAndExitStatus(t *testing.T) {
	var out testkit.RunLog
	_, p := start(t, shell(token(t), "echo to out; echo to err >&2; exit 7", out.Add))
	if exit := done(t, p); exit.Code != 7 || exit.Signal != 0 || exit.Stopped || exit.Lost {
		t.Errorf("exit = %+v", exit)
	}
	out.UntilLine(t, "stdout to out")
	out.UntilLine(t, "stderr to err")
}

// A shim outlives its program until an agent cleans up, and must not keep scanning /proc meanwhile.
func TestShimIsIdleAfterProgramExits(t *testing.T) {
	var out testkit.RunLog
	program := shell(token(t), "echo shim $PPID; exit 1", out.Add)
	program.StopTimeout = time.Nanosecond
	_, p := start(t, program)
	done(t, p)
	file := "/proc/" + out.UntilLine(t, "stdout shim") + "/io"

	var previous string
	var changed time.Time
	wait.Until(t, "the shim has stopped reading", func() (string, bool) {
		counters, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if string(counters) != previous {
			previous, changed = string(counters), time.Now()
		}
		return previous, time.Since(changed) > 300*time.Millisecond
	})
}

func TestInputAndStatusPipe(t *testing.T) {
	var out, status testkit.RunLog
	program := shell(token(t), "cat; echo told >&3", out.Add)
	program.Input = []byte("a secret\nanother")
	program.Status = func(line []byte) { status.Add("status", string(line)) }
	_, p := start(t, program)
	done(t, p)
	out.UntilLine(t, "stdout a secret")
	out.UntilLine(t, "stdout another")
	status.UntilLine(t, "status told")
}

func TestLongLinesAreSplit(t *testing.T) {
	var out testkit.RunLog
	_, p := start(t, shell(token(t), "head -c 20000 /dev/zero | tr '\\0' x; echo; printf 'bad \\377 byte\\n'", out.Add))
	done(t, p)
	got := out.Lines()
	if len(got) != 4 {
		t.Fatalf("%d lines, want 4", len(got))
	}
	total := 0
	for _, l := range got[:3] {
		l = strings.TrimPrefix(l, "stdout ")
		total += len(l)
		if len(l) > supervise.MaxLine {
			t.Errorf("a line of %d bytes", len(l))
		}
	}
	if total != 20000 {
		t.Errorf("%d bytes arrived, want 20000", total)
	}
	if got[3] != "stdout bad \uFFFD byte" {
		t.Errorf("last line %q", got[3])
	}
}

func TestStartError(t *testing.T) {
	s := newSupervisor(t, t.TempDir())
	program := shell(token(t), "", func(string, string) {})
	program.Argv = []string{"/no/such/program"}
	_, err := s.Start(t.Context(), program)
	var startErr *supervise.StartError
	if !errors.As(err, &startErr) || !errors.Is(err, syscall.ENOENT) {
		t.Errorf("error = %v", err)
	}
	program.Argv = []string{"/etc/passwd"}
	if _, err = s.Start(t.Context(), program); !errors.Is(err, syscall.EACCES) {
		t.Errorf("error = %v", err)
	}
}

func TestShimStartError(t *testing.T) {
	for _, argv := range []string{"/no/such/supervisor", "/bin/true"} {
		s, err := supervise.New(supervise.Config{Command: []string{argv}, Dir: t.TempDir()})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.Start(t.Context(), shell(token(t), "true", func(string, string) {})); !errors.Is(err, supervise.ErrShim) {
			t.Errorf("%s: error = %v", argv, err)
		}
	}
}

func TestGracefulStop(t *testing.T) {
	var out testkit.RunLog
	_, p := start(t, shell(token(t), `trap 'echo drained; exit 0' TERM; echo up; while :; do sleep 0.05; done`, out.Add))
	out.UntilLine(t, "stdout up")
	if err := p.Stop(t.Context()); err != nil {
		t.Fatal(err)
	}
	out.UntilLine(t, "stdout drained")
	if exit := p.Exit(); exit.Code != 0 || !exit.Stopped {
		t.Errorf("exit = %+v", exit)
	}
}

func TestStopKillsAfterTheTimeout(t *testing.T) {
	var out testkit.RunLog
	program := shell(token(t), `trap '' TERM; echo up; while :; do sleep 0.05; done`, out.Add)
	program.StopTimeout = 100 * time.Millisecond
	_, p := start(t, program)
	out.UntilLine(t, "stdout up")
	if err := p.Stop(t.Context()); err != nil {
		t.Fatal(err)
	}
	if exit := p.Exit(); exit.Signal != int(syscall.SIGKILL) {
		t.Errorf("exit = %+v", exit)
	}
}

func TestStopKillsOnCancel(t *testing.T) {
	var out testkit.RunLog
	_, p := start(t, shell(token(t), `trap '' TERM; echo up; while :; do sleep 0.05; done`, out.Add))
	out.UntilLine(t, "stdout up")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := p.Stop(ctx); err != nil {
		t.Fatal(err)
	}
	if exit := p.Exit(); exit.Signal != int(syscall.SIGKILL) {
		t.Errorf("exit = %+v", exit)
	}
}

// detach starts a daemon that ignores SIGTERM.
var detach = `('` + strings.Join(testkit.ReexecCommand("setsid"), "' '") + `' /bin/sh -c 'trap "" TERM; echo detached $$; while :; do sleep 0.05; done' &)`

func TestStopKillsDaemons(t *testing.T) {
	var out testkit.RunLog
	program := shell(token(t), detach+"; while :; do sleep 0.05; done", out.Add)
	program.StopTimeout = 100 * time.Millisecond
	_, p := start(t, program)
	pid := out.UntilLine(t, "stdout detached")
	if err := p.Stop(t.Context()); err != nil {
		t.Fatal(err)
	}
	if alive(t, pid) {
		t.Error("the detached process outlived Stop")
	}
}

func TestExitKillsDaemons(t *testing.T) {
	var out testkit.RunLog
	proceed := filepath.Join(t.TempDir(), "go on")
	program := shell(token(t), detach+`; while [ ! -e "$0" ]; do sleep 0.05; done; exit 3`, out.Add)
	program.Argv = append(program.Argv, proceed)
	program.StopTimeout = 500 * time.Millisecond
	_, p := start(t, program)
	pid := out.UntilLine(t, "stdout detached")
	if err := os.WriteFile(proceed, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if exit := done(t, p); exit.Code != 3 {
		t.Errorf("exit = %+v", exit)
	}
	if alive(t, pid) {
		t.Error("the detached process outlived the program")
	}
}

func parent(t *testing.T, pid int) int {
	t.Helper()
	stat, err := os.ReadFile(filepath.Join("/proc", strconv.Itoa(pid), "stat"))
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(stat), ") ")
	ppid, err := strconv.Atoi(strings.Fields(rest)[1])
	if err != nil {
		t.Fatal(err)
	}
	return ppid
}

func TestShimCrashKillsProcesses(t *testing.T) {
	var out testkit.RunLog
	_, p := start(t, shell(token(t), detach+"; while :; do sleep 0.05; done", out.Add))
	pid := out.UntilLine(t, "stdout detached")
	if err := syscall.Kill(parent(t, p.Pid()), syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	if exit := done(t, p); !exit.Lost {
		t.Errorf("exit = %+v", exit)
	}
	if alive(t, pid) || alive(t, strconv.Itoa(p.Pid())) {
		t.Error("a process outlived its run")
	}
}

func TestClean(t *testing.T) {
	mine, other := token(t), token(t)+"-other"
	survivor := func(token string) *proctest.Process {
		c := exec.Command("sleep", "600")
		c.Env = []string{supervise.TokenVariable + "=" + token}
		p := proctest.Start(t, c)
		// Start can return before the kernel has set up the environment of the new process.
		untilProcContains(t, strconv.Itoa(p.PID())+"/environ", token)
		return p
	}
	killed, spared := survivor(mine), survivor(other)
	s := newSupervisor(t, t.TempDir())
	if err := s.Clean(t.Context(), []string{mine}); err != nil {
		t.Fatal(err)
	}
	var exit *exec.ExitError
	if err := killed.Wait(); !errors.As(err, &exit) || exit.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
		t.Errorf("the survivor ended with %v", err)
	}
	if !alive(t, strconv.Itoa(spared.PID())) {
		t.Error("another run's process was killed")
	}
}

func TestUsageIsMeasured(t *testing.T) {
	var out testkit.RunLog
	_, p := start(t, shell(token(t), "i=0; while [ $i -lt 200000 ]; do i=$((i+1)); done; echo worked; while :; do sleep 0.05; done", out.Add))
	out.UntilLine(t, "stdout worked")
	if u := p.Usage(); u.CPUSeconds <= 0 || u.MemoryBytes <= 0 {
		t.Errorf("usage = %+v", u)
	}
}
