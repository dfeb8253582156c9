package agent

import (
	"maps"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
)

// storedMessages is what the agent last found in a state directory.
type storedMessages struct {
	hubv1.Backlog
	// problem is why the directory could not be read, if so.
	problem string
}

func (m storedMessages) none() bool { return m.Empty() && m.problem == "" }

// conditions returns the conditions of a stream in the given state, whose run, if any, uses engine. The
// messages have no counts, because the hub stores every change.
func (m storedMessages) conditions(state hubv1.State, engine hubv1.Engine) []hubv1.StreamCondition {
	var out []hubv1.StreamCondition
	if m.problem != "" {
		out = append(out, hubv1.StreamCondition{
			Type: hubv1.ConditionBacklogUnreadable, Message: "the node may store undelivered messages: " + m.problem,
		})
	}
	if reason := strandedReason(state, engine); reason != "" && m.Buffer.Messages > 0 {
		out = append(out, hubv1.StreamCondition{
			Type: hubv1.ConditionBufferStranded, Message: "buffered messages wait on the node, because " + reason + ", or purge the buffer",
		})
	}
	if m.DeadLetters.Messages > 0 {
		out = append(out, hubv1.StreamCondition{
			Type: hubv1.ConditionDeadLetters, Message: "the node keeps messages that could not be delivered; replay or purge the dead letters",
		})
	}
	return out
}

// strandedReason says why nothing delivers a stream's buffer, and what would. It returns "" for a
// pipeline that runs or is about to.
func strandedReason(state hubv1.State, engine hubv1.Engine) string {
	switch {
	case state == hubv1.StateAbsent:
		return "the stream was removed; run it there again"
	case state == hubv1.StateStopped:
		return "the stream is stopped; start it"
	case state == hubv1.StateCompleted:
		return "the job has completed; restart it"
	case state == hubv1.StateFailed:
		return "the stream has failed; repair it"
	case engine == hubv1.EngineProcess:
		return "the stream now runs a process; run a pipeline again"
	}
	return ""
}

// runEngine returns the engine of the stream's run, or "" if there is none.
func (s *stream) runEngine() hubv1.Engine {
	if s.run == nil {
		return ""
	}
	return s.run.engine
}

// stateUse describes how a stream uses its state directory.
type stateUse struct {
	// pipeline means that a run may be changing the stored messages.
	pipeline bool
	// removed means that the stream is durably absent, and that all its processes have exited.
	removed bool
}

func (c *Core) stateUse(id string) stateUse {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.streams[id]
	if s == nil {
		return stateUse{} // the hub may yet assign the stream, for example after a new enrollment
	}
	absent := s.saved.Target.State == hubv1.StateAbsent && s.rec.Target.State == hubv1.StateAbsent
	leftover := s.run == nil && len(s.rec.Runs) > 0
	return stateUse{
		pipeline: leftover || s.runEngine() == hubv1.EngineBenthos,
		removed:  absent && s.run == nil && !leftover,
	}
}

// setStored records the messages in a state directory. Unless urgent is set, new counts wait for the
// next heartbeat.
func (c *Core) setStored(id string, m storedMessages, urgent bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.stored[id] == m {
		return
	}
	c.stored[id] = m
	if m.none() {
		delete(c.stored, id)
	}
	if s := c.streams[id]; s == nil {
		c.reporting.fullRequested++
	} else if urgent {
		s.acked = nil
		s.recountedAt = c.config.Now()
	}
}

// stranded reports whether the stream has buffered messages that nothing delivers.
func (c *Core) stranded(id string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := c.streams[id]
	idle := s == nil || strandedReason(s.report().State, s.runEngine()) != ""
	return idle && c.stored[id].Buffer.Messages > 0
}

// streamReport returns the stream's observed state, with the conditions of its stored messages.
func (c *Core) streamReport(s *stream) agentv1.StreamReport {
	r := s.report()
	r.Conditions = slices.Concat(c.stored[s.id].conditions(r.State, s.runEngine()), r.Conditions)
	return r
}

// recountDelay is how long a pipeline's metrics may take to show a replay or purge.
const recountDelay = 3 * time.Second

// addBacklog adds the stream's stored messages to r, whose metrics must be final.
func (c *Core) addBacklog(s *stream, r *agentv1.StreamReport) {
	stored := c.stored[s.id].Backlog
	if r.Metrics == nil {
		r.Backlog = stored
		return
	}
	live := &r.Metrics.Backlog
	switch {
	case s.run == nil || *live == (hubv1.Backlog{}):
		*live = stored
	case c.config.Now().Sub(s.recountedAt) < recountDelay:
		live.DeadLetters.Messages = stored.DeadLetters.Messages
		live.DeadLetters.Bytes = stored.DeadLetters.Bytes
	}
}

// orphanReports describes the messages of streams that have no record, such as those of a deleted node
// whose machine was enrolled again.
func (c *Core) orphanReports() []agentv1.StreamReport {
	var out []agentv1.StreamReport
	for _, id := range slices.Sorted(maps.Keys(c.stored)) {
		if c.streams[id] == nil {
			m := c.stored[id]
			out = append(out, m.orphanReport(id))
		}
	}
	return out
}

func (m storedMessages) orphanReport(id string) agentv1.StreamReport {
	return agentv1.StreamReport{StreamID: id, State: hubv1.StateAbsent, Conditions: m.conditions(hubv1.StateAbsent, ""), Backlog: m.Backlog}
}
