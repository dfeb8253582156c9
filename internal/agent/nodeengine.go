package agent

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"os"
	"strings"
	"sync"
	"sync/atomic"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/nodeconfig"
	"freehold.dev/freehold/internal/agent/secrets"
)

// nodeEngine applies the node configuration. Its runs have no processes.
type nodeEngine struct {
	current  atomic.Pointer[nodeconfig.Config]
	config   *Config
	vault    vault
	logLevel slog.Level // the level at startup, used when the node configuration sets none
}

func newNodeEngine(c *Config) *nodeEngine {
	n := &nodeEngine{config: c}
	if c.LogLevel != nil {
		n.logLevel = c.LogLevel.Level()
	}
	n.current.Store(&nodeconfig.Config{})
	return n
}

func (n *nodeEngine) Check(_ context.Context, s engine.Spec) error {
	_, err := parseNode(s.Content)
	return err
}

func parseNode(content string) (*nodeconfig.Config, error) {
	c, lints := nodeconfig.Parse(content)
	if len(lints) == 0 {
		return &c, nil
	}
	var texts []string
	for _, l := range lints {
		texts = append(texts, l.Message)
	}
	return nil, engine.InvalidConfig("%s", strings.Join(texts, "; "))
}

func (n *nodeEngine) Start(_ context.Context, s engine.Spec) (engine.Run, error) {
	c, err := parseNode(s.Content)
	if err != nil {
		return nil, err
	}
	n.apply(c)
	return newNodeRun(), nil
}

func (n *nodeEngine) Adopt(ctx context.Context, s engine.Spec) (engine.Run, error) {
	return n.Start(ctx, s)
}

func (n *nodeEngine) apply(c *nodeconfig.Config) {
	n.current.Store(c)
	if n.config.LogLevel != nil {
		level, given := c.LogLevel.Level()
		if !given {
			level = n.logLevel
		}
		n.config.LogLevel.Set(level)
	}
}

// reset restores the default configuration.
func (n *nodeEngine) reset() { n.apply(&nodeconfig.Config{}) }

func (n *nodeEngine) Clean(context.Context, []string) error { return nil }

// ownSecret looks up a secret in the configured sources.
func (n *nodeEngine) ownSecret(name string) (string, error) {
	c := n.current.Load()
	s := secrets.Store{Dir: cmp.Or(c.Secrets.Dir, n.config.secrets())}
	if c.Secrets.Environment == nil || *c.Secrets.Environment {
		s.Environment = n.config.Environment
	}
	return s.Get(name)
}

type nodeRun struct {
	ready, done chan struct{}
	once        sync.Once
}

func newNodeRun() *nodeRun {
	r := &nodeRun{ready: make(chan struct{}), done: make(chan struct{})}
	close(r.ready)
	return r
}

func (r *nodeRun) Ready() <-chan struct{} { return r.ready }
func (r *nodeRun) Done() <-chan struct{}  { return r.done }
func (r *nodeRun) Err() *hubv1.Failure    { return nil }
func (r *nodeRun) Metrics() hubv1.Metrics { return hubv1.Metrics{LagMessages: -1} }
func (r *nodeRun) Detach()                {}
func (r *nodeRun) Release()               {}
func (r *nodeRun) Stop(context.Context) error {
	r.once.Do(func() { close(r.done) })
	return nil
}

// failureOf converts an engine error to a failure for the hub.
func failureOf(err error) *hubv1.Failure {
	if err == nil {
		return nil
	}
	if known, ok := errors.AsType[*engine.Error](err); ok {
		return cloneFailure(&known.Failure)
	}
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded) {
		return failure(hubv1.ClassTimeout, hubv1.CodeStartFailed, "engine timed out: "+err.Error())
	}
	return failure(hubv1.ClassTransient, hubv1.CodeStartFailed, err.Error())
}
