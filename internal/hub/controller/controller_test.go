package controller_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/controller"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// fixture runs the controllers on a real store and ledger with a manual clock.
type fixture struct {
	t        *testing.T
	clock    *testkit.Clock
	store    store.Store
	ledger   *ledger.Ledger
	presence *presence.Registry
	registry *prometheus.Registry
	*controller.Set
}

func newFixture(t *testing.T) *fixture {
	t.Helper()
	s := testkit.Store(t, append(hub.Kinds(), hub.Rollouts.Kind)...)
	p := &fixture{t: t, clock: testkit.NewClock(time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC)), store: s, registry: prometheus.NewPedanticRegistry()}
	p.ledger = ledger.New(ledger.Config{Now: p.clock.Now, Jitter: func() float64 { return 0 }})
	p.presence = presence.New(p.clock.Now)
	var err error
	if p.Set, err = controller.New(controller.Config{
		Store: s, Ledger: p.ledger, Presence: p.presence, Logger: slog.New(slog.DiscardHandler), Registry: p.registry, Now: p.clock.Now,
	}); err != nil {
		t.Fatal(err)
	}
	return p
}

func (p *fixture) update(f func(store.Tx) error) {
	p.t.Helper()
	if err := p.store.Update(p.t.Context(), f); err != nil {
		p.t.Fatal(err)
	}
}

func (p *fixture) node(name string) *hub.Node {
	p.t.Helper()
	var n *hub.Node
	if err := p.store.View(p.t.Context(), func(r store.Reader) (err error) {
		n, err = hub.Nodes.Get(r, name)
		return err
	}); err != nil {
		p.t.Fatal(err)
	}
	return n
}

func (p *fixture) intent(id string) *hub.Intent {
	p.t.Helper()
	var i *hub.Intent
	if err := p.store.View(p.t.Context(), func(r store.Reader) (err error) {
		i, err = p.ledger.Operation(r, id)
		return err
	}); err != nil {
		p.t.Fatal(err)
	}
	return i
}

// agent calls the ledger the way the agent API does.
type agent struct {
	p    *fixture
	name string
	uid  string
	boot hub.Boot
	seq  int64
}

func (p *fixture) online(name string) *agent {
	p.t.Helper()
	a := &agent{p: p, name: name, boot: hub.Boot{ID: "boot-" + name, Seq: 1}}
	token, e := p.ledger.NewEnrollment(0)
	p.update(func(tx store.Tx) error {
		if _, err := p.ledger.RegisterNode(tx, name, nil, e); err != nil {
			return err
		}
		n, err := p.ledger.Enroll(tx, &agentv1.EnrollRequest{
			NodeID: name, EnrollmentToken: token, ProtocolVersion: agentv1.ProtocolVersion, PublicKey: "key-" + name, BootID: a.boot.ID, BootSeq: 1,
		})
		if err == nil {
			a.uid = n.UID
		}
		return err
	})
	a.report(agentv1.Report{Full: true})
	return a
}

func (a *agent) report(r agentv1.Report) {
	a.p.t.Helper()
	a.seq++
	r.BootID, r.BootSeq, r.ReportSeq = a.boot.ID, a.boot.Seq, a.seq
	in, err := a.p.presence.LockReports(a.p.t.Context(), a.name, a.uid)
	if err != nil {
		a.p.t.Fatal(err)
	}
	defer in.Close()
	a.p.update(func(tx store.Tx) error {
		_, err := a.p.ledger.Report(tx, a.name, &r)
		return err
	})
	in.Accept(&r)
}

func (a *agent) dispatch() []agentv1.Command {
	a.p.t.Helper()
	var out []agentv1.Command
	a.p.update(func(tx store.Tx) (err error) {
		out, _, err = a.p.ledger.Dispatch(tx, a.name, a.boot, 100)
		return err
	})
	return out
}

