package ledger

import (
	"fmt"
	"slices"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

// fataler is implemented by testing.TB and rapid.T.
type fataler interface {
	Helper()
	Fatalf(format string, args ...any)
}

// fixture is a ledger on a real store with a manual clock.
type fixture struct {
	test   testing.TB
	fail   fataler
	store  store.Store
	ledger *Ledger
	now    time.Time
	lastID int
	config string
}

func newFixture(t testing.TB) *fixture {
	t.Helper()
	fx := &fixture{test: t, fail: t, now: time.Date(2026, 5, 28, 12, 0, 0, 0, time.UTC)}
	s := testkit.Store(t, append(hub.Kinds(), hub.Rollouts.Kind)...)
	fx.store = s
	fx.ledger = New(Config{
		Now:    func() time.Time { return fx.now },
		Jitter: func() float64 { return 0.5 },
		NewID:  func() string { fx.lastID++; return fmt.Sprintf("w%d", fx.lastID) },
	})
	fx.config = fx.publish(hubv1.EngineProcess, "command: sleep")
	return fx
}

func (fx *fixture) update(f func(store.Tx) error) {
	fx.fail.Helper()
	if err := fx.try(f); err != nil {
		fx.fail.Fatalf("%v", err)
	}
}

func (fx *fixture) try(f func(store.Tx) error) error {
	return fx.store.Update(fx.test.Context(), f)
}

func (fx *fixture) view(f func(store.Reader) error) {
	fx.fail.Helper()
	if err := fx.store.View(fx.test.Context(), f); err != nil {
		fx.fail.Fatalf("%v", err)
	}
}

func (fx *fixture) publish(engine hubv1.Engine, content string) (version string) {
	fx.fail.Helper()
	fx.update(func(tx store.Tx) error {
		c, _, err := fx.ledger.PublishConfig(tx, engine, content, "", "ann")
		if err == nil {
			version = c.Name
		}
		return err
	})
	return version
}

func (fx *fixture) tryDeclare(m Mutation) (i *hub.Intent, err error) {
	if m.Verb == "" {
		m.Verb = hubv1.VerbSetState
	}
	err = fx.try(func(tx store.Tx) (err error) {
		i, err = fx.ledger.Declare(tx, m)
		return err
	})
	return i, err
}

func (fx *fixture) declare(node, resource string, state hubv1.State) *hub.Intent {
	fx.fail.Helper()
	i, err := fx.tryDeclare(Mutation{Node: node, Resource: resource, State: state, ConfigVersion: fx.config, Principal: "ann", CorrelationID: "c-1"})
	if err != nil {
		fx.fail.Fatalf("declare: %v", err)
	}
	return i
}

func (fx *fixture) restart(node, resource string) *hub.Intent {
	fx.fail.Helper()
	i, err := fx.tryDeclare(Mutation{Node: node, Resource: resource, Verb: hubv1.VerbRestart})
	if err != nil {
		fx.fail.Fatalf("restart: %v", err)
	}
	return i
}

func (fx *fixture) cancel(id string) (i *hub.Intent, err error) {
	err = fx.try(func(tx store.Tx) (err error) {
		i, err = fx.ledger.Cancel(tx, id)
		return err
	})
	return i, err
}

func (fx *fixture) stream(node, resource string) (s *hub.Stream) {
	fx.fail.Helper()
	fx.view(func(r store.Reader) (err error) {
		s, err = fx.ledger.Stream(r, node, resource)
		return err
	})
	return s
}

func (fx *fixture) intent(id string) (i *hub.Intent) {
	fx.fail.Helper()
	fx.view(func(r store.Reader) (err error) {
		i, err = fx.ledger.Operation(r, id)
		return err
	})
	return i
}

// convergence returns a stream's convergence as "state reason".
func (fx *fixture) convergence(node, resource string) string {
	fx.fail.Helper()
	c := fx.stream(node, resource).Status.Convergence
	if c.Reason == "" {
		return string(c.State)
	}
	return string(c.State) + " " + c.Reason
}

// advanceAll does the work of the intents controller for every node.
func (fx *fixture) advanceAll() {
	fx.fail.Helper()
	var nodes *store.List
	fx.view(func(r store.Reader) (err error) {
		nodes, err = r.List(store.Query{Kind: hub.Nodes.Kind.Name})
		return err
	})
	for _, n := range nodes.Objects {
		if fx.next(n.Name).Advance {
			fx.update(func(tx store.Tx) error {
				_, err := fx.ledger.Advance(tx, n.Name)
				return err
			})
		}
	}
}

func (fx *fixture) presence(node string, p hubv1.Presence) {
	fx.fail.Helper()
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.SetPresence(tx, node, p)
		return err
	})
}

// agentStream is an agent's durable record of a stream.
type agentStream struct {
	desired     agentv1.Command
	target      hubv1.StreamTarget
	state       hubv1.State
	completed   []string
	interrupted []string
	failure     *hubv1.Failure
	healthy     string
}

// agent is a minimal correct agent: it rejects older generations and never repeats an action.
type agent struct {
	fx   *fixture
	id   string
	cred string
	boot hub.Boot
	seq  int64

	disk    map[string]*agentStream
	results map[string]agentv1.AttemptReport
	// ran counts executions per action, and survives disk loss.
	ran map[string]int
	// broken, if set, makes every start fail.
	broken *hubv1.Failure
	// unproved keeps a version from proving healthy as soon as it runs.
	unproved bool
}

func (fx *fixture) register(id string) (token string) {
	fx.fail.Helper()
	token, e := fx.ledger.NewEnrollment(0)
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.RegisterNode(tx, id, nil, e)
		return err
	})
	return token
}

