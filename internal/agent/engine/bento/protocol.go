package bento

import (
	"encoding/json"
	"slices"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/engine/supervise"
)

// job is the JSON input of a host process.
type job struct {
	// Config has its variables and secrets resolved.
	Config    string        `json:"config"`
	Grace     time.Duration `json:"grace"`
	MemoryMiB int           `json:"memory_mib,omitempty"`
	// StateDir is the stream's state directory.
	StateDir string `json:"state_dir,omitempty"`
	// DisabledComponents names components that the pipeline cannot use.
	DisabledComponents []string `json:"disabled_components,omitempty"`
	// Secrets are the values that the host removes from errors and logs.
	Secrets []string `json:"secrets,omitempty"`
	// NamedSecrets and Variables hold the values of the config's calls to secret() and env().
	NamedSecrets map[string][]byte `json:"named_secrets,omitempty"`
	Variables    map[string]string `json:"variables,omitempty"`
	// Server is nil unless a component needs the shared HTTP server.
	Server *sharedServer `json:"server,omitempty"`

	mayRunCommands bool
}

// hostEvent is a JSON line from the host process to the agent: a log entry, which starts with
// {"log":, or else a status.
type hostEvent struct {
	Log string `json:"log,omitempty"`
	status
}

// status is the complete state of a run. Each replaces the previous one, so an agent that adopts
// the run needs only the latest.
type status struct {
	Ready      bool                    `json:"ready,omitempty"`
	Finished   bool                    `json:"finished,omitempty"`
	Failed     *hubv1.Failure          `json:"failed,omitempty"`
	Health     engine.Health           `json:"health,omitzero"`
	Input      int64                   `json:"input,omitempty"`
	Output     int64                   `json:"output,omitempty"`
	Errors     int64                   `json:"errors,omitempty"`
	Flow       hubv1.Flow              `json:"flow,omitzero"`
	Backlog    hubv1.Backlog           `json:"backlog,omitzero"`
	Components []hubv1.ComponentHealth `json:"components,omitempty"`
	Custom     hubv1.CustomMetrics     `json:"custom,omitzero"`
}

// encode returns s as a line of less than [supervise.MaxLine] bytes, which also bounds the stream's
// share of a report. It leaves out components as needed, starting with healthy processors.
// Custom metrics add up to [hubv1.MaxStreamSeriesSize], for which a status line has room.
func (s status) encode() []byte {
	custom := s.Custom
	s.Custom = hubv1.CustomMetrics{}
	for {
		line, _ := json.Marshal(s) // cannot fail
		if len(line) < supervise.MaxLine-1 || len(s.Components) == 0 {
			s.Custom = custom
			line, _ = json.Marshal(s)
			return append(line, '\n')
		}
		fitting := len(s.Components) * supervise.MaxLine / len(line) // an estimate
		s.Components = mostImportant(s.Components, min(fitting, len(s.Components)-1))
	}
}

// mostImportant returns n of the components, in their original order.
func mostImportant(components []hubv1.ComponentHealth, n int) []hubv1.ComponentHealth {
	rank := func(c hubv1.ComponentHealth) int {
		switch {
		case !c.Healthy:
			return 0
		case c.Kind != kindProcessor:
			return 1
		case c.Errors > 0:
			return 2
		}
		return 3
	}
	byRank := func(a, b hubv1.ComponentHealth) int { return rank(a) - rank(b) }
	kept := slices.SortedStableFunc(slices.Values(components), byRank)[:n]
	return slices.DeleteFunc(slices.Clone(components), func(c hubv1.ComponentHealth) bool { return !slices.Contains(kept, c) })
}
