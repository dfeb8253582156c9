package lint

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// child is the path of testdata/child.
var child string

func TestMain(m *testing.M) {
	if len(os.Args) == 3 && os.Args[1] == "parent" {
		child = os.Args[2]
		_, _ = New(config("block")).Lint(context.Background(), "ann", hubv1.EngineNode, "{}")
		return
	}
	os.Exit(buildAndRun(m))
}

func buildAndRun(m *testing.M) int {
	dir, err := os.MkdirTemp("", "lint")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	child = filepath.Join(dir, "child")
	// Build without the race detector, whose memory would count against the limit.
	build := exec.Command("go", "build", "-buildvcs=false", "-ldflags=-s", "-o", child, "./testdata/child")
	build.Env = append(os.Environ(), "CGO_ENABLED=0")
	if out, err := build.CombinedOutput(); err != nil {
		fmt.Fprintf(os.Stderr, "build the child: %v\n%s", err, out)
		return 1
	}
	return m.Run()
}

func config(mode string) Config {
	return Config{
		Command: []string{child, mode}, Wait: time.Hour, Logger: slog.New(slog.DiscardHandler),
		Limits: Limits{MemoryMiB: 64, StackMiB: 8, CPU: time.Minute, Time: time.Hour},
	}
}

func pipeline(mapping string) string {
	return fmt.Sprintf("input: {generate: {mapping: %q}}\noutput: {drop: {}}\n", mapping)
}

func TestChildAgreesWithInProcess(t *testing.T) {
	l := New(config("lint"))
	for _, tt := range []struct {
		engine  hubv1.Engine
		content string
		lints   int
	}{
		{hubv1.EngineBenthos, pipeline(`root = file("/missing") + env("HOME") + now().ts_tz("Europe/Berlin")`), 0},
		{hubv1.EngineBenthos, pipeline("root = = 1"), 1},
		{hubv1.EngineProcess, "command: date", 0},
		{hubv1.EngineNode, "command: date", 1}, // valid above, but for another engine
		{hubv1.EngineNode, "command: date", 1},
		{hubv1.EngineNode, "log_level: " + strings.Repeat("<", 900_000), 1},
		{hubv1.EngineProcess, "command: x\nargs: [" + strings.Repeat(`"\0",`, 500) + "]", maxLints},
	} {
		want, _ := InProcess{}.Lint(t.Context(), tt.engine, tt.content)
		got, err := l.Lint(t.Context(), "ann", tt.engine, tt.content)
		if err != nil || len(got) != tt.lints || !slices.Equal(got, want) {
			t.Errorf("%.80q: %.200v, %v; want %d errors: %.200v", tt.content, got, err, tt.lints, want)
		}
	}
}

func TestExceededLimitIsALintError(t *testing.T) {
	for _, tt := range []struct {
		mode, content, want string
		cpu                 time.Duration
		memoryMiB           int
	}{
		// With little memory, the garbage collector's timing would decide which limit is reached first.
		{mode: "lint", content: pipeline("root = " + strings.Repeat("if ", 340_000) + "1"), memoryMiB: 512, want: "stack limit of 8 MiB"},
		{mode: "grow", want: "memory limit"},
		{mode: "allocate", want: "memory limit"},
		{mode: "spin", cpu: time.Second, want: "CPU time limit of 1s"},
		{mode: "flood", want: "output limit"},
		{mode: "panic", want: "crashed the linter: panic: boom"},
	} {
		t.Run(tt.want, func(t *testing.T) {
			t.Parallel()
			c := config(tt.mode)
			c.Limits.CPU = cmp.Or(tt.cpu, c.Limits.CPU)
			c.Limits.MemoryMiB = cmp.Or(tt.memoryMiB, c.Limits.MemoryMiB)
			l := New(c)
			lints, err := l.Lint(t.Context(), "ann", hubv1.EngineBenthos, tt.content)
			if err != nil || len(lints) != 1 || !strings.Contains(lints[0].Message, tt.want) {
				t.Errorf("Lint = %v, %v", lints, err)
			}
			if _, err := l.Health(); err != nil {
				t.Errorf("a config made the linter unhealthy: %v", err)
			}
		})
	}
}

func TestTimeLimit(t *testing.T) {
	c := config("block")
	c.Limits.Time = 100 * time.Millisecond
	// On a busy machine the limit can expire before the child has started.
	wait.Until(t, "the limit is reported", func() (string, bool) {
		c.Limits.Time *= 2
		lints, err := New(c).Lint(t.Context(), "ann", hubv1.EngineNode, "{}")
		return fmt.Sprint(lints, err), len(lints) == 1 && strings.Contains(lints[0].Message, "the time limit")
	})
}

