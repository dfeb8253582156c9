package supervise

import (
	"errors"
	"log/slog"
	"syscall"
	"time"

	"freehold.dev/freehold/internal/agent/engine"
)

// TokenVariable is the environment variable that marks every process of a run.
const TokenVariable = "FREEHOLD_RUN"

// MaxLine is the maximum length of an output line in bytes. Longer lines are split.
const MaxLine = 8 << 10

// orphanGrace is how long a program may drain after the agent dies.
const orphanGrace = 10 * time.Second

// leftoverGrace is how long other processes have to stop after the main process exits.
const leftoverGrace = 5 * time.Second

// command is a JSON line from the agent to the shim.
type command struct {
	Start *startCommand `json:"start,omitempty"`
	// Stop sends the stop signal and kills the program after StopTimeout.
	Stop bool `json:"stop,omitempty"`
	Kill bool `json:"kill,omitempty"`
}

type startCommand struct {
	Argv        []string      `json:"argv"`
	Env         []string      `json:"env"`
	Dir         string        `json:"dir,omitempty"`
	StopSignal  int           `json:"stop_signal"`
	StopTimeout time.Duration `json:"stop_timeout"`
	StopGroup   bool          `json:"stop_group"`
	// Status passes the shim's descriptor 5 to the program as descriptor 3.
	Status bool `json:"status"`
	// The shim joins the cgroup.procs files in Enter before it forks and those in Leave afterward.
	Enter []string `json:"enter,omitempty"`
	Leave []string `json:"leave,omitempty"`
}

// event is a JSON line from the shim to the agent.
type event struct {
	Started int `json:"started,omitempty"`
	// Failed is the start error, and Errno its error number, if any.
	Failed string `json:"failed,omitempty"`
	Errno  int    `json:"errno,omitempty"`
	Exited *Exit  `json:"exited,omitempty"`
	// Gone means that all processes have exited.
	Gone bool `json:"gone,omitempty"`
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
	// Stopped means that Stop was called before the process exited.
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

// Config configures a Supervisor.
type Config struct {
	// Command is the argv of the subcommand that calls [Main].
	Command []string
	Logger  *slog.Logger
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
	// Output receives each line of output. The source is "stdout" or "stderr".
	Output func(source, line string)
	// Status, if set, receives each line that the program writes to file descriptor 3.
	Status func(line []byte)
}

// Usage is the resource usage of a run.
type Usage struct {
	CPUSeconds  float64
	MemoryBytes int64
}
