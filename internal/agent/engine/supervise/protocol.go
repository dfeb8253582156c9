package supervise

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/kernel/cgroup"
)

// TokenVariable is the environment variable that marks every process of a run.
const TokenVariable = "FREEHOLD_RUN"

// MaxLine is the maximum length of an output line in bytes. Longer lines are split.
const MaxLine = 8 << 10

// maxStatusLine is the maximum length of a status line in bytes.
const maxStatusLine = 64 << 10

// orphanGrace is how long a program may drain after its socket is deleted.
const orphanGrace = 10 * time.Second

// leftoverGrace is how long other processes have to stop after the main process exits.
const leftoverGrace = 5 * time.Second

// protocolVersion is the version of the messages below. A shim outlives upgrades of the agent, so
// fields may be added but must keep their meaning. An agent does not adopt a run whose shim has a
// version that it does not know.
const protocolVersion = 2

// Files in the directory of a run.
const (
	socketName = "shim.sock"
	// exitName holds the final state of a program that completed. It survives a reboot.
	exitName = "exit.json"
)

// command is a JSON line from the agent to the shim. The shim replies to the first command of a
// connection with an event that has Version and State.
type command struct {
	// Start is the first command that a shim receives. It implies Attach.
	Start *startCommand `json:"start,omitempty"`
	// Attach subscribes to events, replacing any other connection.
	Attach bool `json:"attach,omitempty"`
	// Stop sends the stop signal and kills the program after this long.
	Stop time.Duration `json:"stop,omitempty"`
	Kill bool          `json:"kill,omitempty"`
	// Final makes Stop send the final signal.
	Final bool `json:"final,omitempty"`
	// Lease postpones the end of the lease to this time since boot.
	Lease time.Duration `json:"lease,omitempty"`
}

type startCommand struct {
	Run         runInfo  `json:"run"`
	Socket      string   `json:"socket"`
	Argv        []string `json:"argv"`
	Env         []string `json:"env"`
	Dir         string   `json:"dir,omitempty"`
	Input       []byte   `json:"input,omitempty"`
	StopSignal  int      `json:"stop_signal"`
	FinalSignal int      `json:"final_signal,omitempty"`
	StopGroup   bool     `json:"stop_group"`
	// Status gives the program a pipe as descriptor 3.
	Status    bool   `json:"status"`
	LogPrefix string `json:"log_prefix,omitempty"`
	// ShimProcsFiles lists cgroup.procs files. The shim enters the run's cgroup to fork the program, and then
	// leaves it again by adding itself to these files.
	ShimProcsFiles []string `json:"shim_procs_files,omitempty"`
	// Lease, if set, is the time since boot by which the program must have ended.
	Lease         *time.Duration `json:"lease,omitempty"`
	SingleProcess bool           `json:"single_process,omitempty"`
}

// runInfo is the part of a run's description that every attached agent needs.
type runInfo struct {
	PID         int           `json:"pid"`
	ShimPID     int           `json:"shim_pid"`
	StopTimeout time.Duration `json:"stop_timeout"`
	// Group is the run's cgroup, which need not be below that of a later agent.
	Group         cgroup.Group `json:"group"`
	CPUMillicores int          `json:"cpu_millicores,omitempty"`
	MemoryMiB     int          `json:"memory_mib,omitempty"`
	Metadata      []byte       `json:"metadata,omitempty"`
}

func (r *runInfo) limits() cgroup.Limits {
	return cgroup.Limits{CPUMillicores: r.CPUMillicores, MemoryBytes: int64(r.MemoryMiB) << 20, OOMKillAll: r.MemoryMiB > 0}
}

// event is a JSON line from the shim to the agent.
type event struct {
	Version int `json:"version,omitempty"`
	// Failed is the start error, and Errno its error number, if any.
	Failed string `json:"failed,omitempty"`
	Errno  int    `json:"errno,omitempty"`
	// NoSeccomp means that the start error is [ErrNoSeccomp].
	NoSeccomp bool `json:"no_seccomp,omitempty"`
	// Run is set in the first event after Attach.
	Run   *runInfo `json:"run,omitempty"`
	Lines []line   `json:"lines,omitempty"`
	// Dropped counts the lines before Lines that did not fit into the shim's buffer.
	Dropped int `json:"dropped,omitempty"`
	// State is set if it has changed.
	State *state `json:"state,omitempty"`
}

