package agent

import (
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
)

type runPhase string

const (
	// launching means that Engine.Start has not returned yet.
	launching runPhase = "launching"
	// starting means that the run has started but is not ready.
	starting runPhase = "starting"
	ready    runPhase = "ready"
	// stopping means that the run is draining.
	stopping runPhase = "stopping"
)

// activeRun is a run that the current boot started or adopted.
type activeRun struct {
	token  string
	target Target
	engine hubv1.Engine
	// action is the ID of the restart that this run carries out, if any.
	action string
	phase  runPhase
	// deadline is when the open attempt fails if the run is not ready.
	deadline  time.Time
	readyAt   time.Time
	stoppedAt time.Time

	health engine.Health
	// changedAt is when the current problem began or, without one, when the run became ready or
	// recovered.
	changedAt time.Time
	// kindChangedAt is when the problem last began or ceased to be about failing messages.
	kindChangedAt time.Time
	// flow holds recent message counts while messages fail.
	flow *hubv1.Flow
	// unhealthy is the problem to report. It keeps its text while the problem lasts, because the hub
	// stores every change.
	unhealthy  *hubv1.Failure
	conditions []hubv1.StreamCondition
	// outdated means that the values have changed since the run was launched.
	outdated bool
	// adopted is set from adoption until the run's health is known.
	adopted bool
	// proved means that this run, and not only its version, has passed probation.
	proved bool
	// abandoned means that the stream is falling back from this run's version.
	abandoned bool
}

// stepKind is the next step for a stream.
type stepKind int

const (
	stepNone stepKind = iota
	// stepCheck validates the next run's config, variables and secrets while the old run continues.
	stepCheck
	stepStart
	// stepReplace drains a run to make way for another. stepStop drains it with no successor.
	stepReplace
	stepStop
	// stepMarkApplied records that the goal is reached.
	stepMarkApplied
)

// decisionInput holds everything that determines a stream's next step.
type decisionInput struct {
	rec *Record
	run *activeRun
	// goal is the target to work toward, or nil if none is usable.
	goal *Target
	// checked means that the goal's config passed validation.
	checked bool
	// leaseChanged means that the run has a lease and should not, or the reverse.
	leaseChanged bool
	// halted means that the last failure is not retryable.
	halted bool
	// retryAt is the earliest next start after a failure.
	retryAt time.Time
	now     time.Time
}

// goal returns the desired target or, until its config is cached, the last applied one. It returns
// nil if neither is usable. have reports whether a target's config is cached.
func goal(rec *Record, have func(*Target) bool) *Target {
	want := rec.desired()
	switch {
	case want == nil || want.State != hubv1.StateRunning || have(want):
		return want
	case rec.Applied != nil && rec.Applied.State == hubv1.StateRunning && have(rec.Applied):
		return rec.Applied
	}
	return nil
}

func (s *decisionInput) decide() stepKind {
	if s.run != nil {
		return s.decideRunning()
	}
	switch {
	case s.goal == nil:
		return stepNone
	case s.goal.State != hubv1.StateRunning:
		return stepMarkApplied
	case s.rec.completed(s.goal) && s.goal.Generation == s.rec.Target.Generation:
		return stepMarkApplied
	case s.rec.completed(s.goal), s.halted, s.now.Before(s.retryAt):
		return stepNone
	}
	return stepStart
}

func (s *decisionInput) decideRunning() stepKind {
	want := s.rec.desired()
	switch {
	case s.run.phase == launching || s.run.phase == stopping:
		return stepNone
	case want == nil || want.State != hubv1.StateRunning:
		return stepStop
	case s.goal == nil:
		return stepNone // keep running until the new config is downloaded
	}
	isTarget := s.goal.Generation == s.rec.Target.Generation
	restartDue := isTarget && s.rec.actionDue()
	replace := restartDue || s.leaseChanged || !s.goal.sameVersion(&s.run.target)
	switch {
	case replace && s.rec.completed(s.goal):
		return stepReplace // no run follows, so there is nothing to check
	case replace && isTarget && !s.checked:
		return stepCheck
	case replace:
		return stepReplace
	case isTarget && s.run.phase == ready:
		return stepMarkApplied
	}
	return stepNone
}

// observed returns the state to report.
func observed(rec *Record, run *activeRun, failures int) hubv1.State {
	if run != nil {
		switch {
		case run.phase == stopping:
			return hubv1.StateStopping
		case run.phase == ready, run.unhealthy != nil:
			return hubv1.StateRunning
		case failures > 0:
			return hubv1.StateFailed // stay failed during retries instead of flapping
		}
		return hubv1.StateStarting
	}
	switch {
	case rec.Failure != nil && (rec.Applied == nil || rec.Applied.State != hubv1.StateRunning):
		return hubv1.StateFailed
	case rec.Failure == nil && rec.Target.State != hubv1.StateRunning:
		return rec.Target.State
	case rec.completed(rec.desired()):
		return hubv1.StateCompleted
	case failures > 0:
		return hubv1.StateFailed
	}
	return hubv1.StateStarting
}