func (p *fixture) declare(node, stream string, state hubv1.State) *hub.Intent {
	p.t.Helper()
	var out *hub.Intent
	p.update(func(tx store.Tx) error {
		c, _, err := p.ledger.PublishConfig(tx, hubv1.EngineProcess, "command: [true]", "", "ann")
		if err != nil {
			return err
		}
		out, err = p.ledger.Declare(tx, ledger.Mutation{
			Node: node, Resource: stream, Verb: hubv1.VerbSetState, State: state, ConfigVersion: c.Name, Principal: "ann",
		})
		return err
	})
	return out
}

func reconciled(t *testing.T, r reconcile.Reconciler, key string) reconcile.Result {
	t.Helper()
	out, err := r.Reconcile(t.Context(), key)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// woken reports whether the poll was woken since the last call.
func woken(p *presence.Poll) bool {
	select {
	case <-p.Wake():
		return true
	default:
		return false
	}
}

func TestExpiredLeaseIsAmbiguous(t *testing.T) {
	p := newFixture(t)
	a := p.online("node-a")
	i := p.declare("node-a", "orders", hubv1.StateRunning)
	a.dispatch()
	poll := p.presence.Poll("node-a", a.uid)
	for p.intent(i.ID).Attempt.Active() {
		after := reconciled(t, p.Intents, "node-a").After
		if p.intent(i.ID).Attempt.Active() && (after <= 0 || after > hub.DispatchLease) {
			t.Fatalf("active attempt requeued after %v", after)
		}
		if p.clock.Advance(after); p.clock.Now().After(i.CreatedAt.Add(hub.DispatchLease + time.Second)) {
			t.Fatal("lease did not expire")
		}
	}
	if got := p.intent(i.ID); got.Attempt.State != hubv1.AttemptAmbiguous || got.AwaitingReportSince == nil {
		t.Errorf("%+v", got.Attempt)
	}
	if !woken(poll) {
		t.Error("poll was not woken to request a full report")
	}
	if again := a.dispatch(); len(again) != 0 {
		t.Errorf("dispatched before a full report: %+v", again)
	}
}

func TestRetryWakesPoll(t *testing.T) {
	p := newFixture(t)
	a := p.online("node-a")
	i := p.declare("node-a", "orders", hubv1.StateRunning)
	c := a.dispatch()[0]
	a.report(agentv1.Report{Attempts: []agentv1.AttemptReport{{
		AttemptID: c.AttemptID, State: hubv1.AttemptFailed, Failure: &hubv1.Failure{Class: hubv1.ClassTransient, Code: "start_failed", Message: "no"},
	}}})
	due := p.intent(i.ID).Retry.NextAt
	if due == nil {
		t.Fatalf("%+v", p.intent(i.ID))
	}
	poll := p.presence.Poll("node-a", a.uid)
	after := reconciled(t, p.Intents, "node-a").After
	if want := due.Sub(p.clock.Now()); after != want || woken(poll) {
		t.Fatalf("requeued after %v, want %v", after, want)
	}
	p.clock.Advance(after)
	reconciled(t, p.Intents, "node-a")
	if !woken(poll) || len(a.dispatch()) != 1 {
		t.Error("the retry is not sent")
	}
}

func TestIdleNodeIsNotRequeued(t *testing.T) {
	p := newFixture(t)
	a := p.online("node-a")
	i := p.declare("node-a", "orders", hubv1.StateRunning)
	a.dispatch()
	a.report(agentv1.Report{Streams: []agentv1.StreamReport{{StreamID: "orders", State: hubv1.StateRunning, Generation: 1, ConfigVersion: i.Desired.ConfigVersion}}})
	for _, id := range []string{"node-a", "node-b"} {
		if after := reconciled(t, p.Intents, id).After; after != 0 {
			t.Errorf("%s requeued after %v", id, after)
		}
	}
}

func TestHeartbeatTimeout(t *testing.T) {
	p := newFixture(t)
	a := p.online("node-a")
	p.clock.Advance(30 * time.Second)
	if after := reconciled(t, p.Nodes, "node-a").After; after != 15*time.Second {
		t.Errorf("requeued after %v, want 15s", after)
	}
	a.report(agentv1.Report{}) // a heartbeat
	p.clock.Advance(15 * time.Second)
	if after := reconciled(t, p.Nodes, "node-a").After; after != 30*time.Second || p.node("node-a").Status.Presence != hubv1.PresenceOnline {
		t.Errorf("after a heartbeat: %v, %s", after, p.node("node-a").Status.Presence)
	}
	p.clock.Advance(30 * time.Second)
	if after := reconciled(t, p.Nodes, "node-a").After; after != 0 || p.node("node-a").Status.Presence != hubv1.PresenceOffline {
		t.Errorf("after heartbeat timeout: %v, %s", after, p.node("node-a").Status.Presence)
	}
	a.report(agentv1.Report{})
	if got := p.node("node-a").Status.Presence; got != hubv1.PresenceOnline {
		t.Errorf("after reconnecting: %s", got)
	}
}

func TestHeartbeatGraceAfterRestart(t *testing.T) {
	p := newFixture(t)
	p.online("node-a")
	p.clock.Advance(24 * time.Hour) // server downtime
	p.presence = presence.New(p.clock.Now)
	nodes := &controller.Nodes{Config: p.Nodes.Config}
	nodes.Presence = p.presence
	if after := reconciled(t, nodes, "node-a").After; after != hub.OfflineAfter || p.node("node-a").Status.Presence != hubv1.PresenceOnline {
		t.Fatalf("%v, %s", after, p.node("node-a").Status.Presence)
	}
	p.clock.Advance(hub.OfflineAfter)
	reconciled(t, nodes, "node-a")
	if got := p.node("node-a").Status.Presence; got != hubv1.PresenceOffline {
		t.Errorf("%s", got)
	}
}

func TestPendingNodeStaysPending(t *testing.T) {
	p := newFixture(t)
	_, e := p.ledger.NewEnrollment(0)
	p.update(func(tx store.Tx) error {
		_, err := p.ledger.RegisterNode(tx, "node-a", nil, e)
		return err
	})
	p.clock.Advance(time.Hour)
	if after := reconciled(t, p.Nodes, "node-a").After; after != 0 || p.node("node-a").Status.Presence != hubv1.PresencePending {
		t.Errorf("%v, %s", after, p.node("node-a").Status.Presence)
	}
}

func TestConflictExpires(t *testing.T) {
	p := newFixture(t)
	a := p.online("node-a")
	note := func() {
		p.update(func(tx store.Tx) error {
			_, err := p.ledger.RecordConflict(tx, "node-a", "two agents")
			return err
		})
	}
	note()
	for range 3 {
		p.clock.Advance(4 * time.Minute)
		a.report(agentv1.Report{})
		note()
		reconciled(t, p.Nodes, "node-a")
		if len(p.node("node-a").Status.Conditions) != 1 {
			t.Fatal("conflict cleared too early")
		}
	}
	p.clock.Advance(10 * time.Minute)
	a.report(agentv1.Report{})
	reconciled(t, p.Nodes, "node-a")
	if c := p.node("node-a").Status.Conditions; len(c) != 0 {
		t.Errorf("%+v", c)
	}
}

// settle advances virtual time past the debounce periods and waits until the controllers are idle.
func settle() {
	<-time.After(5 * time.Second)
	synctest.Wait()
}

// run starts the controllers and returns once they are idle. It requires a synctest bubble.
func (p *fixture) run() {
	p.t.Helper()
	m := reconcile.New(p.store, slog.New(slog.DiscardHandler), p.registry)
	if err := p.Add(m); err != nil {
		p.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(p.t.Context())
	var wg sync.WaitGroup
	for _, f := range []func(context.Context) error{m.Run, p.Run} {
		wg.Go(func() {
			if err := f(ctx); err != nil {
				p.t.Error(err)
			}
		})
	}
	p.t.Cleanup(func() { cancel(); wg.Wait() })
	settle()
}

func (p *fixture) exists(name string) bool {
	p.t.Helper()
	err := p.store.View(p.t.Context(), func(r store.Reader) error {
		_, err := hub.Nodes.Get(r, name)
		return err
	})
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		p.t.Fatal(err)
	}
	return err == nil
}

func TestDeletionWaitsForStreams(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		p := newFixture(t)
		p.run()
		a := p.online("node-a")
		for i := range 3 {
			p.declare("node-a", fmt.Sprintf("s-%d", i), hubv1.StateRunning)
		}
		a.dispatch()
		p.update(func(tx store.Tx) error {
			gone, err := p.ledger.DeleteNode(tx, ledger.Deletion{Node: "node-a", Principal: "ann"})
			if gone {
				t.Error("node with streams was removed immediately")
			}
			return err
		})
		poll := p.presence.Poll("node-a", a.uid)
		for i := range 3 {
			settle()
			if !p.exists("node-a") {
				t.Fatalf("node removed with only %d of 3 streams absent", i)
			}
			a.report(agentv1.Report{Streams: []agentv1.StreamReport{{StreamID: fmt.Sprintf("s-%d", i), State: hubv1.StateAbsent, Generation: 2}}})
		}
		settle()
		if stored, known := p.exists("node-a"), p.presence.Has("node-a", a.uid); stored || known {
			t.Errorf("the deleted node remains: in the store %t, in the presence registry %t", stored, known)
		}
		if !woken(poll) {
			t.Error("poll of the deleted node was not woken")
		}
	})
}