type line struct {
	// Source is "stdout", "stderr" or statusSource.
	Source string `json:"source"`
	Text   string `json:"text"`
}

const statusSource = "status"

// state is the complete current state of a run.
type state struct {
	Uptime time.Duration `json:"uptime"`
	// Status is the program's latest snapshot.
	Status   string `json:"status,omitempty"`
	Stopping bool   `json:"stopping,omitempty"`
	// Lease is the end of the lease, if any. The exit file omits it.
	Lease time.Duration `json:"lease,omitempty"`
	// Exit and CPU are set once all processes have exited.
	Exit *Exit         `json:"exit,omitempty"`
	CPU  time.Duration `json:"cpu,omitempty"`
}

// Exit is the exit status of a program's main process.
type Exit struct {
	Code int `json:"code"`
	// Signal is the signal that killed the process, or 0.
	Signal int `json:"signal,omitempty"`
	// OutOfMemory means that a process of the run was OOM-killed.
	OutOfMemory bool `json:"out_of_memory,omitempty"`
	// Lost means that the shim was killed, so the exit status is unknown.
	Lost bool `json:"lost,omitempty"`
	// Stopped means that the process was asked to stop before it exited.
	Stopped bool `json:"stopped,omitempty"`
}

// StartError means that a program could not be started.
type StartError struct {
	Program string
	Err     error
}

func (e *StartError) Error() string { return "start " + e.Program + ": " + e.Err.Error() }

// Unwrap returns the underlying error.
func (e *StartError) Unwrap() error { return e.Err }

// ErrShim means that the shim itself failed to start.
var ErrShim = errors.New("process supervisor failed to start")

// IsTimeout reports whether a start has failed because the shim did not respond in time.
func IsTimeout(err error) bool {
	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded)
}

// ErrNoSeccomp means that a program with a lease was refused, because its descendants could outlive the lease.
var ErrNoSeccomp = errors.New("a replica that runs commands needs a seccomp listener: " +
	"select nodes with Linux 5.7 or later, outside any sandbox that forbids one or has its own")

// ErrGone means that a run cannot be adopted because its shim has exited, as after a reboot.
var ErrGone = errors.New("its supervisor is no longer running")

// Config configures a Supervisor.
type Config struct {
	// Command is the argv of the subcommand that calls [Main].
	Command []string
	// Dir holds a private directory for each run. It is created if necessary.
	Dir    string
	Logger *slog.Logger
}

// Program describes a run.
type Program struct {
	// Token uniquely identifies the run.
	Token string
	// Argv is the path of the executable, followed by its arguments.
	Argv []string
	Env  []string
	Dir  string
	// Input is the standard input. It is never written to disk.
	Input []byte
	// StopSignal is sent to the main process or, with StopGroup, to its process group. All
	// processes are killed after StopTimeout.
	StopSignal  syscall.Signal
	StopTimeout time.Duration
	StopGroup   bool
	Limits      engine.Limits
	// FinalSignal, if set, replaces StopSignal for [Process.Finish] and at the end of a lease.
	FinalSignal syscall.Signal
	// Lease is as in [engine.Spec].
	Lease func() time.Duration
	// SingleProcess promises that the program starts no others; see [ErrNoSeccomp].
	SingleProcess bool
	// LogPrefix marks the status lines that are log entries; see [Observer.Status].
	LogPrefix string
	// Metadata, if set, returns data that the shim keeps in memory for [Observer.RestoreMetadata].
	Metadata func() []byte
	Observer
}

// Observer receives the events of a run, one at a time. Only Output is required.
type Observer struct {
	// Output receives each line of output, with the source "stdout" or "stderr", and notices about
	// dropped lines, with the source "agent".
	Output func(source, line string)
	// Status receives the lines that the program writes to file descriptor 3. Those that lack the
	// LogPrefix must be complete snapshots in JSON: all but the latest may be skipped, and the
	// latest is repeated on adoption. After a reboot, only its numbers and booleans remain.
	Status func(line []byte)
	// Stopping is called once the program has been asked to stop, by any agent or by a signal to
	// the shim.
	Stopping func()
	// RestoreMetadata receives the Metadata of an adopted run before any other event.
	RestoreMetadata func(metadata []byte)
}

// Usage is the resource usage of a run.
type Usage struct {
	CPUSeconds  float64
	MemoryBytes int64
}
