package model

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// observation is the latest accepted report of a stream and the engine state when it was made.
type observation struct {
	report      agentv1.StreamReport
	engineState engineState
}

// cursor identifies the latest accepted report of a node.
type cursor struct {
	agentv1.Cursor
	// stored is the latest report that was written. start identifies the hub process that accepted
	// the latest report.
	stored agentv1.Cursor
	start  int
}

// oracle records the global history that invariants are checked against.
type oracle struct {
	// observations is keyed by "node/stream", and done by "node/stream/action".
	observations map[string]observation
	done         map[string]bool
	cursors      map[string]cursor
	intents      map[string]hub.Intent

	// The highest generation that each machine accepted and applied, by "label/stream".
	highest, reached map[string]int64
	// The boot that began each restart and how often it stopped a run, by "node/stream/action".
	begunBy map[string]*agent.Core
	stops   map[string]int

	revision int64
}

func newOracle() *oracle {
	return &oracle{
		observations: map[string]observation{}, done: map[string]bool{}, cursors: map[string]cursor{}, intents: map[string]hub.Intent{},
		highest: map[string]int64{}, reached: map[string]int64{}, begunBy: map[string]*agent.Core{}, stops: map[string]int{},
	}
}

// snapshot copies the state that must be rolled back when the hub is restored.
func (s *oracle) snapshot() oracle {
	return oracle{observations: maps.Clone(s.observations), done: maps.Clone(s.done), cursors: maps.Clone(s.cursors)}
}

func (s *oracle) restore(c oracle) {
	s.observations, s.done, s.cursors = maps.Clone(c.observations), maps.Clone(c.done), maps.Clone(c.cursors)
	s.intents, s.revision = map[string]hub.Intent{}, 0
}

func (s *oracle) enrolled(node string) { delete(s.cursors, node) }

func (s *oracle) wiped(n *node) {
	for key := range s.highest {
		if strings.HasPrefix(key, n.label+"/") {
			delete(s.highest, key)
			delete(s.reached, key)
		}
	}
}

// agentServed checks and records the outcome of an agent request.
func (s *oracle) agentServed(sim *simulation, c *call, out *result) {
	sim.t.Helper()
	if c.report == nil || !out.done() {
		return
	}
	r, node := c.report, c.node.name
	at := agentv1.Cursor{BootSeq: r.BootSeq, ReportSeq: r.ReportSeq}
	newest := s.cursors[node]
	if newest.start != sim.hub.starts {
		// A restarted hub remembers only the stored cursor.
		newest.Cursor = newest.stored
	}
	if !newest.Before(at) {
		sim.t.Fatalf("report %+v of %s was accepted after %+v", at, node, newest)
	}
	newest.Cursor, newest.start = at, sim.hub.starts
	if out.committed {
		newest.stored = at
	}
	s.cursors[node] = newest
	if r.Full {
		s.markAllAbsent(sim, node)
	}
	for _, st := range r.Streams {
		key := node + "/" + st.StreamID
		s.observations[key] = observation{st, c.engineState[st.StreamID]}
		for _, action := range st.CompletedActions {
			s.done[key+"/"+action] = true
		}
	}
}

// markAllAbsent prepares for a full report, in which unlisted streams are absent.
func (s *oracle) markAllAbsent(sim *simulation, node string) {
	known := slices.Collect(maps.Keys(s.observations))
	for _, key := range slices.AppendSeq(known, maps.Keys(sim.operator.targets)) {
		if strings.HasPrefix(key, node+"/") {
			s.observations[key] = observation{report: agentv1.StreamReport{State: hubv1.StateAbsent}}
		}
	}
}

