package agent

import (
	"cmp"
	"errors"
	"log/slog"
	"path/filepath"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

// Config configures an agent. Data is required. Unless Engines is set, so are SuperviseCommand and
// HostCommand. The built-in engines also require the running binary to provide [lint.Subcommand].
type Config struct {
	// Data is the private directory that holds the database, secrets and logs.
	Data    string
	Version string
	Logger  *slog.Logger
	// LogLevel, if set, is updated from the node configuration.
	LogLevel *slog.LevelVar
	// Enrollment is used unless the node is already enrolled with the same token.
	Enrollment *Enrollment
	// SuperviseCommand and HostCommand are the argv of the hidden "supervise" and "stream-host"
	// subcommands.
	SuperviseCommand, HostCommand []string
	// Environment, if set, looks up secrets and variables in the agent's environment.
	Environment func(name string) (string, bool)
	// BaseEnvironment is the environment inherited by streams.
	BaseEnvironment []string
	// DisableProcessEngine rejects process streams, and pipelines that run commands. It must come
	// only from the node's operator, never from the hub.
	DisableProcessEngine bool
	// StopStreamsOnExit drains the streams when the agent exits, instead of leaving them running for
	// the next agent to adopt.
	StopStreamsOnExit bool
	// Engines, if set, replaces the built-in engines.
	Engines map[hubv1.Engine]engine.Engine
	// capabilities is set by the engines method and advertised to the hub.
	capabilities []string
	// limitsErr is set by the engines method to the reason why limits cannot be enforced.
	limitsErr error

	Timing  Timing
	Network Network
}

// Network holds the timing of the hub connection. Zero fields use the default in parentheses.
type Network struct {
	// Heartbeat is the interval between reports when nothing changes (15s).
	Heartbeat time.Duration
	// Poll is the duration of a long poll for commands (30s).
	Poll time.Duration
	// RetryMin and RetryMax bound the backoff after a failed request (2s, 30s). Full jitter keeps a
	// fleet from reconnecting all at once.
	RetryMin, RetryMax time.Duration
	// RejectedRetry is the delay after an error that requires operator action (1m).
	RejectedRetry time.Duration
	// Request is the request timeout, excluding the long poll (30s).
	Request time.Duration
	// Drain is how long streams have to stop for StopStreamsOnExit and [StopStreams] (30s).
	Drain time.Duration
}

func (n Network) withDefaults() Network {
	n.Heartbeat = cmp.Or(n.Heartbeat, agentv1.HeartbeatInterval)
	n.Poll = cmp.Or(n.Poll, 30*time.Second)
	n.RetryMin = cmp.Or(n.RetryMin, 2*time.Second)
	n.RetryMax = cmp.Or(n.RetryMax, 30*time.Second)
	n.RejectedRetry = cmp.Or(n.RejectedRetry, time.Minute)
	n.Request = cmp.Or(n.Request, 30*time.Second)
	n.Drain = cmp.Or(n.Drain, 30*time.Second)
	return n
}

func (c *Config) prepare() error {
	if c.Data == "" {
		return errors.New("data directory is required")
	}
	if c.Engines == nil && (len(c.SuperviseCommand) == 0 || len(c.HostCommand) == 0) {
		return errors.New("supervise and stream-host commands are required")
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	c.Network = c.Network.withDefaults()
	return nil
}

func (c *Config) database() string { return filepath.Join(c.Data, "agent.db") }
func (c *Config) secrets() string  { return filepath.Join(c.Data, "secrets") }
func (c *Config) logs() string     { return filepath.Join(c.Data, "logs") }
func (c *Config) runs() string     { return filepath.Join(c.Data, "runs") }

// socketName is the status socket in the data directory.
const socketName = "agent.sock"
