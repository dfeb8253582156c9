package process_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/process"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "supervise" {
		os.Exit(supervise.Main())
	}
	os.Exit(m.Run())
}

func newEngine(t *testing.T) *process.Engine {
	t.Helper()
	s, err := supervise.New(supervise.Config{Command: testkit.ReexecCommand("supervise"), Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("FREEHOLD_SECRET_OTHER", "not for streams")
	return process.New(process.Config{Supervisor: s, Env: process.BaseEnv(os.Environ())})
}

func spec(t *testing.T, content string, out *testkit.RunLog) engine.Spec {
	return engine.Spec{
		Stream: "s", Token: strings.ReplaceAll(t.Name(), "/", ".") + strconv.Itoa(os.Getpid()), Content: content, Log: out.Add,
		Secret: func(name string) (string, error) {
			if name == "password" {
				return "hunter2 \"$x\"\nline", nil
			}
			return "", errors.New("no such file")
		},
	}
}

func start(t *testing.T, content string, out *testkit.RunLog) engine.Run {
	t.Helper()
	r, err := newEngine(t).Start(t.Context(), spec(t, content, out))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		_ = r.Stop(ctx)
		r.Release()
	})
	return r
}

func TestProgramRunsUntilItIsStopped(t *testing.T) {
	var out testkit.RunLog
	r := start(t, `{"command": "sh", "args": ["-c", "trap 'echo drained; exit 0' INT; echo up; while :; do sleep 0.05; done"], "stop_signal": "INT", "ready_after": "100ms"}`, &out)
	wait.Receive(t, "ready", r.Ready())
	wait.Until(t, "the signal handler is installed", func() ([]string, bool) { return out.Lines(), out.Has("stdout up") })
	if m := r.Metrics(); m.UptimeSeconds <= 0 || m.LagMessages != -1 || m.MemoryBytes <= 0 {
		t.Errorf("metrics = %+v", m)
	}
	if err := r.Stop(t.Context()); err != nil {
		t.Fatal(err)
	}
	wait.Receive(t, "the end", r.Done())
	if f := r.Err(); f != nil {
		t.Errorf("a stopped run failed: %+v", f)
	}
	if !out.Has("stdout drained") {
		t.Errorf("output: %v", out.Lines())
	}
}

func TestSecretsInEnvironment(t *testing.T) {
	var out testkit.RunLog
	dir := t.TempDir()
	r := start(t, `
command: /bin/sh
args: ["-c", 'printf %s "$PASSWORD" > password; case $(env) in *FREEHOLD_SECRET*) ;; *) echo no secrets;; esac; echo in $(pwd) $PORT']
env: {PASSWORD: "${secret:password}", PORT: 8080}
workdir: `+dir+`
restart: never
`, &out)
	wait.Receive(t, "the end", r.Done())
	if got, err := os.ReadFile(filepath.Join(dir, "password")); err != nil || string(got) != "hunter2 \"$x\"\nline" {
		t.Errorf("the secret arrived as %q, %v", got, err)
	}
	if !out.Has("stdout no secrets") || !out.Has("stdout in "+dir+" 8080") {
		t.Errorf("output: %v", out.Lines())
	}
	if f := r.Err(); f != nil {
		t.Errorf("failure = %+v", f)
	}
}

