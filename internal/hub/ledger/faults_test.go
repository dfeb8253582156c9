package ledger

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"pgregory.net/rapid"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/property"
)

// TestRandomFaults interleaves random operator, node and network events. It checks invariants after
// each step, and convergence once the faults stop.
func TestRandomFaults(t *testing.T) {
	fx := newFixture(t)
	runs := 0
	property.Check(t, func(rt *rapid.T) {
		runs++
		fx.fail = rt
		defer func() { fx.fail = t }()
		s := newFaultRun(rt, fx, fmt.Sprintf("node-%d", runs))
		for range rapid.IntRange(5, 40).Draw(rt, "steps") {
			s.step()
			s.check()
		}
		s.settle()
	})
}

var resources = []string{"orders", "payments"}

// faultRun is the state of one randomized run against one node.
type faultRun struct {
	*rapid.T
	fx *fixture
	a  *agent
	// Messages in flight, which may arrive late or never.
	commands []agentv1.Command
	reports  []*agentv1.Report
	// known holds the latest accepted report of each stream.
	known map[string]agentv1.StreamReport
	// completed holds the actions that were reported as completed.
	completed map[string]bool
	// sent holds the highest generation dispatched for each stream.
	sent map[string]int64
	// ended holds the intents that reached a final state.
	ended map[string]hubv1.IntentState
	// newest identifies the latest accepted report.
	newest hub.Cursor
}

func newFaultRun(t *rapid.T, fx *fixture, node string) *faultRun {
	s := &faultRun{
		T: t, fx: fx, a: fx.agent(node), known: map[string]agentv1.StreamReport{}, completed: map[string]bool{},
		sent: map[string]int64{}, ended: map[string]hubv1.IntentState{},
	}
	if rapid.Bool().Draw(t, "running") {
		for _, r := range resources {
			fx.declare(node, r, hubv1.StateRunning)
		}
		s.deliver(s.a.report(true))
		s.round()
	}
	return s
}

// round polls, applies the commands and reports, without faults.
func (s *faultRun) round() {
	commands, full := s.a.poll()
	s.checkCommands(commands)
	for _, c := range commands {
		s.a.accept(c)
	}
	s.a.apply()
	s.deliver(s.a.report(full))
}

func (s *faultRun) resource() string { return rapid.SampledFrom(resources).Draw(s.T, "resource") }

func (s *faultRun) step() {
	switch what := rapid.SampledFrom([]string{
		"declare", "declare", "restart", "restart", "restart", "cancel", "poll", "poll", "poll", "lose command", "late command", "late command", "act", "act",
		"report", "report", "full report", "lose report", "round", "round", "late report", "time", "time", "offline", "reboot", "lose disk", "break", "repair",
	}).Draw(s.T, "what"); what {
	case "declare":
		s.fx.declare(s.a.id, s.resource(), rapid.SampledFrom([]hubv1.State{hubv1.StateRunning, hubv1.StateRunning, hubv1.StateStopped, hubv1.StateAbsent}).Draw(s.T, "state"))
	case "restart":
		_, err := s.fx.tryDeclare(Mutation{Node: s.a.id, Resource: s.resource(), Verb: hubv1.VerbRestart})
		var missing *hub.NotFoundError
		if err != nil && !errors.Is(err, hub.ErrNotRunning) && !errors.As(err, &missing) {
			s.Fatalf("restart: %v", err)
		}
	case "cancel":
		if st := s.stream(s.resource()); st != nil && st.Spec.IntentID != "" {
			_, err := s.fx.cancel(st.Spec.IntentID)
			var terminal *hub.TerminalError
			if err != nil && !errors.As(err, &terminal) {
				s.Fatalf("cancel: %v", err)
			}
		}
	case "poll":
		commands, _ := s.a.poll()
		s.checkCommands(commands)
		if rapid.Bool().Draw(s.T, "arrives") {
			for _, c := range commands {
				s.a.accept(c)
			}
		}
		s.commands = append(s.commands, commands...)
	case "late command":
		if n := len(s.commands); n > 0 {
			s.a.accept(s.commands[rapid.IntRange(0, n-1).Draw(s.T, "which")])
		}
	case "round":
		s.round()
	case "lose command":
		s.commands = nil
	case "act":
		s.a.apply()
	case "report", "full report":
		s.deliver(s.a.report(what == "full report"))
	case "lose report":
		s.reports = append(s.reports, s.a.report(rapid.Bool().Draw(s.T, "full")))
	case "late report":
		if n := len(s.reports); n > 0 {
			s.deliver(s.reports[rapid.IntRange(0, n-1).Draw(s.T, "which")])
		}
	case "time":
		s.advance(time.Duration(rapid.IntRange(1, 150).Draw(s.T, "seconds")) * time.Second)
	case "offline":
		s.fx.presence(s.a.id, hubv1.PresenceOffline)
	case "reboot":
		s.crash()
		s.a.reboot()
	case "lose disk":
		s.crash()
		s.a.loseDisk()
		s.reports = nil
	case "break":
		s.a.broken = &hubv1.Failure{Class: hubv1.ClassTransient, Code: "start_failed", Message: "no"}
	case "repair":
		s.a.broken = nil
	}
}

