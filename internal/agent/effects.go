package agent

import (
	"context"
	"slices"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// EffectKind is the type of an Effect.
type EffectKind string

// Effect kinds.
const (
	// EffectFetch downloads ConfigVersion. Report the result to [Core.Fetched].
	EffectFetch EffectKind = "fetch"
	// EffectCheck validates Content. Report the result to [Core.Checked].
	EffectCheck EffectKind = "check"
	// EffectStart starts a run. Report to [Core.Started], then [Core.Ready] and [Core.Health],
	// then [Core.Ended] or [Core.Completed].
	EffectStart EffectKind = "start"
	// EffectStop drains a run. Report its exit to [Core.Ended].
	EffectStop EffectKind = "stop"
)

// Effect is an action that the caller of [Core.Effects] must perform. Each is returned only once.
type Effect struct {
	Kind   EffectKind
	Stream string
	// Token identifies the run or check.
	Token         string
	Generation    int64
	ConfigVersion string
	Digest        string
	Engine        hubv1.Engine
	Content       string
	// Leased means that the run must end with [Core.Lease].
	Leased bool
	// Final means that no run will replace the one being stopped.
	Final bool
	// Grace, if not zero, is how long the run may drain before it is killed.
	Grace time.Duration
}

// Effects returns the actions to perform now and the time by which to call it again. A zero time
// means after the next event. Starts and restarts are recorded durably before they are returned.
func (c *Core) Effects(ctx context.Context) ([]Effect, time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := &pass{ctx: ctx, core: c, now: c.config.Now(), undo: map[*stream]stream{}}
	for _, id := range c.passOrder() {
		p.reconcile(c.streams[id])
	}
	p.commit()
	return p.effects, p.wake
}

// passOrder returns all stream IDs, with the node configuration first.
func (c *Core) passOrder() []string {
	order := c.streamIDs()
	if at := slices.Index(order, hubv1.NodeConfig); at > 0 {
		order = slices.Delete(order, at, at+1)
		order = slices.Insert(order, 0, hubv1.NodeConfig)
	}
	return order
}

// pass is one reconcile of all streams.
type pass struct {
	ctx  context.Context
	core *Core
	now  time.Time
	// hold delays stream starts while the node configuration is being applied.
	hold    bool
	effects []Effect
	// undo holds the previous state of streams whose step must be rolled back if the write fails.
	undo map[*stream]stream
	wake time.Time
}

// deferUntil reports whether t is in the future and, if so, schedules another pass by then.
func (p *pass) deferUntil(t time.Time) bool {
	if t.After(p.now) && (p.wake.IsZero() || t.Before(p.wake)) {
		p.wake = t
	}
	return t.After(p.now)
}

func (p *pass) reconcile(s *stream) {
	c := p.core
	if c.retired {
		p.retire(s)
		return
	}
	p.assess(s)
	have := func(t *Target) bool {
		_, ok := c.contents[t.content()]
		return ok
	}
	if want := s.rec.desired(); want != nil && want.State == hubv1.StateRunning && !have(want) {
		p.fetch(s, want)
	}
	in := decisionInput{rec: &s.rec, run: s.run, goal: goal(&s.rec, have), now: p.now}
	if in.goal != nil && s.failing.sameVersion(in.goal) {
		in.halted, in.retryAt = s.halted, s.retryAt
	}
	in.checked = s.check != nil && s.check.passed && in.goal != nil && s.check.target.sameVersion(in.goal)
	s.lease.usable = s.lease.until-c.config.SinceBoot() > minLeaseToStart
	in.leaseChanged = s.leaseChanged()
	switch in.decide() {
	case stepCheck:
		p.check(s, in.goal)
	case stepStart:
		p.start(s, in.goal)
	case stepReplace:
		p.replace(s)
	case stepStop:
		p.stop(s, true)
	case stepMarkApplied:
		s.markApplied()
	case stepNone:
		p.wait(s)
	}
	if s.id == hubv1.NodeConfig {
		pending := !s.rec.reached() && s.rec.Failure == nil && s.lastFailure == nil
		applying := s.run != nil && s.run.phase == launching
		p.hold = pending || applying
	}
}

// wait schedules the next retry and enforces the readiness deadline.
func (p *pass) wait(s *stream) {
	switch {
	case s.run == nil:
		p.deferUntil(s.retryAt)
	case s.run.phase != starting || s.run.deadline.IsZero() || s.run.health.Problem != nil:
		// The readiness deadline does not apply.
	case !p.deferUntil(s.run.deadline):
		s.run.deadline = time.Time{}
		s.lastFailure = failure(hubv1.ClassTimeout, "not_ready", "stream started but is not ready yet")
		s.closeAttempt(s.lastFailure)
	}
}

func (p *pass) fetch(s *stream, want *Target) {
	key := want.content()
	f := p.core.fetches[key]
	if f == nil {
		f = &fetch{}
		p.core.fetches[key] = f
	}
	if f.inFlight || p.deferUntil(f.retryAt) {
		return
	}
	f.inFlight = true
	p.effects = append(p.effects, Effect{Kind: EffectFetch, Stream: s.id, Generation: want.Generation, ConfigVersion: want.ConfigVersion, Digest: want.Digest})
}

func (p *pass) check(s *stream, goal *Target) {
	if s.check != nil && s.check.target.sameVersion(goal) {
		return // already in progress
	}
	if p.deferUntil(s.retryAt) {
		return
	}
	content, ok := p.content(goal)
	if !ok {
		return
	}
	s.check = &check{token: p.core.config.NewID(), target: *goal}
	e := p.core.effect(EffectCheck, s, s.check.token, goal)
	e.Content = content
	p.effects = append(p.effects, e)
}

func (c *Core) effect(kind EffectKind, s *stream, token string, t *Target) Effect {
	return Effect{
		Kind: kind, Stream: s.id, Token: token, Generation: t.Generation,
		ConfigVersion: t.ConfigVersion, Digest: t.Digest, Engine: c.contents[t.content()],
	}
}

// start records a new run, and the restart that it carries out, and emits its effect.
func (p *pass) start(s *stream, goal *Target) {
	c := p.core
	if len(c.leftovers) > 0 || p.hold || !s.mayStart() || p.deferUntil(c.storeRetryAt) {
		return
	}
	content, ok := p.content(goal)
	if !ok {
		return
	}
	p.undo[s] = s.copy()
	if !s.failing.sameVersion(goal) {
		s.resetBackoff()
	}
	run := &activeRun{
		token: c.config.NewID(), target: *goal, engine: c.contents[goal.content()],
		phase: launching, deadline: p.now.Add(c.timing.ReadyWithin),
	}
	if s.rec.Failure == nil && goal.Generation == s.rec.Target.Generation && goal.ActionID != "" {
		if s.rec.actionDue() {
			s.rec.beginAction()
		}
		if a := s.rec.action(goal.ActionID); a.State == ActionStarted {
			run.action = a.ID
		}
	}
	s.rec.Runs = append(s.rec.Runs, run.token)
	s.rec.LastRun = &StartedRun{Token: run.token, Target: *goal}
	if s.rec.Target.Leased {
		s.rec.LastRun.Lease = s.lease.id
	}
	s.run = run
	s.check = nil
	s.dirty = true
	s.starts++
	e := c.effect(EffectStart, s, run.token, goal)
	e.Leased = s.runsLeased()
	e.Content = content
	p.effects = append(p.effects, e)
}

// replace drains the current run, first recording any restart that is due.
func (p *pass) replace(s *stream) {
	if s.rec.actionDue() {
		if p.deferUntil(p.core.storeRetryAt) {
			return
		}
		p.undo[s] = s.copy()
		s.rec.beginAction()
		s.dirty = true
	}
	p.stop(s, false)
}

// stop emits the effect that drains the current run. final means that no run will replace it.
func (p *pass) stop(s *stream, final bool) {
	s.run.phase, s.run.stoppedAt = stopping, p.now
	s.interruptActions()
	e := p.core.effect(EffectStop, s, s.run.token, &s.run.target)
	e.Final, e.Engine = final, s.run.engine
	if s.run.abandoned {
		e.Grace = fallbackGrace
	}
	p.effects = append(p.effects, e)
}

// commit saves the pass's changes. On failure it rolls back the steps that require durability.
func (p *pass) commit() {
	c := p.core
	if len(p.undo) == 0 && p.deferUntil(c.storeRetryAt) {
		return
	}
	err := c.save(p.ctx)
	if err == nil {
		return
	}
	for s, before := range p.undo {
		*s = before
		s.lastFailure = storeFailure(err)
		p.effects = slices.DeleteFunc(p.effects, func(e Effect) bool { return e.Stream == s.id && e.Kind != EffectFetch })
	}
	p.deferUntil(c.storeRetryAt)
}

// content reads the goal's config from the cache. An unreadable entry is evicted and refetched.
func (p *pass) content(goal *Target) (string, bool) {
	c := p.core
	key := goal.content()
	out, err := c.readCached(p.ctx, goal)
	if err != nil {
		delete(c.contents, key)
		p.deferUntil(p.now.Add(c.timing.FetchMin))
		c.config.Logger.ErrorContext(p.ctx, "failed to read cached config", "config_version", key.version, "error", err)
	}
	return out, err == nil
}

// markApplied records that the target is reached and closes its attempt.
func (s *stream) markApplied() {
	if s.rec.Failure != nil {
		return
	}
	if !s.rec.reached() {
		s.rec.apply()
		s.dirty = true
	}
	if s.rec.interrupted() && s.rec.Target.State == hubv1.StateRunning {
		s.closeAttempt(interruptedFailure(s.rec.Target.ActionID))
		return
	}
	s.closeAttempt(nil)
}
