package bento

import (
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// job is the JSON input of a host process.
type job struct {
	// Config has its secrets resolved.
	Config    string        `json:"config"`
	Grace     time.Duration `json:"grace"`
	MemoryMiB int           `json:"memory_mib,omitempty"`
	// Without names components that the pipeline cannot use.
	Without []string `json:"without,omitempty"`
}

// hostEvent is a JSON line from the host process to the agent.
type hostEvent struct {
	Ready    bool           `json:"ready,omitempty"`
	Finished bool           `json:"finished,omitempty"`
	Failed   *hubv1.Failure `json:"failed,omitempty"`
	Log      string         `json:"log,omitempty"`
	Metrics  *counters      `json:"metrics,omitempty"`
}

type counters struct {
	Input  int64 `json:"input"`
	Output int64 `json:"output"`
	Errors int64 `json:"errors"`
	Lag    int64 `json:"lag"`
}
