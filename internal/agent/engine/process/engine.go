package process

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/supervise"
)

// Config configures an Engine.
type Config struct {
	Supervisor *supervise.Supervisor
	// Env is the base environment of every stream; see [BaseEnv].
	Env []string
}

// Engine implements [engine.Engine] for commands.
type Engine struct{ config Config }

// New returns an Engine.
func New(c Config) *Engine { return &Engine{config: c} }

// BaseEnv filters environ down to the variables that streams may inherit, and adds a default PATH.
func BaseEnv(environ []string) []string {
	var env []string
	for _, variable := range environ {
		name, _, _ := strings.Cut(variable, "=")
		if strings.HasPrefix(name, "LC_") || slices.Contains(baseVariables, name) {
			env = append(env, variable)
		}
	}
	if !slices.ContainsFunc(env, func(v string) bool { return strings.HasPrefix(v, "PATH=") }) {
		env = append(env, "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
	}
	return env
}

var baseVariables = []string{
	"PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LANGUAGE", "TZ", "TMPDIR", "SSL_CERT_FILE", "SSL_CERT_DIR",
	"HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy",
}

// Check validates the config and resolves its secrets, working directory and command.
func (e *Engine) Check(_ context.Context, s engine.Spec) error {
	_, _, err := e.program(s)
	return err
}

// Clean kills the processes of earlier runs.
func (e *Engine) Clean(ctx context.Context, tokens []string) error {
	return e.config.Supervisor.Clean(ctx, tokens)
}

// Start runs the program.
func (e *Engine) Start(ctx context.Context, s engine.Spec) (engine.Run, error) {
	content, program, err := e.program(s)
	if err != nil {
		return nil, err
	}
	if err := e.config.Supervisor.LimitsError(); err != nil && program.Limits != (engine.Limits{}) {
		s.Log("engine", "resource limits are not enforced: "+err.Error())
	}
	p, err := e.config.Supervisor.Start(ctx, program)
	if err != nil {
		return nil, startFailure(content, err)
	}
	return newRun(p, content), nil
}

// Adopt takes over a program that an earlier agent started.
func (e *Engine) Adopt(ctx context.Context, s engine.Spec) (engine.Run, error) {
	content, lints := Parse(s.Content)
	if len(lints) > 0 {
		return nil, engine.InvalidConfig("%s", lints[0].Message)
	}
	p, err := e.config.Supervisor.Adopt(ctx, s.Token, observer(s))
	if err != nil {
		return nil, err
	}
	return newRun(p, content), nil
}

func observer(s engine.Spec) supervise.Observer {
	return supervise.Observer{Output: s.Log, Stopping: s.Stopping, RestoreMetadata: s.RestoreMetadata}
}

// program resolves a spec against this node's secrets, PATH and limits.
func (e *Engine) program(s engine.Spec) (c Content, p supervise.Program, err error) {
	c, lints := Parse(s.Content)
	if len(lints) > 0 {
		return c, p, engine.InvalidConfig("line %d, column %d: %s", lints[0].Line, lints[0].Column, lints[0].Message)
	}
	env, err := environment(e.config.Env, c, s)
	if err != nil {
		return c, p, err
	}
	if c.Workdir != "" && !isDir(c.Workdir) {
		return c, p, engine.Errorf(hubv1.ClassPermanent, hubv1.CodeStartFailed, "workdir %s does not exist", c.Workdir)
	}
	command, err := lookPath(c, env)
	if err != nil {
		return c, p, err
	}
	return c, supervise.Program{
		Token: s.Token, Argv: append([]string{command}, c.Args...), Env: env, Dir: c.Workdir,
		StopSignal: syscall.Signal(c.StopSignal), StopTimeout: time.Duration(c.StopTimeout), StopGroup: true,
		Limits:   c.Limits.Engine().Min(s.Limits),
		Metadata: s.Metadata, Lease: s.Lease, Observer: observer(s),
	}, nil
}

// lookPath is like exec.LookPath but searches the PATH in env.
func lookPath(c Content, env []string) (string, error) {
	if strings.Contains(c.Command, "/") {
		file := c.Command
		if c.Workdir != "" && !filepath.IsAbs(file) {
			file = c.Workdir + "/" + file
		}
		if _, err := exec.LookPath(file); err != nil {
			return "", execFailure(c, err)
		}
		return c.Command, nil
	}
	for _, variable := range env {
		path, ok := strings.CutPrefix(variable, "PATH=")
		if !ok {
			continue
		}
		for dir := range strings.SplitSeq(path, ":") {
			if !filepath.IsAbs(dir) {
				continue
			}
			file := filepath.Join(dir, c.Command)
			if info, err := os.Stat(file); err == nil && info.Mode().IsRegular() && info.Mode()&0o111 != 0 {
				return file, nil
			}
		}
	}
	return "", engine.Errorf(hubv1.ClassPermanent, hubv1.CodeCommandNotFound, "command %q not found in PATH%s", c.Command, hint(c))
}

func hint(c Content) string {
	if len(c.Args) == 0 && strings.ContainsAny(c.Command, " \t") {
		return "; put arguments in args"
	}
	return ""
}

func startFailure(c Content, err error) error {
	var failed *supervise.StartError
	switch {
	case supervise.IsTimeout(err):
		return engine.Errorf(hubv1.ClassTimeout, hubv1.CodeStartFailed, "%v", err)
	case errors.Is(err, supervise.ErrShim), !errors.As(err, &failed):
		return engine.Errorf(hubv1.ClassTransient, hubv1.CodeStartFailed, "%v", err)
	case errors.Is(err, syscall.EAGAIN), errors.Is(err, syscall.ENOMEM), errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EMFILE):
		return engine.Errorf(hubv1.ClassCapacity, hubv1.CodeStartFailed, "%v", err)
	default:
		return execFailure(c, err)
	}
}