func TestDeletionSurvivesCancellation(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		p := newFixture(t)
		a := p.online("node-a")
		p.declare("node-a", "orders", hubv1.StateRunning)
		a.dispatch()
		p.update(func(tx store.Tx) error {
			_, err := p.ledger.SetPresence(tx, "node-a", hubv1.PresenceOffline) // offline nodes are not requeued
			return err
		})
		p.update(func(tx store.Tx) error {
			_, err := p.ledger.DeleteNode(tx, ledger.Deletion{Node: "node-a", Principal: "ann"})
			return err
		})
		stream := func() (s *hub.Stream) {
			t.Helper()
			if err := p.store.View(t.Context(), func(r store.Reader) (err error) {
				s, err = hub.Streams.Get(r, hubv1.StreamName("node-a", "orders"))
				return err
			}); err != nil {
				t.Fatal(err)
			}
			return s
		}
		p.run()
		leaving := stream().Spec.IntentID
		p.update(func(tx store.Tx) error {
			_, err := p.ledger.Cancel(tx, leaving)
			return err
		})
		wait.Until(t, "the stream to be declared absent again", func() (*hub.Stream, bool) {
			s := stream()
			return s, s.Spec.IntentID != leaving && s.Spec.Desired.State == hubv1.StateAbsent && s.Status.IntentState == hubv1.IntentAccepted
		})
	})
}

