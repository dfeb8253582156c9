package supervise_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

// orphan is a run whose agent has left.
type orphan struct {
	t         *testing.T
	dir, gate string
	pid, shim int
}

// abandon starts a program that runs setup, waits for the gate to open, and then runs script.
func abandon(t *testing.T, setup, script string) *orphan {
	t.Helper()
	var out testkit.RunLog
	// The directory is longer than a socket address can be.
	o := &orphan{t: t, dir: filepath.Join(t.TempDir(), strings.Repeat("long", 30)), gate: filepath.Join(t.TempDir(), "gate")}
	program := shell(token(t), setup+"\necho up\nuntil [ -e \"$0\" ]; do sleep 0.02; done\n"+script, out.Add)
	program.Argv, program.StopTimeout = append(program.Argv, o.gate), time.Hour
	program.Status, program.LogPrefix, program.Metadata = func([]byte) {}, "log ", func() []byte { return []byte("hunter2") }
	_, p := startIn(t, o.dir, program)
	out.UntilLine(t, "stdout up")
	o.pid, o.shim = p.Pid(), parent(t, p.Pid())
	p.Detach()
	return o
}

// finish opens the gate and waits for the program to exit.
func (o *orphan) finish() {
	o.t.Helper()
	if err := os.WriteFile(o.gate, nil, 0o600); err != nil {
		o.t.Fatal(err)
	}
	o.untilEnded()
}

func (o *orphan) untilEnded() {
	o.t.Helper()
	wait.Until(o.t, "the run ends", func() (int, bool) { return o.pid, !supervise.Running(o.t.Context(), o.dir, token(o.t)) })
}

func (o *orphan) untilGone(pid int) {
	o.t.Helper()
	wait.Until(o.t, "the process exits", func() (int, bool) { return pid, !alive(o.t, strconv.Itoa(pid)) })
}

// adopt returns the run and all its events.
func (o *orphan) adopt() (*supervise.Process, *testkit.RunLog) {
	o.t.Helper()
	out := &testkit.RunLog{}
	p, err := newSupervisor(o.t, o.dir).Adopt(o.t.Context(), token(o.t), supervise.Observer{
		Output: out.Add, Status: func(line []byte) { out.Add("status", string(line)) },
		Stopping: func() { out.Add("stopping", "now") }, RestoreMetadata: func(metadata []byte) { out.Add("metadata", string(metadata)) },
	})
	if err != nil {
		o.t.Fatal(err)
	}
	o.t.Cleanup(p.Detach)
	return p, out
}

func TestAdoptRunningProgram(t *testing.T) {
	t.Parallel()
	o := abandon(t, "echo snapshot >&3", "echo later; exit 4")
	p, out := o.adopt()
	if p.Pid() != o.pid || p.Uptime() <= 0 || p.Usage().MemoryBytes <= 0 {
		t.Errorf("PID %d, want %d; uptime %v; usage %+v", p.Pid(), o.pid, p.Uptime(), p.Usage())
	}
	out.UntilLine(t, "status snapshot")
	o.finish()
	if exit := done(t, p); exit != (supervise.Exit{Code: 4}) {
		t.Errorf("exit = %+v", exit)
	}
	if got, want := out.Lines(), []string{"metadata hunter2", "status snapshot", "stdout later"}; !slices.Equal(got, want) {
		t.Errorf("events = %q, want %q", got, want)
	}
}

func TestResultIsKeptUntilRelease(t *testing.T) {
	t.Parallel()
	o := abandon(t, "", "echo first >&3; echo last >&3; echo log entry >&3; exit 4")
	o.finish()
	for _, want := range [][]string{{"metadata hunter2", "status log entry", "status last"}, {"metadata hunter2", "status last"}} {
		p, out := o.adopt()
		if got := out.Lines(); p.Exit().Code != 4 || !slices.Equal(got, want) {
			t.Errorf("exit = %+v, events = %q, want %q", p.Exit(), got, want)
		}
		p.Detach()
	}
	p, _ := o.adopt()
	p.Release()
	o.untilGone(o.shim)
	if tokens, err := supervise.Tokens(o.dir); err != nil || len(tokens) > 0 {
		t.Errorf("Tokens = %v, %v", tokens, err)
	}
}

