package ledger

import (
	"errors"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

func (fx *fixture) expect(node, resource, convergence string) {
	fx.fail.Helper()
	if got := fx.convergence(node, resource); got != convergence {
		fx.fail.Fatalf("convergence is %q, want %q", got, convergence)
	}
}

func (fx *fixture) expectState(id string, s hubv1.IntentState) {
	fx.fail.Helper()
	if i := fx.intent(id); i.State != s {
		fx.fail.Fatalf("%s is %s, want %s (%+v)", id, i.State, s, i.Failure)
	}
}

func TestStreamConverges(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	i := fx.declare("n", "orders", hubv1.StateRunning)
	if i.ID != "intent-1-1" || i.Generation != 1 || i.Convergence.State != hubv1.ConvergencePending || i.CorrelationID != "c-1" {
		t.Fatalf("accepted as %+v", i)
	}
	commands, full := a.poll()
	if len(commands) != 1 || full {
		t.Fatalf("polled %+v, full %v", commands, full)
	}
	c := commands[0]
	if c.IntentID != i.ID || c.Generation != 1 || c.State != hubv1.StateRunning || c.ConfigVersion != fx.config || c.Digest == "" || c.ExpiresInMS != hub.DispatchLease.Milliseconds() {
		t.Fatalf("command %+v", c)
	}
	fx.expect("n", "orders", "applying")
	if s := fx.stream("n", "orders"); s.Status.AttemptID != c.AttemptID {
		t.Fatalf("the active attempt is %q", s.Status.AttemptID)
	}
	a.accept(c)
	a.sendReport(false)
	fx.expect("n", "orders", "applying")
	fx.expectState(i.ID, hubv1.IntentConverging)
	a.apply()
	a.sendReport(false)
	fx.expect("n", "orders", "in_sync")
	fx.expectState(i.ID, hubv1.IntentConverged)
	s := fx.stream("n", "orders")
	if s.Status.AttemptID != "" || s.Spec.LastHealthy != fx.config {
		t.Fatalf("stream %+v %+v", s.Spec, s.Status)
	}
	fx.view(func(r store.Reader) error {
		if _, err := r.Claimed(claimAttempt, "n/orders"); !errors.Is(err, store.ErrNotFound) {
			t.Errorf("the claim outlived its attempt: %v", err)
		}
		return nil
	})
}

func TestOfflineNodeGetsLatestGeneration(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.presence("n", hubv1.PresenceOffline)
	first := fx.declare("n", "orders", hubv1.StateRunning)
	fx.expect("n", "orders", "pending never_observed")
	second := fx.declare("n", "orders", hubv1.StateStopped)
	third := fx.declare("n", "orders", hubv1.StateRunning)
	fx.now = fx.now.Add(24 * time.Hour)
	fx.advanceAll()
	if commands, full := a.poll(); len(commands) > 0 || !full {
		t.Fatalf("an offline node got %v before its report", commands)
	}
	a.sendReport(true)
	commands, _ := a.poll()
	if len(commands) != 1 || commands[0].Generation != 3 {
		t.Fatalf("got %+v", commands)
	}
	fx.expectState(first.ID, hubv1.IntentSuperseded)
	fx.expectState(second.ID, hubv1.IntentSuperseded)
	a.accept(commands[0])
	a.apply()
	a.sendReport(false)
	fx.expectState(third.ID, hubv1.IntentConverged)
}

func TestDispatchRequiresFullReport(t *testing.T) {
	fx := newFixture(t)
	a := fx.agent("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	if commands, full := a.poll(); len(commands) > 0 || !full {
		t.Fatalf("got %v, full required %v", commands, full)
	}
	if _, err := a.send(a.report(false)); !errors.Is(err, hub.ErrFullReportRequired) {
		t.Fatalf("a partial first report: %v", err)
	}
	a.sendReport(true)
	if commands, _ := a.poll(); len(commands) != 1 {
		t.Fatalf("got %v", commands)
	}
	a.reboot()
	if commands, full := a.poll(); len(commands) > 0 || !full {
		t.Fatalf("the next boot got %v, full required %v", commands, full)
	}
}

func TestLostCommandIsRedelivered(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	lost, _ := a.poll()
	if again, _ := a.poll(); len(again) > 0 {
		t.Fatal("command was redelivered immediately")
	}
	fx.now = fx.now.Add(hub.RedeliverAfter)
	again, _ := a.poll()
	if len(again) != 1 || again[0].AttemptID != lost[0].AttemptID || again[0].ExpiresInMS != (hub.DispatchLease-hub.RedeliverAfter).Milliseconds() {
		t.Fatalf("sent again: %+v", again)
	}
	a.accept(lost[0])
	a.accept(again[0])
	a.apply()
	a.sendReport(false)
	fx.expect("n", "orders", "in_sync")
}

func TestAmbiguousAttemptAwaitsFullReport(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	i := fx.declare("n", "orders", hubv1.StateRunning)
	lost, _ := a.poll()
	fx.now = fx.now.Add(hub.DispatchLease)
	fx.advanceAll()
	fx.expect("n", "orders", "degraded ambiguous")
	if commands, full := a.poll(); len(commands) > 0 || !full {
		t.Fatalf("got %v, full required %v", commands, full)
	}
	if out := a.sendReport(false); !out.FullRequired {
		t.Fatal("a partial report resolved the ambiguous attempt")
	}
	if out := a.sendReport(true); out.FullRequired || !out.Wake {
		t.Fatalf("after the full report: %+v", out)
	}
	commands, _ := a.poll()
	if len(commands) != 1 || commands[0].AttemptID == lost[0].AttemptID || commands[0].Generation != 1 {
		t.Fatalf("commands after the full report = %+v", commands)
	}
	a.accept(commands[0])
	a.accept(lost[0])
	a.apply()
	a.sendReport(false)
	fx.expectState(i.ID, hubv1.IntentConverged)
}

func TestNewGenerationDoesNotWait(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	older := fx.declare("n", "orders", hubv1.StateRunning)
	first, _ := a.poll()
	newer := fx.declare("n", "orders", hubv1.StateStopped)
	second, _ := a.poll()
	if len(second) != 1 || second[0].Generation != 2 {
		t.Fatalf("got %+v", second)
	}
	a.accept(second[0])
	a.accept(first[0])
	a.apply()
	a.sendReport(false)
	fx.expectState(newer.ID, hubv1.IntentConverged)
	fx.expect("n", "orders", "in_sync")
	old := fx.intent(older.ID)
	if old.State != hubv1.IntentSuperseded || old.Attempt.State != hubv1.AttemptFailed || old.Attempt.Result.Code != "stale_generation" {
		t.Errorf("older intent is %s, attempt %+v", old.State, old.Attempt)
	}
}

func TestLateResultOfSupersededAttempt(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	older := fx.declare("n", "orders", hubv1.StateRunning)
	first, _ := a.poll()
	fx.declare("n", "orders", hubv1.StateStopped)
	second, _ := a.poll()
	fx.now = fx.now.Add(hub.RedeliverAfter)
	fx.advanceAll()
	before := fx.stream("n", "orders")
	r := a.report(false)
	r.Attempts = []agentv1.AttemptReport{{AttemptID: first[0].AttemptID, State: hubv1.AttemptFailed, Failure: &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "late"}}}
	if _, err := a.send(r); err != nil {
		t.Fatal(err)
	}
	after := fx.stream("n", "orders")
	if after.Revision != before.Revision || after.Status.AttemptID != second[0].AttemptID {
		t.Errorf("the stream became %+v", after.Status)
	}
	if old := fx.intent(older.ID); old.State != hubv1.IntentSuperseded || old.Attempt.Result.Code != "late" {
		t.Errorf("older intent = %+v", old)
	}
	fx.view(func(r store.Reader) error {
		owner, err := r.Claimed(claimAttempt, "n/orders")
		if err != nil || owner != second[0].AttemptID {
			t.Errorf("claim owner = %q: %v", owner, err)
		}
		return nil
	})
}