func TestWriteWakesOnlyItsNode(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		p := newFixture(t)
		a, b := p.online("node-a"), p.online("node-b")
		p.run()
		pollA, pollB := p.presence.Poll("node-a", a.uid), p.presence.Poll("node-b", b.uid)
		p.declare("node-a", "orders", hubv1.StateRunning)
		synctest.Wait()
		if !woken(pollA) {
			t.Fatal("the poll was not woken")
		}
		if woken(pollB) {
			t.Error("another node's poll was woken")
		}
	})
}

func TestMetrics(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		p := newFixture(t)
		p.run()
		a := p.online("node-a")
		done := p.declare("node-a", "done", hubv1.StateRunning)
		p.declare("node-a", "waits", hubv1.StateRunning)
		failing := p.declare("node-a", "fails", hubv1.StateRunning)
		var attempts []agentv1.AttemptReport
		for _, c := range a.dispatch() {
			switch c.IntentID {
			case done.ID:
				attempts = append(attempts, agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptSucceeded})
			case failing.ID:
				attempts = append(attempts, agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptFailed,
					Failure: &hubv1.Failure{Class: hubv1.ClassTransient, Code: "start_failed", Message: "no"}})
			}
		}
		p.clock.Advance(3 * time.Second)
		a.report(agentv1.Report{Attempts: attempts, Streams: []agentv1.StreamReport{
			{StreamID: "done", State: hubv1.StateRunning, Generation: 1, ConfigVersion: done.Desired.ConfigVersion},
		}})
		p.clock.Advance(20 * time.Second)
		want := map[string]float64{
			"attempts_total failed": 1, "attempts_total succeeded": 1,
			"intents accepted": 0, "intents blocked": 0, "intents converging": 1, "intents retrying": 1,
			"intents_ended_total converged": 1, "outbox_depth": 1, "convergence_seconds": 1, "command_seconds": 2,
			"nodes offline": 0, "nodes online": 1, "nodes pending": 0, "identity_conflicts": 0, "polls": 0, "report_age_max_seconds": 20,
			"streams applying": 1, "streams blocked": 0, "streams degraded": 1, "streams in_sync": 1, "streams pending": 0, "streams unknown": 0,
		}
		settle()
		if diff := cmp.Diff(want, p.metrics()); diff != "" {
			t.Errorf("metrics (-want +got):\n%s", diff)
		}
	})
}

