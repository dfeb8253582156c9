package agent

import (
	"context"
	"maps"
	"slices"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/bento"
	"freehold.dev/freehold/internal/agent/engine/lint"
	"freehold.dev/freehold/internal/agent/engine/process"
	"freehold.dev/freehold/internal/agent/engine/supervise"
)

// engines returns the stream engines and sets c.capabilities and c.limitsErr.
func (c *Config) engines(nodeID string) (map[hubv1.Engine]engine.Engine, error) {
	engines := maps.Clone(c.Engines)
	if engines == nil {
		s, err := c.supervisor()
		if err != nil {
			return nil, err
		}
		c.limitsErr = s.LimitsError()
		if c.limitsErr != nil {
			c.Logger.Warn("stream resource limits are not enforced", "error", c.limitsErr)
		} else {
			c.capabilities = append(c.capabilities, "cgroup")
		}
		env := append(slices.Clone(c.BaseEnvironment), "FREEHOLD_NODE="+nodeID)
		engines = map[hubv1.Engine]engine.Engine{
			hubv1.EngineProcess: process.New(process.Config{Supervisor: s, Env: env}),
			hubv1.EngineBenthos: bento.New(bento.Config{
				Supervisor: s, Command: c.HostCommand, Env: env, Lint: c.pipelineLinter(), NoCommands: c.DisableProcessEngine,
			}),
		}
	}
	if c.DisableProcessEngine {
		delete(engines, hubv1.EngineProcess)
	}
	for name := range engines {
		c.capabilities = append(c.capabilities, string(name))
	}
	slices.Sort(c.capabilities)
	return engines, nil
}

func (c *Config) supervisor() (*supervise.Supervisor, error) {
	return supervise.New(supervise.Config{Command: c.SuperviseCommand, Dir: c.runs(), Logger: c.Logger})
}

// pipelineLinter returns a function that lints pipelines outside the agent's process. A config that
// crashes the parser must not crash the agent.
func (c *Config) pipelineLinter() func(context.Context, string) ([]hubv1.Lint, error) {
	// The limits exceed the server's, so that a slow node accepts what the server did. The driver's
	// deadlines expire before Time does, so on an overloaded node the failure is transient.
	linter := lint.New(lint.Config{
		Limits: lint.Limits{MemoryMiB: 512, StackMiB: 64, CPU: 20 * time.Second, Time: 2 * startTimeout},
		Wait:   startTimeout, Rules: bento.Rules{NoCommands: c.DisableProcessEngine}, Logger: c.Logger,
	})
	return func(ctx context.Context, content string) ([]hubv1.Lint, error) {
		// The linter gives each caller one slot. Use the content as the caller, so that a slow config
		// cannot occupy them all.
		return linter.Lint(ctx, content, hubv1.EngineBenthos, content)
	}
}
