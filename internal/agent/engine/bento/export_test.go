package bento

import "freehold.dev/freehold/internal/agent/engine"

// Pid returns the PID of the run's host process.
func Pid(r engine.Run) int { return r.(*run).process.Pid() }