// agent registers and enrolls a node without reporting.
func (fx *fixture) agent(id string) *agent {
	fx.fail.Helper()
	a := &agent{fx: fx, id: id, ran: map[string]int{}}
	a.enroll(fx.register(id))
	return a
}

// enroll enrolls the agent with an empty disk.
func (a *agent) enroll(token string) {
	a.fx.fail.Helper()
	a.disk, a.results = map[string]*agentStream{}, map[string]agentv1.AttemptReport{}
	a.fx.lastID++
	a.boot, a.seq = hub.Boot{ID: fmt.Sprintf("%s-%d", a.id, a.fx.lastID), Seq: 1}, 0
	a.fx.update(func(tx store.Tx) error {
		n, err := a.fx.ledger.Enroll(tx, &agentv1.EnrollRequest{
			NodeID: a.id, EnrollmentToken: token, PublicKey: a.boot.ID, BootID: a.boot.ID, BootSeq: a.boot.Seq,
		})
		if err == nil {
			a.cred = n.Status.Credential.ID
		}
		return err
	})
}

func (a *agent) loseDisk() {
	a.fx.fail.Helper()
	token, e := a.fx.ledger.NewEnrollment(0)
	a.fx.update(func(tx store.Tx) error {
		_, err := a.fx.ledger.RenewEnrollment(tx, a.id, e)
		return err
	})
	a.enroll(token)
}

func (a *agent) reboot() {
	a.fx.fail.Helper()
	a.fx.lastID++
	a.boot, a.seq = hub.Boot{ID: fmt.Sprintf("%s-%d", a.id, a.fx.lastID), Seq: a.boot.Seq + 1}, 0
	a.fx.update(func(tx store.Tx) error {
		_, err := a.fx.ledger.NewBoot(tx, a.id, a.cred, BootInfo{Boot: a.boot})
		return err
	})
}

// report builds the next report.
func (a *agent) report(full bool) *agentv1.Report {
	a.seq++
	r := &agentv1.Report{BootID: a.boot.ID, BootSeq: a.boot.Seq, ReportSeq: a.seq, Full: full}
	for id, t := range a.disk {
		r.Streams = append(r.Streams, agentv1.StreamReport{
			StreamID: id, State: t.state, Generation: t.desired.Generation, ConfigVersion: t.desired.ConfigVersion,
			CompletedActions: slices.Clone(t.completed), InterruptedActions: slices.Clone(t.interrupted), Error: t.failure,
			HealthyConfigVersion: t.healthy, Target: t.target,
		})
	}
	for _, result := range a.results {
		r.Attempts = append(r.Attempts, result)
	}
	return r
}

// send delivers a report and, on success, forgets the attempt results in it.
func (a *agent) send(r *agentv1.Report) (out Outcome, err error) {
	err = a.fx.try(func(tx store.Tx) (err error) {
		out, err = a.fx.ledger.Report(tx, a.id, r)
		return err
	})
	if err == nil {
		for _, sent := range r.Attempts {
			if a.results[sent.AttemptID] == sent {
				delete(a.results, sent.AttemptID)
			}
		}
	}
	return out, err
}

func (a *agent) sendReport(full bool) Outcome {
	a.fx.fail.Helper()
	out, err := a.send(a.report(full))
	if err != nil {
		a.fx.fail.Fatalf("report: %v", err)
	}
	return out
}

func (a *agent) poll() (commands []agentv1.Command, fullRequired bool) {
	a.fx.fail.Helper()
	a.fx.update(func(tx store.Tx) (err error) {
		commands, fullRequired, err = a.fx.ledger.Dispatch(tx, a.id, a.boot, 100)
		return err
	})
	return commands, fullRequired
}

// accept stores or rejects a command.
func (a *agent) accept(c agentv1.Command) {
	t := a.disk[c.StreamID]
	if t != nil && c.Generation < t.desired.Generation {
		a.results[c.AttemptID] = agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptFailed, Failure: &hubv1.Failure{Class: hubv1.ClassIncompatible, Code: "stale_generation"}}
		return
	}
	if t == nil {
		t = &agentStream{}
		a.disk[c.StreamID] = t
	}
	t.desired, t.state, t.failure = c, hubv1.StateStarting, nil
	t.target = hubv1.StreamTarget{State: c.State, ConfigVersion: c.ConfigVersion, ConfigDigest: c.Digest}
	a.results[c.AttemptID] = agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptAcknowledged}
}

// apply executes the accepted commands.
func (a *agent) apply() {
	for _, t := range a.disk {
		if t.state != hubv1.StateStarting {
			continue
		}
		if id := t.desired.ActionID; id != "" && !slices.Contains(t.completed, id) && !slices.Contains(t.interrupted, id) {
			a.ran[id]++
			t.completed = append(t.completed, id)
		}
		result := agentv1.AttemptReport{AttemptID: t.desired.AttemptID, State: hubv1.AttemptSucceeded}
		if t.state, t.failure = t.desired.State, nil; a.broken != nil && t.state == hubv1.StateRunning {
			t.state, t.failure = hubv1.StateFailed, a.broken
			result.State, result.Failure = hubv1.AttemptFailed, a.broken
		}
		if t.state == hubv1.StateRunning && !a.unproved {
			t.healthy = t.desired.ConfigVersion
		}
		a.results[t.desired.AttemptID] = result
	}
}

// work polls, accepts, applies and reports once.
func (a *agent) work() {
	a.fx.fail.Helper()
	commands, full := a.poll()
	for _, c := range commands {
		a.accept(c)
	}
	a.apply()
	a.sendReport(full)
}

// online returns an agent that has sent a full report.
func (fx *fixture) online(id string) *agent {
	fx.fail.Helper()
	a := fx.agent(id)
	a.sendReport(true)
	return a
}
