package ledger

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

func (fx *fixture) next(node string) (s Step) {
	fx.fail.Helper()
	fx.view(func(r store.Reader) (err error) {
		s, err = fx.ledger.Next(r, node)
		return err
	})
	return s
}

func TestNextStep(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	expect := func(want Step) {
		t.Helper()
		if got := fx.next("n"); got != want {
			t.Fatalf("Next() = %+v, want %+v", got, want)
		}
	}
	expect(Step{})
	fx.declare("n", "orders", hubv1.StateRunning)
	expect(Step{WakeNode: true})
	lost, _ := a.poll()
	expect(Step{After: hub.RedeliverAfter})
	fx.now = fx.now.Add(hub.RedeliverAfter)
	expect(Step{WakeNode: true, After: hub.RedeliverAfter})
	fx.now = fx.now.Add(hub.DispatchLease - hub.RedeliverAfter)
	expect(Step{Advance: true})
	fx.update(func(tx store.Tx) error {
		s, err := fx.ledger.Advance(tx, "n")
		if want := (Step{FullRequired: true}); s != want {
			t.Errorf("advanced to %+v, want %+v", s, want)
		}
		return err
	})
	expect(Step{FullRequired: true})
	a.accept(lost[0])
	a.sendReport(true)
	expect(Step{FullRequired: true})
	a.broken = &hubv1.Failure{Class: hubv1.ClassTransient, Code: "start_failed"}
	a.apply()
	a.sendReport(false)
	expect(Step{After: hub.RetryMin * 3 / 2})
	fx.now = fx.now.Add(2 * hub.RetryMin)
	expect(Step{WakeNode: true})
	again, _ := a.poll()
	a.accept(again[0])
	a.sendReport(false)
	expect(Step{After: hub.AckLease})
	a.broken = nil
	a.apply()
	a.sendReport(false)
	expect(Step{})
}

func TestNodeConfigIsDispatchedFirst(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	fx.config = fx.publish(hubv1.EngineNode, "log_level: debug")
	fx.declare("n", hubv1.NodeConfig, hubv1.StateRunning)
	if commands, _ := a.poll(); len(commands) != 2 || commands[0].StreamID != hubv1.NodeConfig {
		t.Fatalf("commands = %+v, want the node configuration, then the stream", commands)
	}
}

func TestSupersedeKeepsDispatchedAttempt(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	i := fx.declare("n", "orders", hubv1.StateRunning)
	a.poll()
	fx.declare("n", "orders", hubv1.StateStopped)
	if got := fx.intent(i.ID); got.State != hubv1.IntentSuperseded || got.Attempt == nil || got.Convergence.State != hubv1.ConvergenceApplying {
		t.Fatalf("%+v", got)
	}
}

func TestOperationReturnsStoreError(t *testing.T) {
	fx := newFixture(t)
	fx.online("n")
	i := fx.declare("n", "orders", hubv1.StateRunning)
	var ended store.Reader
	fx.view(func(r store.Reader) error { ended = r; return nil })
	if _, err := fx.ledger.Operation(ended, i.ID); err == nil {
		t.Fatal("Operation succeeded on a closed view")
	}
}

func TestSupersededAttemptExpires(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	i := fx.declare("n", "orders", hubv1.StateRunning)
	a.poll()
	fx.declare("n", "orders", hubv1.StateStopped)
	if s := fx.next("n"); s != (Step{WakeNode: true, After: hub.DispatchLease}) {
		t.Fatalf("Next() = %+v", s)
	}
	fx.now = fx.now.Add(hub.DispatchLease)
	fx.advanceAll()
	if got := fx.intent(i.ID); got.State != hubv1.IntentSuperseded || got.Attempt.State != hubv1.AttemptAmbiguous || got.AwaitingReportSince != nil {
		t.Fatalf("intent = %+v, attempt = %+v", got, got.Attempt)
	}
	if s := fx.next("n"); s != (Step{WakeNode: true}) {
		t.Fatalf("Next() after expiry = %+v", s)
	}
}