// metrics returns the Hub's metrics by name and label value. Histograms yield their count.
func (p *fixture) metrics() map[string]float64 {
	p.t.Helper()
	return testkit.Metrics(p.t, p.registry, "freehold_hub_")
}

func TestJanitorDeletesExpiredOperations(t *testing.T) {
	p := newFixture(t)
	a := p.online("node-a")
	var ids []string
	for g := range 3 {
		i := p.declare("node-a", "orders", hubv1.StateRunning)
		ids = append(ids, i.ID)
		a.dispatch()
		a.report(agentv1.Report{Streams: []agentv1.StreamReport{{
			StreamID: "orders", State: hubv1.StateRunning, Generation: int64(g + 1), ConfigVersion: i.Desired.ConfigVersion,
		}}})
	}
	p.clock.Advance(29 * 24 * time.Hour)
	if after := reconciled(t, p.Janitor, "retention").After; after <= 0 {
		t.Error("janitor did not requeue itself")
	}
	if n := p.operations(); n != 3 {
		t.Fatalf("got %d operations before expiry, want 3", n)
	}
	p.clock.Advance(2 * 24 * time.Hour)
	reconciled(t, p.Janitor, "retention")
	if n := p.operations(); n != 1 {
		t.Errorf("%d operations are left", n)
	}
	if got := p.intent(ids[2]).State; got != hubv1.IntentConverged {
		t.Errorf("the current intent is %s", got)
	}
}

func TestJanitorDeletesUnusedConfigs(t *testing.T) {
	p := newFixture(t)
	p.update(func(tx store.Tx) error {
		for i := range 1001 { // more than one batch
			if _, _, err := p.Janitor.Ledger.PublishConfig(tx, hubv1.EngineProcess, fmt.Sprint("command: job-", i), "", "ann"); err != nil {
				return err
			}
		}
		return nil
	})
	for _, kept := range []bool{true, true, false} {
		reconciled(t, p.Janitor, "retention")
		p.update(func(tx store.Tx) error {
			unused, errBlobs := tx.Blobs("hub/unused-configs/")
			_, configs, errConfigs := hub.Configs.List(tx, store.Query{Limit: 1})
			if (configs > 0) != kept || len(unused) != configs {
				t.Errorf("%d config versions, %d of them marked; want them kept: %t", configs, len(unused), kept)
			}
			return errors.Join(errBlobs, errConfigs)
		})
		p.clock.Advance(16 * 24 * time.Hour)
	}
}

func (p *fixture) operations() int {
	p.t.Helper()
	n := 0
	if err := p.store.View(p.t.Context(), func(r store.Reader) error {
		_, total, err := hub.Operations.List(r, store.Query{Limit: 1})
		n = total
		return err
	}); err != nil {
		p.t.Fatal(err)
	}
	return n
}