func TestRestartPolicy(t *testing.T) {
	const finished = hubv1.FailureClass("")
	for _, tt := range []struct {
		restart, script string
		class           hubv1.FailureClass
		code            string
	}{
		{"always", "exit 0", hubv1.ClassTransient, "exited"},
		{"always", "exit 3", hubv1.ClassTransient, "exit_status"},
		{"on-failure", "exit 0", finished, ""},
		{"on-failure", "exit 3", hubv1.ClassTransient, "exit_status"},
		{"never", "exit 0", finished, ""},
		{"never", "exit 3", hubv1.ClassPermanent, "exit_status"},
		{"on-failure", "kill -9 $$", hubv1.ClassTransient, "signal"},
	} {
		t.Run(tt.restart+" "+tt.script, func(t *testing.T) {
			var out testkit.RunLog
			engine := newEngine(t)
			s := spec(t, "{command: sh, args: [-c, '"+tt.script+"'], restart: "+tt.restart+"}", &out)
			s.Token = "judged-" + strconv.Itoa(os.Getpid())
			r, err := engine.Start(t.Context(), s)
			if err != nil {
				t.Fatal(err)
			}
			wait.Receive(t, "the end", r.Done())
			switch f := r.Err(); {
			case tt.class == finished && f != nil, tt.class != finished && (f == nil || f.Class != tt.class || f.Code != tt.code):
				t.Errorf("failure = %+v, want %s %s", f, tt.class, tt.code)
			}
		})
	}
}

