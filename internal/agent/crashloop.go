package agent

import (
	"fmt"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

const (
	// A stream is in a crash loop after loopAfterCrashes crashes. Running out of memory is rarely an
	// accident, so loopAfterOutOfMemory applies if the latest crash did.
	loopAfterCrashes     = 3
	loopAfterOutOfMemory = 2
	// establishedAfter is how long a run must last for its version to be trusted. Later crashes cause
	// no fallback.
	establishedAfter = 10 * time.Minute
	// slowestLeak is the longest time between two runs out of memory that can belong to one loop.
	slowestLeak = 24 * time.Hour
)

// Crashes records the recent runs of one version that failed after they had become ready.
type Crashes struct {
	Target Target `json:"target"`
	Count  int    `json:"count"`
	// Outlive is how long a run must last to have clearly outlived the latest of them.
	Outlive time.Duration `json:"outlive"`
	// Loop is the failure to report until a run is stable, if any. It is immutable.
	Loop *hubv1.Failure `json:"loop,omitempty"`
}

// crashLoop returns the failure to report if t's version is in a crash loop, and otherwise nil.
func (r *Record) crashLoop(t *Target) *hubv1.Failure {
	if t.State != hubv1.StateRunning || !r.Crashes.Target.sameVersion(t) {
		return nil
	}
	return r.Crashes.Loop
}

// recordCrash counts the failure of a run. It falls back if a version that is not established keeps
// crashing, and reports whether it did.
func (s *stream) recordCrash(run *activeRun, cause *hubv1.Failure, now time.Time) (fellBack bool) {
	r := &s.rec
	if run.phase != ready || cause.Class.Blocks() {
		return false // the stream is reported as failed until a run becomes ready
	}
	if cause.Code == hubv1.CodeExited {
		r.establish(&run.target) // such a process may never have a long run
		return false
	}
	if !r.Crashes.Target.sameVersion(&run.target) {
		r.Crashes = Crashes{Target: run.target}
	}
	c := &r.Crashes
	c.Count++
	limit := establishedAfter
	if cause.Code == hubv1.CodeOutOfMemory {
		limit = slowestLeak
	}
	c.Outlive = min(2*now.Sub(run.readyAt), limit)
	if c.Count >= loopAfterCrashes || (c.Count >= loopAfterOutOfMemory && cause.Code == hubv1.CodeOutOfMemory) {
		c.Loop = failure(hubv1.ClassTransient, hubv1.CodeCrashLoop, fmt.Sprintf("%d runs in a row have crashed: %s", c.Count, cause.Message))
	}
	duringOutage := run.health.Problem != nil && run.health.Problem.Code == hubv1.CodeDisconnected
	if c.Count < fallbackAfterExits || duringOutage {
		return false
	}
	if r.isHealthy(&run.target) && r.Prior != nil {
		r.Healthy, r.HealthyVersion = r.Prior, r.Prior.ConfigVersion
		r.Prior = nil
	}
	if !r.canFallBack(&run.target) {
		return false
	}
	s.fallBack(run.target, c.Loop)
	return true
}

// establish forgets the crashes, and the version to which those of t's version would fall back.
func (r *Record) establish(t *Target) {
	r.Crashes = Crashes{}
	if r.isHealthy(t) {
		r.Prior = nil
	}
}

// assessStability ends a crash loop once the run has clearly outlived the previous one, and establishes
// its version later.
func (p *pass) assessStability(s *stream) {
	r, run := &s.rec, s.run
	if run.phase != ready {
		return
	}
	stableAfter := max(p.core.timing.StableAfter, r.Crashes.Outlive)
	if r.crashLoop(&run.target) != nil && !p.deferUntil(run.readyAt.Add(stableAfter)) {
		r.Crashes.Loop = nil
		s.dirty = true
	}
	if r.Prior != nil && r.isHealthy(&run.target) && !p.deferUntil(run.readyAt.Add(establishedAfter)) {
		r.Prior = nil
		s.dirty = true
	}
	if r.Crashes.Count > 0 && !p.deferUntil(run.readyAt.Add(max(establishedAfter, r.Crashes.Outlive))) {
		r.Crashes = Crashes{}
		s.dirty = true
	}
}
