package hub

import (
	"errors"
	"testing"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// newIntent returns an accepted intent of generation 4.
func newIntent(action string) *Intent {
	d := want
	d.ActionID = action
	return &Intent{ID: "intent-4-9", Generation: 4, State: hubv1.IntentAccepted, Desired: d, Retry: hubv1.RetryState{Budget: RetryBudget}}
}

var boot1, boot2 = Boot{ID: "one", Seq: 1}, Boot{ID: "two", Seq: 2}

// step applies one event to an intent.
type step func(*Intent)

func sent(i *Intent)         { i.Dispatch(noon, "attempt-4-9-x", boot1) }
func acknowledged(i *Intent) { i.Acknowledge(noon) }
func succeeded(i *Intent)    { i.Succeed(noon) }
func expired(i *Intent)      { i.Expire(noon.Add(time.Hour)) }
func superseded(i *Intent)   { i.Supersede(noon) }
func canceled(i *Intent)     { _ = i.Cancel(noon) }
func reenrolled(i *Intent)   { i.HandleReenrollment(noon) }
func nodeDeleted(i *Intent)  { i.Abandon(noon) }
func fails(c hubv1.FailureClass) step {
	return func(i *Intent) { i.Fail(noon, hubv1.Failure{Class: c, Code: "start_failed"}, 0.5) }
}
func conflicts(i *Intent) {
	i.Fail(noon, hubv1.Failure{Class: hubv1.ClassIncompatible, Code: "generation_conflict"}, 0.5)
}
func reports(o *hubv1.Observed) step {
	return func(i *Intent) { i.Observe(noon, o, ReportInfo{Boot: boot1.ID}) }
}
func reportsFully(o *hubv1.Observed) step {
	return func(i *Intent) { i.Observe(noon, o, ReportInfo{Boot: boot1.ID, Full: true}) }
}
func nextBootReports(o *hubv1.Observed) step {
	return func(i *Intent) { i.Observe(noon, o, ReportInfo{Boot: boot2.ID, Full: true}) }
}

func withActions(o *hubv1.Observed, completed, interrupted string) *hubv1.Observed {
	if completed != "" {
		o.CompletedActions = []string{completed}
	}
	if interrupted != "" {
		o.InterruptedActions = []string{interrupted}
	}
	return o
}

func failing(c hubv1.FailureClass) *hubv1.Observed {
	o := observed(hubv1.StateFailed, 4, "cfg-2")
	o.Failure = &hubv1.Failure{Class: c, Code: "start_failed"}
	return o
}

func TestIntentTransitions(t *testing.T) {
	rejected := observed(hubv1.StateRunning, 4, "cfg-1")
	rejected.Failure = &hubv1.Failure{Class: hubv1.ClassConfigRejected, Code: "invalid_config"}
	finished := observed(hubv1.StateStopped, 4, "cfg-2")
	finished.Failure = &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "finished"}
	stopping := observed(hubv1.StateStopping, 4, "cfg-2")
	stopping.Failure = &hubv1.Failure{Class: hubv1.ClassPermanent, Code: "old_trouble"}
	older, reached, gone := observed(hubv1.StateRunning, 3, "cfg-1"), observed(hubv1.StateRunning, 4, "cfg-2"), observed(hubv1.StateAbsent, 0, "")
	starting, ahead := observed(hubv1.StateStarting, 4, "cfg-2"), observed(hubv1.StateRunning, 7, "cfg-2")
	for _, c := range []struct {
		name    string
		action  string
		steps   []step
		state   hubv1.IntentState
		attempt hubv1.AttemptState
		failure string
		awaits  bool
		due     bool
	}{
		{name: "accepted", state: hubv1.IntentAccepted, due: true},
		{name: "sent", steps: []step{sent}, state: hubv1.IntentConverging, attempt: hubv1.AttemptDispatched},
		{name: "acknowledgment is transport only", steps: []step{sent, acknowledged}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAcknowledged},
		{name: "matching report converges", steps: []step{sent, acknowledged, reports(reached)}, state: hubv1.IntentConverged, attempt: hubv1.AttemptSucceeded},
		{name: "converges without an acknowledgment", steps: []step{sent, reports(reached)}, state: hubv1.IntentConverged, attempt: hubv1.AttemptSucceeded},
		{name: "success alone does not converge", steps: []step{sent, reports(starting), succeeded}, state: hubv1.IntentConverging, attempt: hubv1.AttemptSucceeded},
		{name: "success without an observation awaits a report", steps: []step{sent, succeeded}, state: hubv1.IntentConverging, attempt: hubv1.AttemptSucceeded, awaits: true},
		{name: "success that a full report does not show is retried", steps: []step{sent, succeeded, reportsFully(older)}, state: hubv1.IntentRetrying, attempt: hubv1.AttemptSucceeded, failure: "generation_lost"},
		{name: "older generation is ignored while dispatched", steps: []step{sent, reportsFully(older)}, state: hubv1.IntentConverging, attempt: hubv1.AttemptDispatched},
		{name: "reported generation implies acknowledgment", steps: []step{sent, reports(starting)}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAcknowledged},
		{name: "a transient failure is retried", steps: []step{sent, fails(hubv1.ClassTransient)}, state: hubv1.IntentRetrying, attempt: hubv1.AttemptFailed, failure: "start_failed"},
		{name: "an unknown class is retried", steps: []step{sent, fails("quantum")}, state: hubv1.IntentRetrying, attempt: hubv1.AttemptFailed, failure: "start_failed"},
		{name: "a permanent failure blocks", steps: []step{sent, fails(hubv1.ClassPermanent)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptFailed, failure: "start_failed"},
		{name: "a rejected config blocks", steps: []step{sent, fails(hubv1.ClassConfigRejected)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptFailed, failure: "start_failed"},
		{name: "an incompatible command blocks", steps: []step{sent, fails(hubv1.ClassIncompatible)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptFailed, failure: "start_failed"},
		{name: "blocked intent converges on a matching report", steps: []step{sent, fails(hubv1.ClassPermanent), reports(reached)}, state: hubv1.IntentConverged, attempt: hubv1.AttemptFailed},
		{name: "retrying intent converges on a matching report", steps: []step{sent, fails(hubv1.ClassTimeout), reports(reached)}, state: hubv1.IntentConverged, attempt: hubv1.AttemptFailed},
		{name: "expired lease is ambiguous", steps: []step{sent, expired}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAmbiguous, failure: "lease_expired", awaits: true},
		{name: "node reports an ambiguous failure", steps: []step{sent, fails(hubv1.ClassAmbiguous)}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAmbiguous, failure: "start_failed", awaits: true},
		{name: "ambiguous: partial report is ignored", steps: []step{sent, expired, reports(older)}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAmbiguous, failure: "lease_expired", awaits: true},
		{name: "ambiguous: full report without the generation requeues", steps: []step{sent, expired, reportsFully(older)}, state: hubv1.IntentAccepted, attempt: hubv1.AttemptAmbiguous, due: true},
		{name: "ambiguous: report with the generation waits", steps: []step{sent, expired, reports(starting)}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAmbiguous, awaits: true, failure: "lease_expired"},
		{name: "ambiguous: matching report converges", steps: []step{sent, expired, reports(reached)}, state: hubv1.IntentConverged, attempt: hubv1.AttemptSucceeded},
		{name: "ambiguous: late acknowledgment is not a result", steps: []step{sent, expired, acknowledged}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAmbiguous, failure: "lease_expired", awaits: true},
		{name: "ambiguous: late failure is retried", steps: []step{sent, expired, fails(hubv1.ClassTransient)}, state: hubv1.IntentRetrying, attempt: hubv1.AttemptFailed, failure: "start_failed"},
		{name: "ambiguous: late success awaits a report", steps: []step{sent, expired, reportsFully(older), succeeded}, state: hubv1.IntentConverging, attempt: hubv1.AttemptSucceeded, awaits: true},
		{name: "next boot without the generation requeues", steps: []step{sent, nextBootReports(older)}, state: hubv1.IntentAccepted, attempt: hubv1.AttemptFailed, due: true},
		{name: "next boot has the generation", steps: []step{sent, nextBootReports(starting)}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAcknowledged},
		{name: "next boot lost an acknowledged generation", steps: []step{sent, acknowledged, nextBootReports(gone)}, state: hubv1.IntentAccepted, attempt: hubv1.AttemptFailed, due: true},
		{name: "state loss after convergence requeues", steps: []step{sent, reports(reached), reportsFully(gone)}, state: hubv1.IntentAccepted, attempt: hubv1.AttemptSucceeded, due: true},
		{name: "crash after convergence is left to the agent", steps: []step{sent, reports(reached), reports(failing(hubv1.ClassTransient))}, state: hubv1.IntentConverged, attempt: hubv1.AttemptSucceeded},
		{name: "another version after convergence requeues", steps: []step{sent, fails(hubv1.ClassIncompatible), reports(reached), reports(observed(hubv1.StateCompleted, 4, "cfg-7"))}, state: hubv1.IntentAccepted, attempt: hubv1.AttemptFailed, due: true},
		{name: "another state after convergence requeues", steps: []step{sent, reports(reached), reports(observed(hubv1.StateStopped, 4, "cfg-2"))}, state: hubv1.IntentAccepted, attempt: hubv1.AttemptSucceeded, due: true},
		{name: "starting again after convergence is left to the agent", steps: []step{sent, reports(reached), reports(starting)}, state: hubv1.IntentConverged, attempt: hubv1.AttemptSucceeded},
		{name: "a conflict outweighs the failure of the node's own target", steps: []step{sent, conflicts, reports(rejected)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptFailed, failure: "generation_conflict"},
		{name: "a conflict outlasts a passing match", steps: []step{sent, conflicts, reports(reached), reports(starting)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptFailed, failure: "generation_conflict"},
		{name: "a conflict outlasts an older observation", steps: []step{sent, conflicts, reports(older)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptFailed, failure: "generation_conflict"},
		{name: "state loss after a conflict requeues", steps: []step{sent, conflicts, reportsFully(gone)}, state: hubv1.IntentAccepted, attempt: hubv1.AttemptFailed, due: true},
		{name: "a node that is ahead blocks", steps: []step{reportsFully(ahead)}, state: hubv1.IntentBlocked, failure: CodeNodeAhead},
		{name: "node ahead of a converged intent blocks", steps: []step{sent, reports(reached), reportsFully(ahead)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptSucceeded, failure: CodeNodeAhead},
		{name: "node no longer ahead requeues", steps: []step{reportsFully(ahead), reportsFully(gone)}, state: hubv1.IntentAccepted, due: true},
		{name: "ambiguous: partial report of a starting stream waits", steps: []step{sent, expired, reports(starting)}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAmbiguous, awaits: true, failure: "lease_expired"},
		{name: "ambiguous: full report of a starting stream waits", steps: []step{sent, expired, reportsFully(starting)}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAmbiguous, awaits: true, failure: "lease_expired"},
		{name: "ambiguous: full report of a different settled state requeues", steps: []step{sent, expired, reportsFully(observed(hubv1.StateStopped, 4, "cfg-1"))}, state: hubv1.IntentAccepted, attempt: hubv1.AttemptAmbiguous, due: true},
		{name: "ambiguous: unconfirmed restart blocks", action: "r1", steps: []step{sent, expired, reportsFully(observed(hubv1.StateRunning, 4, "cfg-2"))}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptAmbiguous, failure: "action_interrupted"},
		{name: "an observed failure waits for the attempt's result", steps: []step{sent, reports(failing(hubv1.ClassPermanent))}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAcknowledged},
		{name: "an observed permanent failure blocks", steps: []step{sent, reports(starting), succeeded, reports(failing(hubv1.ClassPermanent))}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptSucceeded, failure: "start_failed"},
		{name: "observed transient failure is left to the agent", steps: []step{sent, reports(starting), succeeded, reports(failing(hubv1.ClassTransient))}, state: hubv1.IntentConverging, attempt: hubv1.AttemptSucceeded, failure: "start_failed"},

		{name: "rejected config blocks while the previous one runs", steps: []step{sent, reports(starting), succeeded, reports(rejected)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptSucceeded, failure: "invalid_config"},
		{name: "finishing before convergence blocks", steps: []step{sent, reports(starting), succeeded, reports(finished)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptSucceeded, failure: "finished"},
		{name: "a blocking failure after convergence blocks", steps: []step{sent, reports(reached), reports(finished)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptSucceeded, failure: "finished"},
		{name: "failure is ignored until the stream settles", steps: []step{sent, reports(starting), succeeded, reports(stopping)}, state: hubv1.IntentConverging, attempt: hubv1.AttemptSucceeded},

		{name: "running does not confirm a restart", action: "r1", steps: []step{sent, reports(reached)}, state: hubv1.IntentConverging, attempt: hubv1.AttemptAcknowledged},
		{name: "a completed restart and running", action: "r1", steps: []step{sent, reports(withActions(observed(hubv1.StateRunning, 4, "cfg-2"), "r1", ""))}, state: hubv1.IntentConverged, attempt: hubv1.AttemptSucceeded},
		{name: "a completed restart, not running yet", action: "r1", steps: []step{sent, reports(withActions(observed(hubv1.StateStarting, 4, "cfg-2"), "r1", "")), reports(reached)}, state: hubv1.IntentConverged, attempt: hubv1.AttemptSucceeded},
		{name: "an interrupted restart blocks", action: "r1", steps: []step{sent, reports(withActions(observed(hubv1.StateRunning, 4, "cfg-2"), "", "r1"))}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptDispatched, failure: "action_interrupted"},
		{name: "unacknowledged restart is requeued", action: "r1", steps: []step{sent, nextBootReports(older)}, state: hubv1.IntentAccepted, attempt: hubv1.AttemptFailed, due: true},
		{name: "acknowledged then lost restart blocks", action: "r1", steps: []step{sent, acknowledged, nextBootReports(gone)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptFailed, failure: "action_interrupted"},
		{name: "observed then lost restart blocks", action: "r1", steps: []step{sent, expired, reports(reached), reportsFully(gone)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptAmbiguous, failure: "action_interrupted"},
		{name: "succeeded then lost restart blocks", action: "r1", steps: []step{sent, reports(starting), succeeded, reportsFully(gone)}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptSucceeded, failure: "action_interrupted"},
		{name: "re-enrollment blocks a dispatched restart", action: "r1", steps: []step{sent, reenrolled}, state: hubv1.IntentBlocked, attempt: hubv1.AttemptAmbiguous, failure: "action_interrupted"},
		{name: "re-enrollment keeps an undispatched restart", action: "r1", steps: []step{reenrolled}, state: hubv1.IntentAccepted, due: true},
		{name: "re-enrollment keeps a state change", steps: []step{sent, reenrolled}, state: hubv1.IntentConverging, attempt: hubv1.AttemptDispatched},

		{name: "superseded before it was sent", steps: []step{superseded}, state: hubv1.IntentSuperseded},
		{name: "superseded after it was sent", steps: []step{sent, superseded}, state: hubv1.IntentSuperseded, attempt: hubv1.AttemptDispatched},
		{name: "superseded: late result changes only the attempt", steps: []step{sent, superseded, fails(hubv1.ClassPermanent)}, state: hubv1.IntentSuperseded, attempt: hubv1.AttemptFailed},
		{name: "superseded: lease expiry changes only the attempt", steps: []step{sent, superseded, expired}, state: hubv1.IntentSuperseded, attempt: hubv1.AttemptAmbiguous},
		{name: "converged intent is not superseded", steps: []step{sent, reports(reached), superseded}, state: hubv1.IntentConverged, attempt: hubv1.AttemptSucceeded},
		{name: "canceled before it was sent", steps: []step{canceled}, state: hubv1.IntentCanceled},
		{name: "canceled after it was sent, outcome shown", steps: []step{sent, canceled, acknowledged, succeeded}, state: hubv1.IntentCanceled, attempt: hubv1.AttemptSucceeded},
		{name: "canceled while ambiguous", steps: []step{sent, expired, canceled}, state: hubv1.IntentCanceled, attempt: hubv1.AttemptAmbiguous, failure: "lease_expired"},
		{name: "blocked can be canceled", steps: []step{sent, fails(hubv1.ClassPermanent), canceled}, state: hubv1.IntentCanceled, attempt: hubv1.AttemptFailed, failure: "start_failed"},
		{name: "canceled stays canceled", steps: []step{canceled, reports(reached)}, state: hubv1.IntentCanceled},
		{name: "the node was deleted", steps: []step{sent, nodeDeleted}, state: hubv1.IntentCanceled, attempt: hubv1.AttemptAmbiguous},
	} {
		t.Run(c.name, func(t *testing.T) {
			i := newIntent(c.action)
			for _, s := range c.steps {
				s(i)
			}
			var attempt hubv1.AttemptState
			if i.Attempt != nil {
				attempt = i.Attempt.State
			}
			if i.State != c.state || attempt != c.attempt || failureCode(i.Failure) != c.failure {
				t.Errorf("got intent %s, attempt %q, failure %q", i.State, attempt, failureCode(i.Failure))
			}
			if (i.AwaitingReportSince != nil) != c.awaits || i.Dispatchable(noon) != c.due {
				t.Errorf("awaits a report: %v, due: %v", i.AwaitingReportSince != nil, i.Dispatchable(noon))
			}
			if i.Ended() != (i.FinishedAt != nil) {
				t.Errorf("state %s, finished at %v", i.State, i.FinishedAt)
			}
		})
	}
}

func TestCancelEndedIntent(t *testing.T) {
	for _, end := range []step{superseded, canceled, func(i *Intent) { sent(i); reports(observed(hubv1.StateRunning, 4, "cfg-2"))(i) }} {
		i := newIntent("")
		end(i)
		var terminal *TerminalError
		if err := i.Cancel(noon); !errors.As(err, &terminal) || terminal.State != i.State {
			t.Errorf("cancel of a %s intent: %v", i.State, err)
		}
	}
}

func TestRetryBudget(t *testing.T) {
	i, now := newIntent(""), noon
	for try := 1; i.State != hubv1.IntentBlocked; try++ {
		if try > RetryBudget {
			t.Fatal("retry budget exceeded")
		}
		i.Dispatch(now, "a", boot1)
		i.Fail(now, hubv1.Failure{Class: hubv1.ClassCapacity, Code: "disk_full", Message: "no space"}, 0.999)
		if i.State == hubv1.IntentRetrying {
			if i.Dispatchable(now) {
				t.Fatalf("retry %d is not delayed", try)
			}
			now = *i.Retry.NextAt
			if !i.Dispatchable(now) {
				t.Fatalf("retry %d is not due at NextAt", try)
			}
		}
	}
	if i.Retry.Count != RetryBudget || failureCode(i.Failure) != "retry_budget_exhausted" || i.Failure.Class != hubv1.ClassCapacity {
		t.Errorf("blocked after %d: %+v", i.Retry.Count, i.Failure)
	}
	if waited := now.Sub(noon); waited < 4*time.Minute || waited > 20*time.Minute {
		t.Errorf("total retry delay = %v", waited)
	}
}

func TestNodeUnavailableUsesNoBudget(t *testing.T) {
	i, now := newIntent(""), noon
	for range 3 * RetryBudget {
		i.Dispatch(now, "a", boot1)
		i.Fail(now, hubv1.Failure{Class: hubv1.ClassNodeUnavailable, Code: "shutting_down"}, 0)
		if i.State != hubv1.IntentRetrying {
			t.Fatalf("got %s", i.State)
		}
		now = *i.Retry.NextAt
	}
	if i.Retry.Count != 0 {
		t.Errorf("retry count = %d, want 0", i.Retry.Count)
	}
}

func TestStateLossResetsBudget(t *testing.T) {
	i := newIntent("")
	for range RetryBudget - 1 {
		i.Dispatch(noon, "attempt", Boot{ID: "boot"})
		i.Fail(noon, hubv1.Failure{Class: hubv1.ClassTransient, Code: "start_failed"}, 0)
	}
	i.Dispatch(noon, "attempt", Boot{ID: "boot"})
	i.Observe(noon, observed(hubv1.StateRunning, 4, "cfg-2"), ReportInfo{Boot: "boot"})
	if i.State != hubv1.IntentConverged || i.Retry.Count != RetryBudget-1 {
		t.Fatalf("state is %s after %d failures", i.State, i.Retry.Count)
	}
	i.Observe(noon, observed(hubv1.StateAbsent, 0, ""), ReportInfo{Boot: "boot", Full: true})
	i.Dispatch(noon, "attempt", Boot{ID: "boot"})
	i.Fail(noon, hubv1.Failure{Class: hubv1.ClassTransient, Code: "start_failed"}, 0)
	if i.State != hubv1.IntentRetrying || i.Retry.Count != 1 {
		t.Errorf("state %s, retry count %d; want retrying with a fresh budget", i.State, i.Retry.Count)
	}
}

func TestRetryDelayIsBounded(t *testing.T) {
	for n := range 100 {
		for _, jitter := range []float64{-1, 0, 0.5, 0.999, 2} {
			if d := RetryDelay(n, jitter); d < RetryMin || d > RetryMax {
				t.Errorf("RetryDelay(%d, %v) = %v", n, jitter, d)
			}
		}
	}
	if RetryDelay(1, 0) != RetryMin || RetryDelay(1, 1) != 2*RetryMin || RetryDelay(2, 0) != 2*RetryMin || RetryDelay(64, 1) != RetryMax {
		t.Errorf("from %v, %v, %v to %v", RetryDelay(1, 0), RetryDelay(1, 1), RetryDelay(2, 0), RetryDelay(64, 1))
	}
}

func TestRedeliverable(t *testing.T) {
	i := newIntent("")
	sent(i)
	soon, late := noon.Add(RedeliverAfter), noon.Add(DispatchLease)
	if i.Redeliverable(noon, boot1.ID) || !i.Redeliverable(soon, boot1.ID) || i.Redeliverable(soon, boot2.ID) || i.Redeliverable(late, boot1.ID) {
		t.Error("want redelivery only to the same boot, after the delay and within the lease")
	}
	acknowledged(i)
	if i.Redeliverable(soon, boot1.ID) {
		t.Error("acknowledged attempt is redeliverable")
	}
	j := newIntent("")
	sent(j)
	superseded(j)
	if j.Redeliverable(soon, boot1.ID) {
		t.Error("superseded attempt is redeliverable")
	}
}

func TestAcknowledgeRenewsLease(t *testing.T) {
	i := newIntent("")
	sent(i)
	i.Acknowledge(noon.Add(time.Second))
	i.Acknowledge(noon.Add(time.Minute))
	if want := noon.Add(time.Minute + AckLease); !i.Attempt.LeaseExpiresAt.Equal(want) || !i.Attempt.AcknowledgedAt.Equal(noon.Add(time.Second)) {
		t.Errorf("lease until %v, acknowledged at %v", i.Attempt.LeaseExpiresAt, i.Attempt.AcknowledgedAt)
	}
	if i.Expire(noon.Add(AckLease)) || !i.Expire(noon.Add(time.Minute+AckLease)) {
		t.Error("want expiry exactly at the end of the renewed lease")
	}
}

func TestDuplicateEventsAreIgnored(t *testing.T) {
	i := newIntent("")
	sent(i)
	succeeded(i)
	for name, again := range map[string]bool{
		"success": i.Succeed(noon), "failure": i.Fail(noon, hubv1.Failure{Class: hubv1.ClassPermanent}, 0), "acknowledgment": i.Acknowledge(noon), "expiry": i.Expire(noon.Add(time.Hour)),
	} {
		if again {
			t.Errorf("%s after success changed something", name)
		}
	}
	o := observed(hubv1.StateRunning, 4, "cfg-2")
	e := ReportInfo{Boot: boot1.ID, Full: true}
	if !i.Observe(noon, o, e) || i.Observe(noon.Add(time.Second), o, e) {
		t.Error("want only the first of two identical reports to change the intent")
	}
}

func TestClockSetBack(t *testing.T) {
	set := time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC)
	back := set.Add(-2 * time.Hour)
	next := set.Add(RetryMin)
	i := &Intent{State: hubv1.IntentRetrying, Generation: 1, Retry: hubv1.RetryState{Count: 1, Budget: RetryBudget, NextAt: &next}}
	if i.Dispatchable(set) || !i.Dispatchable(next) || !i.Dispatchable(back) {
		t.Error("want the retry to be due only at NextAt or after the clock is set back")
	}
	i.Dispatch(set, "attempt", Boot{ID: "boot", Seq: 1})
	if i.Expire(set) || i.Expire(set.Add(DispatchLease-time.Second)) {
		t.Error("lease expired early")
	}
	if !i.Expire(back) || i.Attempt.State != hubv1.AttemptAmbiguous {
		t.Error("lease did not expire after the clock was set back")
	}
}
