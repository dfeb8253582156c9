package bento

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/supervise"
)

// Config configures an Engine.
type Config struct {
	Supervisor *supervise.Supervisor
	// Command is the argv prefix of the subcommand that calls [Host].
	Command []string
	// Env is the environment of stream processes.
	Env []string
	// Lint returns the errors and warnings in a config. An error means that the check itself failed.
	Lint func(ctx context.Context, content string) ([]hubv1.Lint, error)
	// NoCommands removes the components that run commands. Lint should report them too, but cannot
	// be relied on, because a dynamic input or output adds components while it runs.
	NoCommands bool
}

// Engine implements [engine.Engine] for Bento pipelines.
type Engine struct{ config Config }

// New returns an Engine.
func New(c Config) *Engine { return &Engine{config: c} }

// forceAfter is how long after its drain timeout a host process is killed.
const forceAfter = 5 * time.Second

// Check validates the config and resolves its variables and secrets.
func (e *Engine) Check(ctx context.Context, s engine.Spec) error {
	_, err := e.prepare(ctx, s)
	return err
}

// Clean kills the processes of earlier runs.
func (e *Engine) Clean(ctx context.Context, tokens []string) error {
	return e.config.Supervisor.Clean(ctx, tokens)
}

func (e *Engine) prepare(ctx context.Context, s engine.Spec) (job, error) {
	lints, err := e.config.Lint(ctx, s.Content)
	if err != nil {
		return job{}, err
	}
	if errs, _ := hubv1.SplitLints(lints); len(errs) > 0 {
		return job{}, engine.InvalidConfig("line %d, column %d: %s", errs[0].Line, errs[0].Column, errs[0].Message)
	}
	j, err := resolve(s.Content, s.Secret, func(name string) (string, bool) { return e.variable(s, name) })
	j.MemoryMiB = s.Limits.MemoryMiB
	j.StateDir = s.StateDir
	if e.config.NoCommands {
		j.DisabledComponents = commandComponents
	}
	return j, err
}

// variable looks name up in the node's variables, then in the environment of stream processes.
func (e *Engine) variable(s engine.Spec, name string) (string, bool) {
	if name == "FREEHOLD_STREAM" {
		return s.Stream, true
	}
	if name == engine.StateDirVariable {
		return s.StateDir, s.StateDir != ""
	}
	if s.Variable != nil && name != "FREEHOLD_NODE" {
		if value, ok := s.Variable(name); ok {
			return value, true
		}
	}
	for _, variable := range e.config.Env {
		if value, ok := strings.CutPrefix(variable, name+"="); ok {
			return value, true
		}
	}
	return "", false
}

// Start starts the pipeline in a new process.
func (e *Engine) Start(ctx context.Context, s engine.Spec) (engine.Run, error) {
	// Record the secret values that the config uses, so that the host process can redact them.
	var used []string
	recording := s
	recording.Secret = func(name string) (string, error) {
		value, err := s.Secret(name)
		used = append(used, value)
		return value, err
	}
	j, err := e.prepare(ctx, recording)
	if err != nil {
		return nil, err
	}
	j.Secrets = slices.Compact(slices.Sorted(slices.Values(used)))
	input, err := json.Marshal(j)
	if err != nil {
		return nil, engine.InvalidConfig("%v", err)
	}
	r := &run{spec: s, ready: make(chan struct{})}
	r.process, err = e.config.Supervisor.Start(ctx, supervise.Program{
		Token: s.Token, Argv: e.config.Command, Env: append(slices.Clone(e.config.Env), "FREEHOLD_STREAM="+s.Stream, engine.StateDirVariable+"="+s.StateDir),
		Input: input, StopSignal: syscall.SIGTERM, FinalSignal: finalSignal, StopTimeout: j.Grace + forceAfter,
		Limits: s.Limits, LogPrefix: `{"log":`, Metadata: s.Metadata, Lease: s.Lease, Observer: r.observer(),
		SingleProcess: e.config.NoCommands || !j.mayRunCommands,
	})
	switch {
	case errors.Is(err, supervise.ErrNoSeccomp):
		return nil, engine.Errorf(hubv1.ClassPermanent, hubv1.CodeStartFailed, "%v", err)
	case supervise.IsTimeout(err):
		return nil, engine.Errorf(hubv1.ClassTimeout, hubv1.CodeStartFailed, "%v", err)
	case err != nil:
		return nil, engine.Errorf(hubv1.ClassTransient, hubv1.CodeStartFailed, "%v", err)
	}
	return r, nil
}

type run struct {
	spec    engine.Spec
	process *supervise.Process
	ready   chan struct{}

	mu       sync.Mutex
	status   status
	panicked string
}

// output logs a line of process output and remembers any panic message.
func (r *run) output(source, line string) {
	if source == "stderr" && (strings.HasPrefix(line, "panic: ") || strings.HasPrefix(line, "fatal error: ")) {
		r.mu.Lock()
		r.panicked = line
		r.mu.Unlock()
	}
	r.spec.Log(source, line)
}

func (r *run) handleEvent(line []byte) {
	var n hostEvent
	if json.Unmarshal(line, &n) != nil {
		return
	}
	if n.Log != "" {
		r.spec.Log("engine", n.Log)
		return
	}
	r.mu.Lock()
	before := r.status
	n.Ready = n.Ready || before.Ready
	r.status = n.status
	r.mu.Unlock()
	// Report health before readiness, so that a run that starts with a problem never appears healthy.
	if r.spec.Health != nil && !reflect.DeepEqual(n.Health, before.Health) {
		h := n.Health
		if h.Problem != nil {
			h.Problem = new(*h.Problem)
		}
		r.spec.Health(h)
	}
	if n.Ready && !before.Ready {
		close(r.ready)
	}
}

func (r *run) Ready() <-chan struct{} { return r.ready }

func (r *run) Done() <-chan struct{} { return r.process.Done() }

func (r *run) Stop(ctx context.Context) error { return r.process.Stop(ctx) }

func (r *run) Finish(ctx context.Context) error { return r.process.Finish(ctx) }

func (r *run) Err() *hubv1.Failure {
	exit := r.process.Exit()
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case exit.Stopped || (r.status.Finished && exit.Code == 0):
		return nil
	case exit.OutOfMemory:
		return &hubv1.Failure{Class: hubv1.ClassCapacity, Code: hubv1.CodeOutOfMemory, Message: "stream was killed: memory limit exceeded"}
	case r.status.Failed != nil:
		return r.status.Failed
	case r.panicked != "":
		return &hubv1.Failure{Class: hubv1.ClassTransient, Code: "crashed", Message: "the stream crashed: " + r.panicked}
	case exit.Lost:
		return &hubv1.Failure{Class: hubv1.ClassTransient, Code: "supervisor_lost", Message: "the stream's supervisor was killed"}
	default:
		return &hubv1.Failure{Class: hubv1.ClassTransient, Code: "crashed", Message: fmt.Sprintf("stream process exited with status %d", exit.Code)}
	}
}

func (r *run) Metrics() hubv1.Metrics {
	usage := r.process.Usage()
	r.mu.Lock()
	defer r.mu.Unlock()
	return hubv1.Metrics{
		InputMessages: r.status.Input, OutputMessages: r.status.Output, Errors: r.status.Errors,
		Components: slices.Clone(r.status.Components), UptimeSeconds: r.process.Uptime().Seconds(),
		Flow: new(r.status.Flow), Backlog: r.status.Backlog,
		LagMessages: -1, // Bento has no such metric
		CPUSeconds:  usage.CPUSeconds, MemoryBytes: usage.MemoryBytes,
		Custom: r.status.Custom,
	}
}