func TestSlowSupervisorIsATimeout(t *testing.T) {
	s, err := supervise.New(supervise.Config{Command: []string{"/bin/sh", "-c", "exec sleep 601"}, Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	_, err = process.New(process.Config{Supervisor: s}).Start(ctx, spec(t, "command: /bin/true", &testkit.RunLog{}))
	var failed *engine.Error
	if !errors.As(err, &failed) || failed.Failure.Class != hubv1.ClassTimeout {
		t.Errorf("error = %#v, want a timeout", err)
	}
}

func TestStartFailures(t *testing.T) {
	for _, tt := range []struct {
		content string
		class   hubv1.FailureClass
		code    string
		message string
	}{
		{"command: no-such-program", hubv1.ClassPermanent, "command_not_found", "no-such-program"},
		{"command: sleep 600", hubv1.ClassPermanent, "command_not_found", "put arguments in args"},
		{"command: /no/such/program", hubv1.ClassPermanent, "command_not_found", "/no/such/program"},
		{"command: ./true\nworkdir: /etc", hubv1.ClassPermanent, "command_not_found", "./true"},
		{"command: /etc/passwd", hubv1.ClassPermanent, "start_failed", "permission denied"},
		{"command: /bin/true\nworkdir: /no/such/directory", hubv1.ClassPermanent, "start_failed", "workdir"},
		{"command: /bin/true\nenv: {A: '${secret:absent}'}", hubv1.ClassTransient, "secret_missing", "absent"},
		{"comand: /bin/true", hubv1.ClassConfigRejected, "invalid_config", "line 1, column 1"},
	} {
		var out testkit.RunLog
		e, s := newEngine(t), spec(t, tt.content, &out)
		_, startErr := e.Start(t.Context(), s)
		// Check must fail too, or the agent would stop a working run for this one.
		for method, err := range map[string]error{"Start": startErr, "Check": e.Check(t.Context(), s)} {
			var failed *engine.Error
			if !errors.As(err, &failed) || failed.Failure.Class != tt.class || failed.Failure.Code != tt.code || !strings.Contains(failed.Failure.Message, tt.message) {
				t.Errorf("%s of %s:\n%v, want %s %s %s", method, tt.content, err, tt.class, tt.code, tt.message)
			}
		}
	}
}

func TestCheckStartsNothing(t *testing.T) {
	var out testkit.RunLog
	marker := filepath.Join(t.TempDir(), "marker")
	e := newEngine(t)
	if err := e.Check(t.Context(), spec(t, "command: touch\nargs: ["+marker+"]", &out)); err != nil {
		t.Error(err)
	}
	if err := e.Check(t.Context(), spec(t, "command: ./true\nworkdir: /bin", &out)); err != nil {
		t.Error(err)
	}
	if _, err := os.Stat(marker); err == nil {
		t.Error("the program ran")
	}
}

func TestLintPositions(t *testing.T) {
	for _, tt := range []struct {
		content string
		line    int
		column  int
		message string
	}{
		{"", 1, 1, "empty"},
		{"command: [", 1, 1, "YAML"},
		{"command: x\nrestart: sometimes", 2, 10, "restart"},
		{"command: x\nargs: y", 2, 7, "list"},
		{"command: x\nargs:\n  - a: b", 3, 5, "args[0]"},
		{"command: x\nstop_timeout: 5", 2, 15, "duration"},
		{"command: x\nstop_timeout: 0s", 2, 15, "stop_timeout"},
		{"command: x\nstop_signal: SIGWHAT", 2, 14, "SIGTERM"},
		{"command: x\nlimits:\n  cpu: lots", 3, 8, "limits.cpu: invalid CPU"},
		{"command: x\nlimits:\n  memory: 12", 3, 11, "256Mi"},
		{"command: x\ncommand: y", 2, 1, `duplicate key "command"`},
		{"command: &a x\nworkdir: *a", 2, 10, "workdir: aliases"},
		{"command: x\n<<: {workdir: /}", 2, 1, "key must be a string"},
		{"command: x\nargs: [a, null]", 2, 11, "args[1]: must not be null"},
		{"command: x\nlimits: 1", 2, 9, "limits: must be an object"},
		{"command: x\nlimits: {cpu: [1]}", 2, 15, "limits.cpu: must not be a list"},
		{"command: x\nlimits: {disk: 1}", 2, 10, `unknown field "disk"`},
		{"command: x\nenv:\n  P: ${secret:a b}", 3, 6, "secret"},
		{"command: x\nenv:\n  FREEHOLD_RUN: y", 3, 17, "agent"},
		{"command: x\nargs: ['${secret:p}']", 2, 8, "env"},
		{"command: x\nworkdir: here", 2, 10, "absolute"},
		{"args: [x]", 1, 1, "command is missing"},
		{"command: x\n---\ncommand: y", 3, 1, "more than one"},
		{`{"command": "x", "nope": 1}`, 1, 18, `"nope"`},
	} {
		lints := process.Lint(tt.content)
		if len(lints) != 1 || lints[0].Line != tt.line || !strings.Contains(lints[0].Message, tt.message) ||
			(tt.column != lints[0].Column && tt.message != "YAML") {
			t.Errorf("%q:\n%+v, want %d:%d %s", tt.content, lints, tt.line, tt.column, tt.message)
		}
	}
}

func TestParseDefaults(t *testing.T) {
	c, lints := process.Parse("command: x\nlimits: {cpu: 1.5, memory: 2Gi}\nstop_timeout: 1m\nargs: [1, yes]")
	if len(lints) > 0 || c.Limits.CPU != 1500 || c.Limits.Memory != 2048 || time.Duration(c.StopTimeout) != time.Minute ||
		c.Restart != process.RestartAlways || time.Duration(c.ReadyAfter) != time.Second || c.Args[1] != "yes" {
		t.Errorf("%+v %v", c, lints)
	}
}

func TestParseKeepsScalarsVerbatim(t *testing.T) {
	c, lints := process.Parse("command: x\nargs: [010, 1.50, 2020-01-02, True]\nenv: {NULL: a}\nready_after: 0")
	if len(lints) > 0 || strings.Join(c.Args, " ") != "010 1.50 2020-01-02 True" || c.Env["NULL"] != "a" || c.ReadyAfter != 0 {
		t.Errorf("Parse = %+v, %v", c, lints)
	}
}

func FuzzLint(f *testing.F) {
	for _, s := range []string{"command: x", "{", "a: &a [*a]", "command: x\nlimits: {cpu: 500m, memory: 1Gi}\nenv: {A: '${secret:x}'}", "? [a]\n: b", "<<: {a: b}"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, content string) {
		for _, l := range process.Lint(content) {
			if l.Line < 1 || l.Column < 1 || l.Message == "" {
				t.Errorf("%+v", l)
			}
		}
	})
}
