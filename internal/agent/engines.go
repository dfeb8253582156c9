package agent

import (
	"maps"
	"slices"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/benthos"
	"freehold.dev/freehold/internal/agent/engine/process"
	"freehold.dev/freehold/internal/agent/engine/supervise"
)

// engines returns the stream engines and sets c.capabilities.
func (c *Config) engines(nodeID string) (map[hubv1.Engine]engine.Engine, error) {
	engines := maps.Clone(c.Engines)
	if engines == nil {
		s, err := supervise.New(supervise.Config{Command: c.SuperviseCommand, Logger: c.Logger})
		if err != nil {
			return nil, err
		}
		if err := s.LimitsError(); err != nil {
			c.Logger.Warn("stream resource limits are not enforced", "error", err)
		} else {
			c.capabilities = append(c.capabilities, "cgroup")
		}
		env := append(slices.Clone(c.BaseEnvironment), "FREEHOLD_NODE="+nodeID)
		engines = map[hubv1.Engine]engine.Engine{
			hubv1.EngineProcess: process.New(process.Config{Supervisor: s, Env: env}),
			hubv1.EngineBenthos: benthos.New(benthos.Config{Supervisor: s, Command: c.HostCommand, Env: env}),
		}
	}
	for name := range engines {
		c.capabilities = append(c.capabilities, string(name))
	}
	slices.Sort(c.capabilities)
	return engines, nil
}
