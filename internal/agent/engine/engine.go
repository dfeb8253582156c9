// Package engine defines the interface between the agent and the engines that run streams.
package engine

import (
	"cmp"
	"context"
	"fmt"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// Engine runs streams of one kind.
type Engine interface {
	// Check returns the error that Start would return for an invalid spec, without starting
	// anything. The agent calls it before it stops the stream's current run.
	Check(ctx context.Context, s Spec) error
	// Start starts a run without waiting for it to become ready. Classified failures are returned
	// as an [*Error]. The run outlives ctx.
	Start(ctx context.Context, s Spec) (Run, error)
	// Adopt takes over the run s.Token, which an earlier agent started with s.Content and which may
	// have exited since. When it returns, the run and the callbacks of s reflect the run's current
	// state. If it fails, the agent passes the token to Clean.
	Adopt(ctx context.Context, s Spec) (Run, error)
	// Clean kills the processes of earlier runs with the given tokens and waits for them to exit.
	Clean(ctx context.Context, tokens []string) error
}

// Spec describes a run.
type Spec struct {
	Stream string
	// Token uniquely identifies the run and marks its processes. It is stored before Start.
	Token string
	// Content is the config, with secret references unresolved.
	Content string
	// StateDir is the absolute path of the stream's state directory, which survives versions and
	// reboots. It exists when Start is called.
	StateDir string
	// Secret resolves ${secret:name}.
	Secret func(name string) (string, error)
	// Variable resolves ${NAME}, and reports whether the node defines it.
	Variable func(name string) (string, bool)
	// Exported names the variables that belong in the environment of a process stream.
	Exported []string
	// Limits are the node's limits. The config may set lower ones.
	Limits Limits
	// Lease, if set, returns the time by which the run must have ended, even without an agent. See
	// [LeasedRun].
	Lease func() time.Duration
	// Log receives the run's output. It is safe for concurrent use and returns promptly.
	Log func(source, line string)
	// Health is called whenever the run's health changes, and not after Done is closed.
	Health func(Health)
	// Stopping, if set, is called when the run begins to stop, whether through Stop or because an
	// earlier agent or a signal asked for it. A run that is done without a call to Stopping has ended
	// by itself.
	Stopping func()
	// Metadata, if set, is called by Start after its last lookup. The result is kept with the run, in
	// memory only, and Adopt passes it to RestoreMetadata before it uses any other callback.
	Metadata        func() []byte
	RestoreMetadata func(metadata []byte)
}

// Health is the current health of a run. The agent decides how long a problem must last to matter.
type Health struct {
	// Delivered means that an output has accepted a message during this run.
	Delivered bool `json:"delivered,omitempty"`
	// Problem describes an input or output that is disconnected or whose latest operation failed.
	Problem *hubv1.Failure `json:"problem,omitempty"`
}

// Limits are the resource limits of a stream. Zero means unlimited.
type Limits struct {
	CPUMillicores int
	MemoryMiB     int
}

// Min returns the stricter of l and o for each resource.
func (l Limits) Min(o Limits) Limits {
	// Zero means unlimited, so a zero on either side is replaced with the other value.
	stricter := func(a, b int) int { return min(cmp.Or(a, b), cmp.Or(b, a)) }
	return Limits{CPUMillicores: stricter(l.CPUMillicores, o.CPUMillicores), MemoryMiB: stricter(l.MemoryMiB, o.MemoryMiB)}
}

// Run is one run of a stream.
type Run interface {
	// Ready is closed when the pipeline is connected or the process has run for its ready_after
	// period. It is never closed if the run exits first.
	Ready() <-chan struct{}
	// Done is closed when all processes of the run have exited.
	Done() <-chan struct{}
	// Err returns the failure once Done is closed, or nil if the run was stopped or ran to
	// completion.
	Err() *hubv1.Failure
	// Stop drains the run and waits for it to exit. It kills the run if ctx is done first.
	Stop(ctx context.Context) error
	Metrics() hubv1.Metrics
	// Detach leaves the run, in whatever state, to the next agent. It returns promptly and makes
	// Stop return. A stop in progress continues.
	Detach()
	// Release discards a run that is done. Until then, the next agent can adopt it to learn its
	// result.
	Release()
}

// BufferedRun is implemented by runs whose Stop leaves messages on disk for the next run.
type BufferedRun interface {
	// Finish is like Stop for a run that none will follow: it first tries to deliver those messages.
	Finish(ctx context.Context) error
}

// Error is a failure that is reported to the hub with its class and code.
type Error struct{ Failure hubv1.Failure }

func (e *Error) Error() string { return e.Failure.Message }

// Errorf returns an Error with a formatted message.
func Errorf(class hubv1.FailureClass, code, format string, args ...any) *Error {
	return &Error{Failure: hubv1.Failure{Class: class, Code: code, Message: fmt.Sprintf(format, args...)}}
}

// InvalidConfig returns an Error that rejects the config.
func InvalidConfig(format string, args ...any) *Error {
	return Errorf(hubv1.ClassConfigRejected, "invalid_config", format, args...)
}

// StateDirVariable is the variable through which a stream finds its state directory.
const StateDirVariable = "FREEHOLD_STATE_DIR"

// StopGrace is the default drain timeout.
const StopGrace = 30 * time.Second

// CommandsDisabled is the suffix of the errors that --disable-process-engine causes.
const CommandsDisabled = "disabled on this node by freehold-agent run --disable-process-engine"