func TestSupersedeBeforeDispatch(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	older := fx.declare("n", "orders", hubv1.StateRunning)
	fx.declare("n", "orders", hubv1.StateStopped)
	commands, _ := a.poll()
	if len(commands) != 1 || commands[0].Generation != 2 {
		t.Fatalf("got %+v", commands)
	}
	if old := fx.intent(older.ID); old.Attempt != nil || old.State != hubv1.IntentSuperseded {
		t.Errorf("older intent = %+v", old)
	}
}

func TestCancelBeforeDispatch(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	i := fx.declare("n", "orders", hubv1.StateRunning)
	if _, err := fx.cancel(i.ID); err != nil {
		t.Fatal(err)
	}
	fx.expect("n", "orders", "blocked canceled")
	if commands, _ := a.poll(); len(commands) > 0 {
		t.Fatalf("got %v", commands)
	}
	if s := fx.stream("n", "orders"); s.Spec.Desired.Generation != 1 || s.Spec.Desired.State != hubv1.StateRunning {
		t.Fatalf("the target is %+v", s.Spec.Desired)
	}
	var terminal *hub.TerminalError
	if _, err := fx.cancel(i.ID); !errors.As(err, &terminal) {
		t.Fatalf("second cancel: %v", err)
	}
	var missing *hub.NotFoundError
	if _, err := fx.cancel("intent-9-9"); !errors.As(err, &missing) {
		t.Fatalf("cancel missing intent: %v", err)
	}
	next := fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	fx.expectState(next.ID, hubv1.IntentConverged)
	fx.expectState(i.ID, hubv1.IntentCanceled)
}

