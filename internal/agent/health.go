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
		if !sameKind(h.Problem, run.health.Problem) {
			run.kindChangedAt = c.config.Now()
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

// SetFlow records the message counts of a run. flow may be nil.
func (c *Core) SetFlow(id, token string, flow *hubv1.Flow) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if s := c.streams[id]; s != nil && s.run != nil && s.run.token == token && s.run.phase != stopping {
		s.run.flow = flow
	}
}

func aboutMessages(problem *hubv1.Failure) bool {
	return problem != nil && problem.Code == hubv1.CodeMessagesFailing
}

// sameKind reports whether two problems have the same consequence for the messages. Either may be nil.
func sameKind(a, b *hubv1.Failure) bool {
	full := func(f *hubv1.Failure) bool { return f != nil && f.Code == hubv1.CodeBufferFull }
	return aboutMessages(a) == aboutMessages(b) && full(a) == full(b)
}

// mostlyWorks reports whether the run's only problem is that up to half of its messages fail. The data
// may be to blame, so that is no reason to fall back. A rollout compares the versions more closely.
func (run *activeRun) mostlyWorks() bool {
	return aboutMessages(run.health.Problem) && run.flow != nil && 2*run.flow.Failed <= run.flow.Finished()
}

// assess marks the run's version healthy once it has had no problem for long enough. If a problem
// persists, assess reports it and, if possible, falls back to the last healthy version.
func (p *pass) assess(s *stream) {
	run := s.run
	timing := p.core.timing
	if run == nil || run.phase == launching || run.phase == stopping {
		return
	}
	p.assessStability(s)
	problem := run.health.Problem
	if problem == nil {
		probation := timing.ProveIdleAfter
		if run.health.Delivered {
			probation = timing.ProveAfter
		}
		if run.phase == ready && !p.deferUntil(run.changedAt.Add(probation)) {
			s.proveRun()
		}
		return
	}
	if run.unhealthy == nil && !p.deferUntil(run.changedAt.Add(timing.UnhealthyAfter)) {
		run.unhealthy = problem
	}
	// Failing messages can be a permanent state, which must not hide an outage. Nor must an outage hide
	// that the buffer has filled up.
	outdated := run.unhealthy != nil && !sameKind(run.unhealthy, problem)
	if outdated && !p.deferUntil(run.kindChangedAt.Add(timing.UnhealthyAfter)) {
		run.unhealthy = problem
	}
	if run.mostlyWorks() && !run.abandoned && !p.deferUntil(run.changedAt.Add(timing.FallBackAfter)) {
		s.proveRun()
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

// proveRun records that the current run has passed probation.
func (s *stream) proveRun() {
	s.run.proved = true
	if !s.rec.isHealthy(&s.run.target) {
		s.prove(s.run.target)
	}
}

// prove records that t's version is healthy, which makes it the fallback.
func (s *stream) prove(t Target) {
	switch r := &s.rec; {
	case r.rolledBack(&t):
		return
	case r.isHealthy(&t):
	case r.Prior != nil && r.Prior.sameVersion(&t):
		r.Prior = nil // never return to a version that was rolled back
	default:
		r.Prior = r.Healthy
	}
	s.rec.Healthy = &t
	s.rec.HealthyVersion = t.ConfigVersion
	s.dirty = true
}

// assessStopped updates the fallback version after a run was stopped on request.
func (c *Core) assessStopped(s *stream, run *activeRun) {
	// A slow drain without a delivery means that the output is stuck, even if it logged no error.
	stuck := !run.health.Delivered && c.config.Now().Sub(run.stoppedAt) >= c.timing.UnhealthyAfter
	switch {
	case run.mostlyWorks() && !run.abandoned:
		// Bad messages neither prove a version nor disqualify it.
	case run.health.Problem != nil && s.rec.isHealthy(&run.target):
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
		verb := "become"
		if cause.Code == hubv1.CodeCrashLoop {
			verb = "stay"
		}
		cause = failure(hubv1.ClassPermanent, hubv1.CodeFellBack,
			fmt.Sprintf("%s did not %s healthy, so the node fell back to %s: %s", bad.ConfigVersion, verb, r.Healthy.ConfigVersion, cause.Message))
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

// retryRejected retries the streams that a new node configuration or new values may fix.
func (c *Core) retryRejected() {
	for _, s := range c.streams {
		s.retryRejected()
	}
}

func (s *stream) retryRejected() {
	fixable := func(f *hubv1.Failure) bool {
		return f != nil && (f.Code == hubv1.CodeVariableMissing || f.Code == hubv1.CodeSecretMissing || f.Class == hubv1.ClassConfigRejected)
	}
	if fixable(s.rec.Failure) {
		s.rec.Failure = nil
		s.dirty = true
	}
	if fixable(s.lastFailure) {
		s.resetBackoff()
	}
	s.check = nil // it may have read the old variables
	if s.run != nil {
		s.run.outdated = true
	}
}