func execFailure(c Content, err error) error {
	if errors.Is(err, exec.ErrNotFound) || errors.Is(err, syscall.ENOENT) {
		return engine.Errorf(hubv1.ClassPermanent, hubv1.CodeCommandNotFound, "command %q not found%s", c.Command, hint(c))
	}
	return engine.Errorf(hubv1.ClassPermanent, hubv1.CodeStartFailed, "%v", err)
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

type run struct {
	process *supervise.Process
	content Content
	ready   chan struct{}
}

func newRun(p *supervise.Process, c Content) *run {
	r := &run{process: p, content: c, ready: make(chan struct{})}
	remaining := time.Duration(c.ReadyAfter) - p.Uptime()
	if remaining <= 0 {
		close(r.ready)
		return r
	}
	time.AfterFunc(remaining, func() {
		select {
		case <-p.Done():
		default:
			close(r.ready)
		}
	})
	return r
}

func (r *run) Detach() { r.process.Detach() }

func (r *run) Release() { r.process.Release() }

func (r *run) Ready() <-chan struct{} { return r.ready }

func (r *run) Done() <-chan struct{} { return r.process.Done() }

func (r *run) Stop(ctx context.Context) error { return r.process.Stop(ctx) }

func (r *run) Err() *hubv1.Failure {
	exit := r.process.Exit()
	if exit.Stopped {
		return nil
	}
	return exitFailure(exit, r.content)
}

// exitFailure classifies an unrequested exit. It returns nil for a normal completion.
func exitFailure(exit supervise.Exit, c Content) *hubv1.Failure {
	f := &hubv1.Failure{Class: hubv1.ClassTransient, Code: "exit_status", Message: fmt.Sprintf("%s exited with status %d", c.Command, exit.Code)}
	switch {
	case exit.OutOfMemory:
		f.Class, f.Code = hubv1.ClassCapacity, hubv1.CodeOutOfMemory
		f.Message = fmt.Sprintf("%s was killed: memory limit exceeded", c.Command)
	case exit.Lost:
		f.Code = "supervisor_lost"
		f.Message = "the supervisor of " + c.Command + " was killed"
	case exit.Signal != 0:
		f.Code = "signal"
		f.Message = fmt.Sprintf("%s was killed by signal %d (%s)", c.Command, exit.Signal, syscall.Signal(exit.Signal))
	case exit.Code == 0 && c.Restart != RestartAlways:
		return nil
	case exit.Code == 0:
		f.Code = hubv1.CodeExited
	}
	if c.Restart == RestartNever {
		f.Class = hubv1.ClassPermanent
	}
	return f
}

func (r *run) Metrics() hubv1.Metrics {
	usage := r.process.Usage()
	return hubv1.Metrics{
		LagMessages: -1, UptimeSeconds: r.process.Uptime().Seconds(),
		CPUSeconds: usage.CPUSeconds, MemoryBytes: usage.MemoryBytes,
	}
}
