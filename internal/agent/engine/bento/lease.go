package bento

import (
	"time"

	"freehold.dev/freehold/internal/agent/engine"
)

var _ engine.LeasedRun = (*run)(nil)

func (r *run) Lease() time.Duration { return r.process.Lease() }

func (r *run) ExtendLease(until time.Duration) { r.process.ExtendLease(until) }
