package agent

import (
	"context"
	"fmt"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

const (
	// fallbackAfterExits is the number of failed runs after which an unproved version is abandoned.
	fallbackAfterExits = 3
	// fallbackGrace limits the drain of an abandoned version, whose output is probably stuck.
	fallbackGrace = 5 * time.Second
)

// Health records a change in the health of a run.
func (c *Core) Health(ctx context.Context, id, token string, h engine.Health) {
	c.updateRun(ctx, id, token, func(s *stream) {
		run := s.run
		if run.phase == stopping {
			run.health.Delivered = h.Delivered // components disconnect while they drain
			return
		}
		problemBeganOrEnded := (h.Problem == nil) != (run.health.Problem == nil)
		if problemBeganOrEnded {
			run.changedAt = c.config.Now()
			run.unhealthy = nil
		}
		if run.adopted {
			// Report an adopted run's problem at once, because it may have begun long ago.
			run.adopted = false
			run.unhealthy = h.Problem
		}
		run.health = h
	})
}

// SetConditions replaces the conditions of a run.
func (c *Core) SetConditions(id, token string, conditions []hubv1.StreamCondition) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.streams[id]; s != nil && s.run != nil && s.run.token == token {
		s.run.conditions = conditions
	}
}

// assess marks the run's version healthy once it has had no problem for long enough. If a problem
// persists, assess reports it and, if possible, falls back to the last healthy version.
func (p *pass) assess(s *stream) {
	run := s.run
	timing := p.core.timing
	if run == nil || run.phase == launching || run.phase == stopping {
		return
	}
	problem := run.health.Problem
	if problem == nil {
		probation := timing.ProveIdleAfter
		if run.health.Delivered {
			probation = timing.ProveAfter
		}
		if run.phase == ready && !s.rec.isHealthy(&run.target) && !p.deferUntil(run.changedAt.Add(probation)) {
			s.prove(run.target)
		}
		return
	}
	if run.unhealthy == nil && !p.deferUntil(run.changedAt.Add(timing.UnhealthyAfter)) {
		run.unhealthy = problem
	}
	switch {
	case s.rec.canFallBack(&run.target):
		if !run.abandoned && !p.deferUntil(run.changedAt.Add(timing.FallBackAfter)) {
			run.abandoned = true
			s.fallBack(run.target, problem)
		}
	case run.unhealthy != nil && s.runsTarget(run):
		// The command was carried out, and the engine reconnects by itself. A retry would not help.
		s.lastFailure = nil
		s.closeAttempt(nil)
	}
}

// runsTarget reports whether run is what the target asks for.
func (s *stream) runsTarget(run *activeRun) bool {
	r := &s.rec
	return r.Failure == nil && r.Target.State == hubv1.StateRunning && run.target.sameVersion(&r.Target) && !r.actionDue()
}

// prove records that t's version is healthy, which makes it the fallback.
func (s *stream) prove(t Target) {
	s.rec.Healthy = &t
	s.rec.HealthyVersion = t.ConfigVersion
	s.dirty = true
}

// assessStopped updates the fallback version after a run was stopped on request.
func (c *Core) assessStopped(s *stream, run *activeRun) {
	// A slow drain without a delivery means that the output is stuck, even if it logged no error.
	stuck := !run.health.Delivered && c.config.Now().Sub(run.stoppedAt) >= c.timing.UnhealthyAfter
	switch {
	case run.unhealthy != nil && s.rec.isHealthy(&run.target):
		// This version no longer works, so it must not replace the next one if that fails too.
		s.rec.Healthy = nil
	case !run.readyAt.IsZero() && run.health.Problem == nil && !stuck && !run.abandoned:
		s.prove(run.target)
	}
}

// fallBack returns the stream to its last healthy version after bad has failed with cause. If the
// target still asks to run bad's version, fallBack also marks the target as failed.
func (s *stream) fallBack(bad Target, cause *hubv1.Failure) {
	r := &s.rec
	r.Applied = new(*r.Healthy)
	s.dirty = true
	if r.Failure != nil || r.Target.State != hubv1.StateRunning || !bad.sameVersion(&r.Target) {
		return
	}
	if !cause.Class.Blocks() {
		cause = failure(hubv1.ClassPermanent, hubv1.CodeFellBack,
			fmt.Sprintf("%s did not become healthy, so the node fell back to %s: %s", bad.ConfigVersion, r.Healthy.ConfigVersion, cause.Message))
	}
	s.failTarget(cause)
}

// failTarget marks the target as failed until the next command.
func (s *stream) failTarget(cause *hubv1.Failure) {
	s.closeAttempt(cause)
	s.rec.Failure = cloneFailure(cause)
	s.lastFailure = nil
	s.dirty = true
	s.resetBackoff()
	s.interruptActions()
}

// retryRejected retries the streams that a new node configuration may fix.
func (c *Core) retryRejected() {
	fixable := func(f *hubv1.Failure) bool {
		return f != nil && (f.Code == hubv1.CodeVariableMissing || f.Class == hubv1.ClassConfigRejected)
	}
	for _, s := range c.streams {
		if fixable(s.rec.Failure) {
			s.rec.Failure = nil
			s.dirty = true
		}
		if fixable(s.lastFailure) {
			s.resetBackoff()
		}
		s.check = nil // it may have read the old variables
	}
}
