package agent

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/retry"
)

// Accept durably records commands in one transaction. Rejected commands are reported as failed
// attempts. Commands that have expired since receivedAt are dropped, because the hub expires them
// too.
func (c *Core) Accept(ctx context.Context, commands []agentv1.Command, receivedAt time.Time) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	b := batch{core: c, undo: map[*stream]stream{}, added: map[string]*stream{}}
	for i := range commands {
		cmd := &commands[i]
		age := c.config.Now().Sub(receivedAt)
		if age < 0 || age >= time.Duration(cmd.ExpiresInMS)*time.Millisecond {
			c.config.Logger.InfoContext(ctx, "command expired", "stream", cmd.StreamID, "attempt", cmd.AttemptID)
			continue
		}
		if cause := b.add(cmd); cause != nil {
			c.config.Logger.WarnContext(ctx, "command rejected", "stream", cmd.StreamID, "attempt", cmd.AttemptID, "code", cause.Code, "reason", cause.Message)
			c.reporting.reject(cmd.AttemptID, cause)
		}
	}
	return b.commit(ctx)
}

// RemoveAll durably removes every stream, because the node was deleted.
func (c *Core) RemoveAll(ctx context.Context) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.streams {
		if r := &s.rec; r.Target.State != hubv1.StateAbsent {
			s.retryNow(time.Time{})
			r.Target.State = hubv1.StateAbsent
			r.Target.ActionID = ""
			r.Applied = nil
			s.dirty = true
			s.interruptActions()
		}
	}
	return c.save(ctx)
}

// batch is a set of commands that are accepted atomically.
type batch struct {
	core     *Core
	accepted []*agentv1.Command
	// undo holds the previous state of each changed stream.
	undo map[*stream]stream
	// added holds the new streams, which join the core only once the batch is committed.
	added map[string]*stream
}

// commit saves the changed streams. If the write fails, it restores their previous state and reports
// every command of the batch as rejected.
func (b *batch) commit(ctx context.Context) error {
	if err := b.core.saveStreams(ctx, slices.Collect(maps.Keys(b.undo))...); err != nil {
		for s, before := range b.undo {
			*s = before
		}
		for _, cmd := range b.accepted {
			b.core.reporting.reject(cmd.AttemptID, storeFailure(err))
		}
		return fmt.Errorf("accept %d commands: %w", len(b.accepted), err)
	}
	maps.Copy(b.core.streams, b.added)
	return nil
}

// add applies cmd to its stream's record, or returns the reason for rejecting it.
func (b *batch) add(cmd *agentv1.Command) *hubv1.Failure {
	if cause := validateCommand(cmd); cause != nil {
		return cause
	}
	s := cmp.Or(b.core.streams[cmd.StreamID], b.added[cmd.StreamID], &stream{id: cmd.StreamID})
	if s.rec.knownAttempt(cmd.AttemptID) != nil {
		// The command is a duplicate. Report the attempt's stored state again.
		if stored := s.saved.knownAttempt(cmd.AttemptID); stored != nil {
			b.core.reporting.put(stored.report())
		}
		return nil
	}
	target := Target{
		Generation: cmd.Generation, State: cmd.State, ConfigVersion: cmd.ConfigVersion, Digest: cmd.Digest,
		ActionID: cmd.ActionID, Leased: cmd.Leased, RolledBackFrom: cmd.RolledBackFrom, AcceptedAt: b.core.config.Now().UTC(),
	}
	known := &s.rec.Target
	switch {
	case target.Generation < known.Generation:
		return failure(hubv1.ClassIncompatible, "stale_generation",
			fmt.Sprintf("node has already accepted generation %d, which is newer than %d", known.Generation, target.Generation))
	case target.Generation == known.Generation && !known.matches(&target):
		return failure(hubv1.ClassIncompatible, hubv1.CodeGenerationConflict,
			fmt.Sprintf("node has already accepted generation %d with a different spec", known.Generation))
	}
	if _, saved := b.undo[s]; !saved {
		b.undo[s] = s.copy()
	}
	if known.Generation == 0 {
		b.added[s.id] = s
	}
	s.retryNow(b.core.config.Now().Add(b.core.timing.ReadyWithin))
	if target.Generation > known.Generation {
		s.rec.Target = target
		s.exits = 0
		if s.rec.rolledBack(s.rec.Healthy) {
			s.rec.Healthy = nil
		}
		if target.ActionID != "" || !s.rec.Crashes.Target.sameVersion(&target) {
			s.rec.Crashes = Crashes{} // the operator may have fixed the cause
		}
		s.interruptActions()
	}
	if cmd.Completed {
		s.inheritCompletion()
	}
	s.rec.addAttempt(cmd.AttemptID, cmd.Generation)
	s.dirty = true
	b.accepted = append(b.accepted, cmd)
	return nil
}