// effect checks an effect that an agent is about to execute.
func (s *oracle) effect(n *node, e agent.Effect) {
	n.sim.t.Helper()
	key := n.label + "/" + e.Stream
	st := n.status(e.Stream)
	sameVersion := e.ConfigVersion == st.Accepted.ConfigVersion && e.Digest == st.Accepted.Digest
	action := st.Accepted.ActionID
	switch e.Kind {
	case agent.EffectStart:
		for _, r := range n.engine.runs {
			if r.stream == e.Stream {
				n.sim.t.Fatalf("%s: %s started while already running", n.label, e.Stream)
			}
		}
		if digestOf(e.Content) != e.Digest {
			n.sim.t.Fatalf("%s: %s started with content that does not match %s", n.label, e.Stream, e.Digest)
		}
		fallback := e.ConfigVersion == st.HealthyConfigVersion
		if e.Generation > st.Accepted.Generation || e.Generation < s.reached[key] && !fallback {
			n.sim.t.Fatalf("%s: %s is started at generation %d, accepted is %d, reached was %d", n.label, e.Stream, e.Generation, st.Accepted.Generation, s.reached[key])
		}
		if e.Generation == st.Accepted.Generation && action != "" && !slices.Contains(st.CompletedActions, action) && !slices.Contains(st.InterruptedActions, action) {
			s.begin(n, e.Stream, action)
		}
	case agent.EffectStop:
		if e.Final || !sameVersion || action == "" {
			return
		}
		// The config is unchanged, so this stop belongs to the restart.
		s.begin(n, e.Stream, action)
		id := n.name + "/" + e.Stream + "/" + action
		if s.stops[id]++; s.stops[id] > 1 {
			n.sim.t.Fatalf("%s: restart %s of %s is run a second time", n.label, action, e.Stream)
		}
	}
}

// begin records that a boot started a restart. No later boot may start it again.
func (s *oracle) begin(n *node, stream, action string) {
	n.sim.t.Helper()
	id := n.name + "/" + stream + "/" + action
	if by := s.begunBy[id]; by != nil && by != n.core {
		n.sim.t.Fatalf("%s: restart %s of %s was begun by an earlier boot, and is begun again", n.label, action, stream)
	}
	s.begunBy[id] = n.core
}

func (n *node) status(stream string) agent.StreamStatus {
	for _, st := range n.core.Streams() {
		if st.StreamID == stream {
			return st
		}
	}
	return agent.StreamStatus{}
}

// node checks that a machine's generations never decrease.
func (s *oracle) node(n *node) {
	n.sim.t.Helper()
	for _, st := range n.core.Streams() {
		key := n.label + "/" + st.StreamID
		if st.Accepted.Generation < s.highest[key] {
			n.sim.t.Fatalf("%s: %s went back from generation %d to %d", n.label, st.StreamID, s.highest[key], st.Accepted.Generation)
		}
		s.highest[key] = st.Accepted.Generation
		if st.Attempt != nil && st.Attempt.State == hubv1.AttemptSucceeded {
			s.reached[key] = max(s.reached[key], st.Attempt.Generation)
		}
	}
}

// check verifies all invariants.
func (sim *simulation) check() {
	sim.t.Helper()
	for _, n := range sim.nodes {
		sim.oracle.node(n)
	}
	revision := sim.hub.revision()
	if revision == sim.oracle.revision {
		return
	}
	sim.oracle.revision = revision
	names := map[string]bool{}
	for _, n := range sim.nodes {
		if !names[n.name] {
			names[n.name] = true
			sim.checkStreams(n.name)
		}
	}
	sim.checkIntents()
}

// checkStreams checks a node's streams through the operator API.
func (sim *simulation) checkStreams(node string) {
	sim.t.Helper()
	found := 0
	for _, s := range get[meta.Page[hubv1.Stream]](sim, "/api/v1/nodes/"+node+"/streams?page_size=100").Items {
		key := node + "/" + s.StreamID
		if got := sim.stream(node, s.StreamID); !reflect.DeepEqual(got, s) {
			sim.t.Fatalf("%s: get returned %s, but list returned %s", key, encode(got), encode(s))
		}
		t, declared := sim.operator.targets[key]
		if (s.Desired != nil) != declared || declared && (*s.Desired != t.desired || s.IntentID != t.intent) {
			sim.t.Fatalf("%s: desired = %+v (%s), want %+v", key, s.Desired, s.IntentID, t)
		}
		if declared {
			found++
		}
		p, reported := sim.oracle.observations[key]
		if s.Observed != nil && (!reported || s.Observed.State != p.report.State || s.Observed.Generation != p.report.Generation || s.Observed.ConfigVersion != p.report.ConfigVersion) {
			sim.t.Fatalf("%s is observed %+v, but the latest report is %+v", key, s.Observed, p.report)
		}
		if s.Convergence == hubv1.ConvergenceInSync {
			sim.checkInSync(key, &t.desired)
		}
	}
	for key := range sim.operator.targets {
		if strings.HasPrefix(key, node+"/") {
			found--
		}
	}
	if found != 0 {
		sim.t.Fatalf("declared streams of %s are missing", node)
	}
}