func TestOutputDoesNotBlockWithoutAgent(t *testing.T) {
	t.Parallel()
	const total = 100_000
	o := abandon(t, "", fmt.Sprint("seq ", total))
	o.finish()
	_, out := o.adopt()
	got := out.Lines()
	kept := got[1 : len(got)-1]
	if want := fmt.Sprintf("agent dropped %d earlier lines", total-len(kept)); !strings.HasPrefix(got[len(got)-1], want) {
		t.Errorf("last event %q, want %q", got[len(got)-1], want)
	}
	for i, line := range kept {
		if want := fmt.Sprint("stdout ", total-len(kept)+i+1); line != want {
			t.Fatalf("line %q, want %q", line, want)
		}
	}
}

func TestOutputDoesNotBlockOnHungAgent(t *testing.T) {
	t.Parallel()
	o := abandon(t, "", "seq 200000")
	conn, err := fspath.Dial(t.Context(), filepath.Join(o.dir, token(t), "shim.sock"))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if _, err := conn.Write([]byte(`{"attach":true}`)); err != nil {
		t.Fatal(err)
	}
	o.finish()
	if _, out := o.adopt(); !slices.Contains(out.Lines(), "stdout 200000") {
		t.Error("the last line is missing")
	}
}

func TestCompletionSurvivesReboot(t *testing.T) {
	t.Parallel()
	o := abandon(t, "", `echo '{"n":9007199254740993,"ok":true,"error":{"text":"hunter2"},"list":["hunter2"]}' >&3`)
	o.finish()
	if err := syscall.Kill(o.shim, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	o.untilGone(o.shim)
	p, out := o.adopt()
	if got, want := out.Lines(), []string{`status {"n":9007199254740993,"ok":true}`}; done(t, p) != (supervise.Exit{}) || !slices.Equal(got, want) {
		t.Errorf("exit = %+v, events = %q, want %q", p.Exit(), got, want)
	}
}

func TestShutdownIsNotCompletion(t *testing.T) {
	t.Parallel()
	o := abandon(t, "trap 'exit 0' TERM", "")
	if err := syscall.Kill(o.shim, syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	o.untilGone(o.shim)
	if p, err := newSupervisor(t, o.dir).Adopt(t.Context(), token(t), supervise.Observer{}); !errors.Is(err, supervise.ErrGone) {
		t.Errorf("Adopt = %+v, %v", p, err)
	}
}

func TestStopContinuesWithoutAgent(t *testing.T) {
	t.Parallel()
	o := abandon(t, "trap 'echo draining' TERM", "")
	p, out := o.adopt()
	stopped := make(chan error)
	go func() { stopped <- p.Stop(deadlineOnly{t.Context(), time.Now().Add(time.Second)}) }()
	out.UntilLine(t, "stopping")
	p.Detach()
	if err := wait.Receive(t, "Stop returns", stopped); err != nil {
		t.Fatal(err)
	}
	o.untilEnded()
	p, out = o.adopt()
	if exit := p.Exit(); !exit.Stopped || exit.Signal != int(syscall.SIGKILL) || !slices.Contains(out.Lines(), "stopping now") {
		t.Errorf("exit = %+v, events = %q", exit, out.Lines())
	}
}

// deadlineOnly has a deadline that only the shim can enforce, because it never expires.
type deadlineOnly struct {
	context.Context
	at time.Time
}

func (d deadlineOnly) Deadline() (time.Time, bool) { return d.at, true }

func TestDeletingTheDirectoryStopsTheRun(t *testing.T) {
	t.Parallel()
	o := abandon(t, "", "")
	if err := os.RemoveAll(o.dir); err != nil {
		t.Fatal(err)
	}
	o.untilGone(o.pid)
	o.untilGone(o.shim)
}

func TestUnknownProtocolIsNotAdopted(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := os.Mkdir(filepath.Join(dir, "run"), 0o700); err != nil {
		t.Fatal(err)
	}
	l, err := fspath.Listen(t.Context(), filepath.Join(dir, "run", "shim.sock"))
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() {
		if conn, err := l.Accept(); err == nil {
			defer conn.Close()
			conn.Read(make([]byte, 100))
			conn.Write([]byte(`{"version":1,"state":{}}`))
		}
	}()
	if _, err := newSupervisor(t, dir).Adopt(t.Context(), "run", supervise.Observer{}); err == nil || !strings.Contains(err.Error(), "version 1") {
		t.Errorf("Adopt = %v", err)
	}
}