func (fx *fixture) trim() []string {
	fx.fail.Helper()
	var names []string
	fx.view(func(r store.Reader) (err error) {
		names, err = fx.ledger.Expired(r, 100)
		return err
	})
	fx.update(func(tx store.Tx) error {
		n, err := fx.ledger.Trim(tx, names)
		if n != len(names) {
			t := fx.fail
			t.Fatalf("%d of %v were removed", n, names)
		}
		return err
	})
	slices.Sort(names)
	return names
}

func TestRetentionByAge(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	first := fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	second := fx.declare("n", "orders", hubv1.StateStopped)
	a.work()
	idle := fx.declare("n", "idle", hubv1.StateRunning)
	if got := fx.trim(); len(got) > 0 {
		t.Fatalf("trimmed recent intents: %v", got)
	}
	fx.now = fx.now.Add(IntentRetention + time.Second)
	third := fx.declare("n", "idle", hubv1.StateRunning)
	if got := fx.trim(); !slices.Equal(got, []string{first.ID}) {
		t.Fatalf("trimmed %v, want %s", got, first.ID)
	}
	fx.now = fx.now.Add(IntentRetention + time.Second)
	if got := fx.trim(); !slices.Equal(got, []string{idle.ID}) {
		t.Fatalf("trimmed %v, want %s", got, idle.ID)
	}
	for _, kept := range []string{second.ID, third.ID} {
		fx.intent(kept)
	}
	fx.delete("n", true)
	fx.now = fx.now.Add(IntentRetention + time.Second)
	if got := fx.trim(); len(got) != 2 {
		t.Fatalf("trimmed %v after deleting the node, want 2 intents", got)
	}
}

func TestRetentionByCount(t *testing.T) {
	fx := newFixture(t)
	fx.online("n")
	const surplus = 7
	current := fx.declare("n", "first", hubv1.StateRunning)
	ended := fx.declare("n", "orders", hubv1.StateStopped)
	// Two of the three oldest intents are current and must be kept.
	other := fx.declare("n", "orders", hubv1.StateRunning)
	const total = MaxIntents + surplus
	fx.update(func(tx store.Tx) error {
		model, err := hub.Operations.Get(tx, ended.ID)
		if err != nil {
			return err
		}
		for n := range total - 3 {
			again := &hub.Operation{Status: model.Status}
			again.Name, again.Labels = fmt.Sprintf("%s-%d", ended.ID, n), model.Labels
			if err := hub.Operations.Create(tx, again); err != nil {
				return err
			}
		}
		return nil
	})
	got := fx.trim()
	if len(got) != surplus-2 || slices.Contains(got, current.ID) || slices.Contains(got, other.ID) {
		t.Fatalf("trimmed %d of %d: %v", len(got), total, got)
	}
	if again := fx.trim(); len(again) > 0 {
		t.Fatalf("second trim deleted %v", again)
	}
}

func TestTrimReleasesActionID(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	named := Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbRestart, ActionID: "nightly"}
	if _, err := fx.tryDeclare(named); err != nil {
		t.Fatal(err)
	}
	fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	fx.now = fx.now.Add(IntentRetention + time.Second)
	fx.trim()
	if _, err := fx.tryDeclare(named); err != nil {
		t.Fatal(err)
	}
}

func TestActionIDOutlivesNode(t *testing.T) {
	fx := newFixture(t)
	named := Mutation{Node: "n", Resource: "orders", Verb: hubv1.VerbRestart, ActionID: "nightly"}
	fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	if _, err := fx.tryDeclare(named); err != nil {
		t.Fatal(err)
	}
	fx.delete("n", true)
	fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	var invalid *hub.ValidationError
	if _, err := fx.tryDeclare(named); !errors.As(err, &invalid) {
		t.Fatalf("reused action ID: got %v, want a validation error", err)
	}
	fx.now = fx.now.Add(IntentRetention + time.Second)
	fx.trim()
	if _, err := fx.tryDeclare(named); err != nil {
		t.Fatal(err)
	}
}