// checkInSync fails unless both the latest report and the engine state behind it match d.
func (sim *simulation) checkInSync(key string, d *hubv1.Desired) {
	sim.t.Helper()
	p := sim.oracle.observations[key]
	r := p.report
	completed := r.State == hubv1.StateCompleted
	if completed {
		r.State = hubv1.StateRunning
	}
	switch {
	case r.Generation != d.Generation || r.State != d.State || d.State != hubv1.StateAbsent && r.ConfigVersion != d.ConfigVersion:
		sim.t.Fatalf("%s is in_sync with %+v, but the latest report is %+v", key, d, r)
	case d.ActionID != "" && !sim.oracle.done[key+"/"+d.ActionID]:
		sim.t.Fatalf("%s is in_sync, but no report confirmed restart %s", key, d.ActionID)
	case d.State == hubv1.StateRunning && r.Error != nil:
		sim.t.Fatalf("%s is in_sync, but the latest report has the failure %+v", key, r.Error)
	case completed && behaviorOf(sim.operator.contents[d.ConfigVersion]) != finishes:
		sim.t.Fatalf("%s is in_sync and completed, but %s is not a finite job", key, d.ConfigVersion)
	case d.State == hubv1.StateRunning && !completed && (len(p.engineState.live) != 1 || p.engineState.live[0] != digestOf(sim.operator.contents[d.ConfigVersion])):
		sim.t.Fatalf("%s is in_sync with %+v (%q), but the engine state was %+v", key, d, sim.operator.contents[d.ConfigVersion], p.engineState)
	case (d.State != hubv1.StateRunning || completed) && len(p.engineState.live)+p.engineState.pending > 0:
		sim.t.Fatalf("%s is in_sync with %+v, but the engine state was %+v", key, d, p.engineState)
	}
}

func (sim *simulation) checkIntents() {
	sim.t.Helper()
	active := map[string]string{}
	now := map[string]hub.Intent{}
	sim.hub.view(func(r store.Reader) error {
		all, _, err := hub.Operations.List(r, store.Query{})
		if err != nil {
			return err
		}
		for _, o := range all {
			now[o.Name] = o.Status
		}
		return nil
	})
	for _, id := range slices.Sorted(maps.Keys(now)) {
		i := now[id]
		if i.Attempt.Active() {
			generation := fmt.Sprintf("%s/%s at %d", i.Node, i.Resource, i.Generation)
			if other := active[generation]; other != "" {
				sim.t.Fatalf("%s and %s have active attempts for one generation", other, id)
			}
			active[generation] = id
		}
		if i.Retry.Count > i.Retry.Budget {
			sim.t.Fatalf("%s was tried %d times, its budget is %d", id, i.Retry.Count, i.Retry.Budget)
		}
		before, known := sim.oracle.intents[id]
		if i.State != before.State {
			sim.tally["intent "+string(i.State)]++
		}
		if a, b := before.Attempt, i.Attempt; b != nil && (a == nil || a.State != b.State) {
			sim.tally["attempt "+string(b.State)]++
		}
		if known {
			sim.checkStep(&before, &i)
		}
	}
	sim.oracle.intents = now
}

// checkStep checks the transition between two states of an intent.
func (sim *simulation) checkStep(before, now *hub.Intent) {
	sim.t.Helper()
	if (before.State == hubv1.IntentSuperseded || before.State == hubv1.IntentCanceled) && now.State != before.State {
		sim.t.Fatalf("%s was %s, and is %s", now.ID, before.State, now.State)
	}
	if before.State != hubv1.IntentConverged && now.State == hubv1.IntentConverged {
		sim.checkInSync(hubv1.StreamName(now.Node, now.Resource), &now.Desired)
	}
	if a, b := before.Attempt, now.Attempt; a.Active() && b.ID != a.ID {
		sim.t.Fatalf("%s: attempt %s was %s when %s was begun", now.ID, a.ID, a.State, b.ID)
	}
	if now.Attempts < before.Attempts || now.Desired != before.Desired {
		sim.t.Fatalf("%s was %+v, and is %+v", now.ID, before, now)
	}
	if before.ActionDone && !now.ActionDone {
		sim.t.Fatalf("%s: ActionDone was reset", now.ID)
	}
}
