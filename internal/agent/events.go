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
		outdated := s.run.outdated
		c.handleExit(s, cause)
		if outdated {
			s.retryRejected()
		}
	})
}

// Ready records that a run has become ready.
func (c *Core) Ready(ctx context.Context, id, token string) {
	c.updateRun(ctx, id, token, func(s *stream) {
		run := s.run
		if run.phase == stopping {
			return
		}
		run.phase, run.readyAt = ready, c.config.Now()
		if run.health.Problem == nil {
			run.changedAt = run.readyAt
		}
		if id == hubv1.NodeConfig && !s.rec.isHealthy(&run.target) {
			s.prove(run.target)
			c.retryRejected()
		}
		s.runSucceeded(run)
	})
}

// runSucceeded records that run became ready or completed.
func (s *stream) runSucceeded(run *activeRun) {
	if want := s.rec.desired(); want == nil || want.sameVersion(&run.target) {
		s.lastFailure = nil
	}
	if a := s.rec.action(run.action); a != nil && a.State == ActionStarted {
		a.State = ActionCompleted
		s.dirty = true
	}
	if s.runsTarget(run) {
		s.markApplied()
	}
}

// Completed records that a finite job reached its end, and that all its processes have exited.
func (c *Core) Completed(ctx context.Context, id, token string, final hubv1.Metrics) {
	c.updateRun(ctx, id, token, func(s *stream) {
		run := s.run
		c.handleExit(s, nil)
		// After a rollback to a completed job, recording this completion would replace that one.
		if run.phase == stopping || s.rec.completed(&s.rec.Target) {
			return
		}
		s.runSucceeded(run)
		s.rec.Crashes = Crashes{}
		final.MemoryBytes = 0
		s.rec.Completed = &Completion{Target: run.target, Metrics: final}
		s.rec.Healthy, s.rec.HealthyVersion = nil, run.target.ConfigVersion
		s.interruptActions()
	})
}

// Ended records that all processes of a run have exited. The cause is nil if the run was stopped.
func (c *Core) Ended(ctx context.Context, id, token string, cause *hubv1.Failure) {
	c.updateRun(ctx, id, token, func(s *stream) { c.handleExit(s, cause) })
}

func (c *Core) handleExit(s *stream, cause *hubv1.Failure) {
	run := s.run
	s.run = nil
	s.dirty = true
	ranOut := c.leaseRanOut(s)
	s.rec.removeRun(run.token)
	if ranOut {
		return // the end of a lease says nothing about the version
	}
	if run.phase == stopping {
		s.retryAt = time.Time{}
		c.assessStopped(s, run)
		return
	}
	if run.phase == ready && c.config.Now().Sub(run.readyAt) >= c.timing.StableAfter {
		s.failures = 0
	}
	if cause != nil && !s.recordCrash(run, cause, c.config.Now()) {
		isTarget := s.rec.Failure == nil && run.target.sameVersion(&s.rec.Target)
		c.handleFailure(s, cause, run.target, isTarget)
	}
}

// handleFailure records a failure of config. isTarget means that config is the version of the
// stream's target, and that the target is not already marked as failed. The first rule that matches
// applies:
//   - If an unproved version fails permanently or repeatedly, the last healthy one replaces it. Timeouts do not count.
//   - If that fallback fails permanently, the target is tried again.
//   - If a target that was never reached fails permanently, the applied one stays in effect.
//   - Any other permanent failure halts the stream until the next command or boot.
//   - Other failures are retried with backoff.
func (c *Core) handleFailure(s *stream, cause *hubv1.Failure, config Target, isTarget bool) {
	r := &s.rec
	nodeIsSlow := cause.Class == hubv1.ClassTimeout // another version would not start any sooner
	if s.run == nil && !nodeIsSlow && r.canFallBack(&config) {
		// A run that a later command has superseded says nothing about the version of that command.
		if want := r.desired(); want != nil && want.sameVersion(&config) {
			s.exits++
		}
		if cause.Class.Blocks() || s.exits >= fallbackAfterExits {
			s.fallBack(config, cause)
			return
		}
	}
	if cause.Class.Blocks() && r.Failure != nil && r.Failure.Code == hubv1.CodeFellBack {
		// The fallback cannot run either, whereas the target may yet recover.
		r.Failure = nil
		r.Applied = nil
		r.Healthy = nil
		s.dirty = true
		return
	}
	if isTarget && cause.Class.Blocks() && !r.reached() {
		s.failTarget(cause)
		return
	}
	if isTarget {
		s.closeAttempt(cause)
	}
	if !s.failing.sameVersion(&config) {
		s.resetBackoff()
	}
	s.failing = config
	s.lastFailure, s.halted = cloneFailure(cause), cause.Class.Blocks()
	s.retryAt = c.config.Now().Add(c.backoff(s.failures, c.timing.RestartMin, c.timing.RestartMax))
	s.failures++
}