// matches reports whether o is a redelivery of t. A redelivery may omit the restart action.
func (t *Target) matches(o *Target) bool {
	return t.State == o.State && t.Leased == o.Leased && t.sameVersion(o) && (o.ActionID == "" || o.ActionID == t.ActionID)
}

// copy returns a snapshot of s for rollback.
func (s *stream) copy() stream {
	c := *s
	c.rec = s.rec.clone()
	if s.run != nil {
		run := *s.run
		c.run = &run
	}
	return c
}

func validateCommand(cmd *agentv1.Command) *hubv1.Failure {
	var cause string
	switch {
	case cmd.StreamID != hubv1.NodeConfig && (!validStream.MatchString(cmd.StreamID) || strings.HasPrefix(cmd.StreamID, "__")):
		cause = fmt.Sprintf("invalid stream ID %q", cmd.StreamID)
	case cmd.Generation < 1:
		cause = fmt.Sprintf("invalid generation %d", cmd.Generation)
	case !cmd.State.ValidDesired():
		cause = fmt.Sprintf("invalid desired state %q", cmd.State)
	case cmd.State == hubv1.StateRunning && (cmd.ConfigVersion == "" || cmd.Digest == ""):
		cause = "a running stream requires a config version and digest"
	case cmd.AttemptID == "":
		cause = "missing attempt ID"
	default:
		return nil
	}
	return failure(hubv1.ClassPermanent, "invalid_command", "invalid command from the hub: "+cause)
}

// retryNow clears any failure and backoff, supersedes the open attempt and sets a new readiness
// deadline.
func (s *stream) retryNow(deadline time.Time) {
	s.rec.Failure = nil
	s.lastFailure = nil
	s.check = nil
	s.resetBackoff()
	if s.run != nil && s.run.phase != stopping {
		s.run.deadline, s.run.abandoned = deadline, false
	}
	s.closeAttempt(failure(hubv1.ClassTransient, "superseded", "superseded by a newer command"))
}

func (s *stream) resetBackoff() {
	s.failures = 0
	s.retryAt = time.Time{}
	s.halted = false
	s.failing = Target{}
}

// closeAttempt finishes the latest attempt if it is open. A nil cause means success.
func (s *stream) closeAttempt(cause *hubv1.Failure) {
	a := s.rec.attempt()
	if !a.open() {
		return
	}
	a.State, a.Failure = hubv1.AttemptSucceeded, cloneFailure(cause)
	if cause != nil {
		a.State = hubv1.AttemptFailed
	}
	s.dirty = true
}

// interruptActions marks started restarts as interrupted unless they belong to the target or the
// active run.
func (s *stream) interruptActions() {
	active := ""
	if s.run != nil && s.run.phase != stopping {
		active = s.run.action
	}
	if s.rec.interruptActions(s.rec.Target.ActionID, active) {
		s.dirty = true
	}
}

// backoff returns the delay after the given number of earlier failures, less up to 20% jitter.
func (c *Core) backoff(failures int, initial, maxDelay time.Duration) time.Duration {
	d := retry.Delay(failures+1, initial, maxDelay)
	return d - time.Duration(c.config.Rand()*float64(d)/5)
}