func TestChildIsConfined(t *testing.T) {
	t.Setenv("FREEHOLD_ADMIN_PASSWORD", "secret")
	fd, err := unix.FcntlInt(os.Stderr.Fd(), unix.F_DUPFD, 200) // not close-on-exec
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(fd)
	reached, err := New(config("escape")).Lint(t.Context(), "ann", hubv1.EngineNode, strconv.Itoa(fd))
	if err != nil || len(reached) > 0 {
		t.Errorf("the child reached %v; error: %v", reached, err)
	}
}

// awaitChild returns a pidfd of the confined child of parent.
func awaitChild(t *testing.T, parent int) (pidfd int) {
	t.Helper()
	pid := wait.Until(t, "the child is confined", func() (int, bool) {
		lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", parent))
		for _, list := range lists {
			text, _ := os.ReadFile(list)
			for field := range strings.FieldsSeq(string(text)) {
				var files unix.Rlimit
				if pid, _ := strconv.Atoi(field); unix.Prlimit(pid, unix.RLIMIT_NOFILE, nil, &files) == nil && files.Max == 0 {
					return pid, true
				}
			}
		}
		return 0, false
	})
	pidfd, err := unix.PidfdOpen(pid, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = unix.PidfdSendSignal(pidfd, syscall.SIGKILL, nil, 0)
		unix.Close(pidfd)
	})
	return pidfd
}

func awaitExit(t *testing.T, pidfd int) {
	t.Helper()
	wait.Until(t, "the child exits", func() (error, bool) {
		n, err := unix.Poll([]unix.PollFd{{Fd: int32(pidfd), Events: unix.POLLIN}}, 0)
		return err, n == 1
	})
}

func TestCancelKillsChild(t *testing.T) {
	l := New(config("block"))
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() {
		_, err := l.Lint(ctx, "ann", hubv1.EngineNode, "{}")
		done <- err
	}()
	pidfd := awaitChild(t, os.Getpid())
	cancel()
	awaitExit(t, pidfd)
	if err := wait.Receive(t, "Lint returns", done); !errors.Is(err, context.Canceled) {
		t.Errorf("Lint = %v", err)
	}
	if _, err := l.Health(); err != nil {
		t.Errorf("Health = %v", err)
	}
}

func TestChildDiesWithParent(t *testing.T) {
	argv := testkit.ReexecCommand("parent", child)
	parent := proctest.Start(t, exec.Command(argv[0], argv[1:]...))
	pidfd := awaitChild(t, parent.PID())
	parent.Kill()
	awaitExit(t, pidfd)
}

func TestFailureOfChildIsNotBlamedOnConfig(t *testing.T) {
	for want, command := range map[string][]string{
		"no such file":          {"/missing"},
		`exit status 2: "oops"`: {"/bin/sh", "-c", "echo oops >&2; exit 2"},
		"signal: killed":        {child, "kill"},
	} {
		c := config("")
		c.Command = command
		l := New(c)
		lints, err := l.Lint(t.Context(), "ann", hubv1.EngineNode, "{}")
		if _, health := l.Health(); len(lints) > 0 || err == nil || !strings.Contains(err.Error(), want) || !errors.Is(health, err) {
			t.Errorf("Lint = %v, %v; Health = %v; want %q", lints, err, health, want)
		}
	}
}

func TestHealthRecoversWithoutRequests(t *testing.T) {
	c := config("lint")
	c.Command[0] = filepath.Join(t.TempDir(), "child")
	l := New(c)
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- l.Run(ctx) }()
	defer func() { cancel(); <-done }()
	wait.Until(t, "the linter is unhealthy", func() (error, bool) { _, err := l.Health(); return err, err != nil })
	if err := os.Symlink(child, c.Command[0]); err != nil {
		t.Fatal(err)
	}
	wait.NoError(t, "the linter recovers", func() error { _, err := l.Health(); return err })
}

func TestProbesOfAFailingLinterBackOff(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		probes := filepath.Join(t.TempDir(), "probes")
		c := config("")
		c.Command = []string{"/bin/sh", "-c", "echo >>" + probes + "; exit 2"}
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
		defer cancel()
		if err := New(c).Run(ctx); err != nil {
			t.Fatal(err)
		}
		// The probes start after 0, 2, 6, 14, 30, 62 and 122 seconds.
		if lines, err := os.ReadFile(probes); err != nil || len(lines) != 7 {
			t.Errorf("there were %d probes (%v), want 7", len(lines), err)
		}
	})
}