func TestCancelAfterDispatch(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	i := fx.declare("n", "orders", hubv1.StateRunning)
	commands, _ := a.poll()
	if _, err := fx.cancel(i.ID); err != nil {
		t.Fatal(err)
	}
	fx.now = fx.now.Add(hub.RedeliverAfter)
	if again, _ := a.poll(); len(again) > 0 {
		t.Fatal("canceled command was redelivered")
	}
	a.accept(commands[0])
	a.apply()
	a.sendReport(false)
	got := fx.intent(i.ID)
	if got.State != hubv1.IntentCanceled || got.Attempt.State != hubv1.AttemptSucceeded || got.Observed.State != hubv1.StateRunning {
		t.Fatalf("got %+v, attempt %+v", got, got.Attempt)
	}
	fx.expect("n", "orders", "in_sync")
}

func TestRestartRequiresCompletedAction(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	i := fx.restart("n", "orders")
	if i.Generation != 2 || i.Desired.ActionID == "" || i.Desired.ConfigVersion != fx.config {
		t.Fatalf("accepted as %+v", i)
	}
	commands, _ := a.poll()
	a.accept(commands[0])
	a.disk["orders"].state = hubv1.StateRunning
	a.sendReport(false)
	fx.expectState(i.ID, hubv1.IntentConverging)
	a.disk["orders"].state = hubv1.StateStarting
	a.apply()
	a.sendReport(false)
	fx.expectState(i.ID, hubv1.IntentConverged)
	if a.ran[i.Desired.ActionID] != 1 {
		t.Fatalf("restart ran %d times, want 1", a.ran[i.Desired.ActionID])
	}
}

func TestRestartRequiresRunningStream(t *testing.T) {
	fx := newFixture(t)
	fx.online("n")
	var missing *hub.NotFoundError
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbRestart}); !errors.As(err, &missing) || missing.Kind != "stream" {
		t.Fatalf("restart missing stream: %v", err)
	}
	fx.declare("n", "orders", hubv1.StateStopped)
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbRestart}); !errors.Is(err, hub.ErrNotRunning) {
		t.Fatalf("restart stopped stream: %v", err)
	}
}

func TestActionIDMustBeUnique(t *testing.T) {
	fx := newFixture(t)
	fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	named := Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbRestart, ActionID: "nightly"}
	if _, err := fx.tryDeclare(named); err != nil {
		t.Fatal(err)
	}
	var invalid *hub.ValidationError
	if _, err := fx.tryDeclare(named); !errors.As(err, &invalid) || invalid.Field != "action_id" {
		t.Fatalf("reused action ID: %v", err)
	}
	fx.declare("n", "payments", hubv1.StateRunning)
	named.Resource = "payments"
	if _, err := fx.tryDeclare(named); err != nil {
		t.Fatalf("for another stream: %v", err)
	}
}

func TestDiskLossDoesNotRepeatActions(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	fx.declare("n", "payments", hubv1.StateRunning)
	a.work()
	restart := fx.restart("n", "orders")
	a.work()
	fx.expectState(restart.ID, hubv1.IntentConverged)
	on := fx.restart("n", "payments")
	commands, _ := a.poll()
	a.accept(commands[0])
	a.sendReport(false)
	a.apply()
	a.loseDisk()
	fx.expectState(on.ID, hubv1.IntentBlocked)
	a.sendReport(true)
	for range 3 {
		a.work()
	}
	fx.expect("n", "orders", "in_sync")
	fx.expect("n", "payments", "blocked action_interrupted")
	for _, i := range []*hub.Intent{restart, on} {
		if a.ran[i.Desired.ActionID] != 1 {
			t.Errorf("the restart %s ran %d times", i.ID, a.ran[i.Desired.ActionID])
		}
	}
	fx.declare("n", "payments", hubv1.StateRunning)
	a.work()
	fx.expect("n", "payments", "in_sync")
}

