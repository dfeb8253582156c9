package agent

import (
	"context"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// updateRun calls f and saves the result, unless token is no longer the stream's current run.
func (c *Core) updateRun(ctx context.Context, id, token string, f func(*stream)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.streams[id]; s != nil && s.run != nil && s.run.token == token {
		f(s)
		_ = c.save(ctx) // Effects retries failed writes
	}
}

// Checked records the result of an [EffectCheck]. A nil cause means that the config is valid.
func (c *Core) Checked(ctx context.Context, id, token string, cause *hubv1.Failure) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.streams[id]
	if s == nil || s.check == nil || s.check.token != token {
		return
	}
	if cause == nil {
		s.check.passed = true
		s.failures, s.retryAt = 0, time.Time{}
		return
	}
	isTarget := s.rec.Failure == nil && s.check.target.Generation == s.rec.Target.Generation
	s.check = nil
	if isTarget {
		c.handleFailure(s, cause, s.rec.Target, true) // the old run continues
	}
	_ = c.save(ctx)
}

// Started records the result of an [EffectStart]. A non-nil cause ends the run.
func (c *Core) Started(ctx context.Context, id, token string, cause *hubv1.Failure) {
	c.updateRun(ctx, id, token, func(s *stream) {
		if cause == nil {
			s.run.phase = starting
			return
		}
		c.handleExit(s, cause)
	})
}

// Ready records that a run has become ready.
func (c *Core) Ready(ctx context.Context, id, token string) {
	c.updateRun(ctx, id, token, func(s *stream) {
		if s.run.phase == stopping {
			return
		}
		s.run.phase, s.run.readyAt = ready, c.config.Now()
		if want := s.rec.desired(); want == nil || want.sameVersion(&s.run.target) {
			s.lastFailure = nil
		}
		if a := s.rec.action(s.run.action); a != nil && a.State == ActionBegun {
			a.State, s.dirty = ActionCompleted, true
		}
		if s.rec.Failure == nil && s.rec.Target.State == hubv1.StateRunning && s.run.target.sameVersion(&s.rec.Target) && !s.rec.actionDue() {
			s.markApplied()
		}
	})
}

// Ended records that all processes of a run have exited. The cause is nil if the run was stopped or
// ran to completion.
func (c *Core) Ended(ctx context.Context, id, token string, cause *hubv1.Failure) {
	c.updateRun(ctx, id, token, func(s *stream) { c.handleExit(s, cause) })
}

func (c *Core) handleExit(s *stream, cause *hubv1.Failure) {
	run := s.run
	s.run, s.dirty = nil, true
	s.rec.removeRun(run.token)
	if run.phase == stopping {
		s.retryAt = time.Time{}
		return
	}
	if run.phase == ready && c.config.Now().Sub(run.readyAt) >= c.timing.StableAfter {
		s.failures = 0
	}
	isTarget := s.rec.Failure == nil && run.target.sameVersion(&s.rec.Target)
	if cause != nil {
		c.handleFailure(s, cause, run.target, isTarget)
		return
	}
	s.rec.Finished = run.target.Generation
	if want := s.rec.desired(); want != nil && want.sameVersion(&run.target) {
		s.rec.Finished = want.Generation
	}
	s.interruptActions()
}

// handleFailure records a failure of config. After a permanent failure, a target that was never
// reached falls back to the last applied one, and one that was reached halts until the next command
// or boot. Other failures are retried with backoff.
func (c *Core) handleFailure(s *stream, cause *hubv1.Failure, config Target, isTarget bool) {
	if isTarget {
		s.closeAttempt(cause)
	}
	if isTarget && cause.Class.Blocks() && !s.rec.reached() {
		s.rec.Failure, s.dirty = cloneFailure(cause), true
		s.lastFailure = nil
		s.resetBackoff()
		s.interruptActions()
		return
	}
	if !s.failing.sameVersion(&config) {
		s.resetBackoff()
	}
	s.failing = config
	s.lastFailure, s.halted = cloneFailure(cause), cause.Class.Blocks()
	s.retryAt = c.config.Now().Add(c.backoff(s.failures, c.timing.RestartMin, c.timing.RestartMax))
	s.failures++
}