// crash kills the agent. Commands in flight are lost, and a started action may have run.
func (s *faultRun) crash() {
	s.commands = nil
	for _, t := range s.a.disk {
		id := t.desired.ActionID
		begun := t.state == hubv1.StateStarting && id != "" && !slices.Contains(t.completed, id) && !slices.Contains(t.interrupted, id)
		if begun && rapid.Bool().Draw(s.T, "begun") {
			s.a.ran[id]++
			t.interrupted = append(t.interrupted, id)
		}
	}
}

func (s *faultRun) advance(d time.Duration) {
	s.fx.now = s.fx.now.Add(d)
	s.fx.advanceAll()
}

func (s *faultRun) checkCommands(commands []agentv1.Command) {
	for _, c := range commands {
		if c.Generation < s.sent[c.StreamID] {
			s.Fatalf("%s was sent generation %d after %d", c.StreamID, c.Generation, s.sent[c.StreamID])
		}
		s.sent[c.StreamID] = c.Generation
		i := s.fx.intent(c.IntentID)
		if !i.InProgress() || i.AwaitingReportSince != nil || i.Attempt.ID != c.AttemptID || !i.Attempt.Active() {
			s.Fatalf("sent %+v of %+v", c, i)
		}
		if s.stream(c.StreamID).Spec.IntentID != c.IntentID {
			s.Fatalf("sent %+v, which is not the current intent", c)
		}
	}
}

// deliver sends a report and records it if accepted. It emulates the server's in-memory cursor.
func (s *faultRun) deliver(r *agentv1.Report) {
	cursor := hub.Cursor{Boot: hub.Boot{ID: r.BootID, Seq: r.BootSeq}, ReportSeq: r.ReportSeq}
	if cursor.Boot == s.newest.Boot && cursor.ReportSeq <= s.newest.ReportSeq {
		return
	}
	_, err := s.a.send(r)
	var stale *hub.StaleReportError
	switch {
	case errors.As(err, &stale) || errors.Is(err, hub.ErrFullReportRequired):
		return
	case err != nil:
		s.Fatalf("report: %v", err)
	}
	s.newest = cursor
	if r.Full {
		s.known = map[string]agentv1.StreamReport{}
	}
	for _, sr := range r.Streams {
		s.known[sr.StreamID] = sr
		for _, id := range sr.CompletedActions {
			s.completed[id] = true
		}
	}
}

// stream returns the stored stream, or nil.
func (s *faultRun) stream(resource string) *hub.Stream {
	var st *hub.Stream
	s.fx.view(func(r store.Reader) (err error) {
		st, err = hub.Streams.Get(r, hubv1.StreamName(s.a.id, resource))
		if errors.Is(err, store.ErrNotFound) {
			st, err = nil, nil
		}
		return err
	})
	return st
}