func TestNodeAheadBlocksDispatch(t *testing.T) {
	fx := newFixture(t)
	a := fx.agent("n")
	a.disk["orders"] = &agentStream{desired: agentv1.Command{Generation: 7, ConfigVersion: fx.config}, state: hubv1.StateRunning}
	fx.declare("n", "orders", hubv1.StateRunning)
	a.sendReport(true)
	fx.expect("n", "orders", "blocked node_ahead")
	if commands, _ := a.poll(); len(commands) > 0 {
		t.Fatalf("got %+v", commands)
	}
	if i := fx.declare("n", "orders", hubv1.StateRunning); i.Generation != 8 {
		t.Fatalf("the next generation is %d", i.Generation)
	}
	a.work()
	fx.expect("n", "orders", "in_sync")
}

func TestUndeclaredStream(t *testing.T) {
	fx := newFixture(t)
	a := fx.agent("n")
	a.disk["old"] = &agentStream{desired: agentv1.Command{Generation: 3, ConfigVersion: "cfg-9"}, state: hubv1.StateRunning}
	a.sendReport(true)
	fx.expect("n", "old", "unknown no_desired_state")
	if s := fx.stream("n", "old"); s.Spec.Desired != nil || s.Status.Observed.Generation != 3 {
		t.Fatalf("got %+v", s)
	}
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: "old", State: hubv1.StateAbsent, Match: hub.Match{Generations: []int64{0}}}); err != nil {
		t.Fatal(err)
	}
	a.work()
	fx.expect("n", "old", "in_sync")
	if got := fx.stream("n", "old").Spec.Generation(); got != 4 {
		t.Errorf("generation %d", got)
	}
	delete(a.disk, "old")
	a.disk["odd"] = &agentStream{desired: agentv1.Command{Generation: 1}, state: hubv1.StateRunning}
	a.sendReport(true)
	delete(a.disk, "odd")
	a.sendReport(true)
	fx.view(func(r store.Reader) error {
		if _, err := hub.Streams.Get(r, "n/odd"); !errors.Is(err, store.ErrNotFound) {
			t.Errorf("undeclared stream missing from a full report was not deleted: %v", err)
		}
		return nil
	})
}

func TestFailuresRetryOrBlock(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	a.broken = &hubv1.Failure{Class: hubv1.ClassTransient, Code: "start_failed", Message: "no"}
	i := fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	fx.expect("n", "orders", "degraded start_failed")
	if commands, _ := a.poll(); len(commands) > 0 {
		t.Fatal("retry was not delayed")
	}
	fx.now = fx.now.Add(2 * hub.RetryMin)
	a.work()
	if got := fx.intent(i.ID); got.State != hubv1.IntentRetrying || got.Retry.Count != 2 || got.Attempts != 2 {
		t.Fatalf("got %+v", got)
	}
	a.broken = &hubv1.Failure{Class: hubv1.ClassConfigRejected, Code: "invalid_config", Message: "no such input"}
	fx.now = fx.now.Add(hub.RetryMax)
	a.work()
	fx.expect("n", "orders", "blocked invalid_config")
	a.broken = nil
	good := fx.publish(hubv1.EngineProcess, "command: true")
	if _, err := fx.tryDeclare(Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbConfigApply, ConfigVersion: good}); err != nil {
		t.Fatal(err)
	}
	a.work()
	fx.expect("n", "orders", "in_sync")
}

func TestPresenceAffectsConvergence(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	before := fx.stream("n", "orders")
	fx.presence("n", hubv1.PresenceOffline)
	fx.expect("n", "orders", "unknown node_offline")
	a.sendReport(false)
	fx.expect("n", "orders", "in_sync")
	fx.presence("n", hubv1.PresenceOnline)
	if fx.stream("n", "orders").Revision == before.Revision {
		t.Error("the changes were not stored")
	}
}
