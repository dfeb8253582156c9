package ledger

import (
	"fmt"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// withLegacyAttempt returns a restart whose dispatch is recorded only in the cursor blob.
func withLegacyAttempt(t *testing.T) (*fixture, *agent, agentv1.Command) {
	t.Helper()
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	i := fx.restart("n", "orders")
	i.Dispatch(fx.now, "attempt-2-2-legacy", a.boot)
	name := "hub/exchange/" + fx.node("n").UID
	blob := fmt.Appendf(nil, `{"boot":{"boot_id":%q,"boot_seq":1},"report_seq":%d,"fetched":{%q:{"attempt":%q,"boot_id":%[1]q,"at":%[5]q}}}`,
		a.boot.ID, a.seq, i.ID, i.Attempt.ID, fx.now.Format(time.RFC3339))
	fx.update(func(tx store.Tx) error { return tx.PutBlob(name, blob) })
	return fx, a, command(i, fx.now)
}

func TestLegacyAttemptIsMigrated(t *testing.T) {
	for _, tc := range []struct {
		name    string
		event   func(*fixture, *agent, agentv1.Command)
		intent  hubv1.IntentState
		attempt hubv1.AttemptState
		stream  string
	}{
		{"reconcile", func(fx *fixture, _ *agent, _ agentv1.Command) {
			fx.advanceAll()
		}, hubv1.IntentConverging, hubv1.AttemptDispatched, "applying"},
		{"poll", func(fx *fixture, a *agent, _ agentv1.Command) {
			fx.now = fx.now.Add(hub.RedeliverAfter)
			a.poll()
		}, hubv1.IntentConverging, hubv1.AttemptDispatched, "applying"},
		{"lease expiry", func(fx *fixture, _ *agent, _ agentv1.Command) {
			fx.now = fx.now.Add(hub.DispatchLease)
			fx.advanceAll()
		}, hubv1.IntentConverging, hubv1.AttemptAmbiguous, "degraded ambiguous"},
		{"report", func(_ *fixture, a *agent, c agentv1.Command) {
			a.accept(c)
			a.apply()
			a.sendReport(false)
		}, hubv1.IntentConverged, hubv1.AttemptSucceeded, "in_sync"},
		{"new generation", func(fx *fixture, _ *agent, _ agentv1.Command) {
			fx.declare("n", "orders", hubv1.StateStopped)
		}, hubv1.IntentSuperseded, hubv1.AttemptDispatched, "pending"},
		{"cancel", func(fx *fixture, _ *agent, c agentv1.Command) {
			if _, err := fx.cancel(c.IntentID); err != nil {
				fx.test.Fatal(err)
			}
		}, hubv1.IntentCanceled, hubv1.AttemptDispatched, "blocked cancelled"},
		{"re-enrollment", func(_ *fixture, a *agent, _ agentv1.Command) {
			a.loseDisk()
		}, hubv1.IntentBlocked, hubv1.AttemptAmbiguous, "blocked action_interrupted"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			fx, a, c := withLegacyAttempt(t)
			tc.event(fx, a, c)
			fx.expectState(c.IntentID, tc.intent)
			fx.expect("n", "orders", tc.stream)
			if i := fx.intent(c.IntentID); i.Attempts != 1 || i.Attempt.ID != c.AttemptID || i.Attempt.State != tc.attempt {
				t.Errorf("got %d attempts, latest %+v; want only %s in state %s", i.Attempts, i.Attempt, c.AttemptID, tc.attempt)
			}
			if fx.next("n").Advance {
				t.Error("migration is still pending")
			}
		})
	}
}