// check verifies the invariants.
func (s *faultRun) check() {
	for id, times := range s.a.ran {
		if times > 1 {
			s.Fatalf("action %s ran %d times", id, times)
		}
	}
	s.fx.view(func(r store.Reader) error {
		streams, _, err := hub.Streams.List(r, store.Query{Prefix: s.a.id + "/"})
		if err != nil {
			return err
		}
		for _, st := range streams {
			s.checkStream(r, st)
		}
		own := labels.SelectorFromValidatedSet(labels.Set{hub.LabelNode: s.a.id})
		operations, _, err := hub.Operations.List(r, store.Query{Selector: own})
		for _, o := range operations {
			s.checkIntent(r, &o.Status)
		}
		return err
	})
}

func (s *faultRun) checkStream(r store.Reader, st *hub.Stream) {
	resource := strings.TrimPrefix(st.Name, s.a.id+"/")
	if st.Labels[hub.LabelConvergence] != string(st.Status.Convergence.State) {
		s.Fatalf("label %q of %+v", st.Labels[hub.LabelConvergence], st.Status)
	}
	owner, err := r.Claimed(claimAttempt, st.Name)
	if errors.Is(err, store.ErrNotFound) {
		owner = ""
	} else if err != nil {
		s.Fatalf("%v", err)
	}
	if owner != st.Status.AttemptID {
		s.Fatalf("%s is claimed by %q, its active attempt is %q", st.Name, owner, st.Status.AttemptID)
	}
	if st.Status.Convergence.State != hubv1.ConvergenceInSync {
		return
	}
	reported, d := s.known[resource], st.Spec.Desired
	if reported.State == "" {
		reported.State = hubv1.StateAbsent
	}
	if !hub.Satisfies(d, observed(&reported), s.completed[d.ActionID]) {
		s.Fatalf("%s is in sync: desired %+v, reported %+v", st.Name, d, reported)
	}
}

func (s *faultRun) checkIntent(r store.Reader, i *hub.Intent) {
	if prev, ended := s.ended[i.ID]; ended && i.State != prev {
		s.Fatalf("%s was %s and is %s", i.ID, prev, i.State)
	}
	if i.State == hubv1.IntentSuperseded || i.State == hubv1.IntentCanceled {
		s.ended[i.ID] = i.State
	}
	st, err := hub.Streams.Get(r, hubv1.StreamName(i.Node, i.Resource))
	if err != nil {
		s.Fatalf("%v", err)
	}
	current := st.Spec.IntentID == i.ID
	if !current && (i.InProgress() || i.State == hubv1.IntentBlocked) {
		s.Fatalf("%s is %s and not the current intent", i.ID, i.State)
	}
	if current && (i.State != st.Status.IntentState || i.Attempt.Active() != (st.Status.AttemptID != "")) {
		s.Fatalf("%s is %s with attempt %+v, but stream status is %+v", i.ID, i.State, i.Attempt, st.Status)
	}
}

// settle stops the faults and checks that every stream converges or is blocked for a valid reason.
func (s *faultRun) settle() {
	s.a.broken = nil
	for _, c := range s.commands {
		s.a.accept(c)
	}
	for _, r := range s.reports {
		s.deliver(r)
	}
	if s.a.boot.Seq > 0 {
		s.deliver(s.a.report(true))
	}
	for range 8 {
		s.round()
		s.check()
		s.advance(hub.RetryMax)
		s.deliver(s.a.report(true))
	}
	for _, resource := range resources {
		st := s.stream(resource)
		if st == nil || st.Spec.Desired == nil {
			continue
		}
		switch c := st.Status.Convergence; {
		case c.State == hubv1.ConvergenceInSync:
		case c.State == hubv1.ConvergenceBlocked && (c.Reason == hubv1.ReasonCanceled || c.Reason == "action_interrupted" || c.Reason == "retry_budget_exhausted"):
		default:
			s.Fatalf("%s does not converge: %+v, desired %+v, reported %+v, intent %+v", st.Name, c, st.Spec.Desired, s.known[resource], s.fx.intent(st.Spec.IntentID))
		}
	}
}
