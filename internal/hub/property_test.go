package hub

import (
	"fmt"
	"testing"
	"time"

	"pgregory.net/rapid"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/testkit/property"
)

// TestIntentInvariants applies random sequences of events to one intent.
func TestIntentInvariants(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		i := newIntent(rapid.SampledFrom([]string{"", "r1"}).Draw(t, "action"))
		now, boots, dispatches := noon, 1, 0
		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			was, before := *i, i.State
			boot := fmt.Sprint("boot-", rapid.IntRange(max(1, boots-1), boots).Draw(t, "boot"))
			satisfied := false
			switch event := rapid.SampledFrom(events).Draw(t, "event"); event {
			case "time":
				now = now.Add(time.Duration(rapid.IntRange(-5, 200).Draw(t, "seconds")) * time.Second)
			case "boot":
				boots++
			case "dispatch":
				if i.Dispatchable(now) {
					dispatches++
					i.Dispatch(now, fmt.Sprint("attempt-", dispatches), Boot{ID: fmt.Sprint("boot-", boots)})
				}
			case "acknowledge":
				i.Acknowledge(now)
			case "succeed":
				i.Succeed(now)
			case "fail":
				class := rapid.SampledFrom([]hubv1.FailureClass{hubv1.ClassNodeUnavailable, hubv1.ClassTimeout, hubv1.ClassTransient, hubv1.ClassCapacity, hubv1.ClassPermanent, hubv1.ClassIncompatible, hubv1.ClassConfigRejected, hubv1.ClassAmbiguous, "?"}).Draw(t, "class")
				i.Fail(now, hubv1.Failure{Class: class, Code: "x"}, rapid.Float64Range(0, 1).Draw(t, "jitter"))
			case "expire":
				i.Expire(now)
			case "cancel":
				_ = i.Cancel(now)
			case "supersede":
				i.Supersede(now)
			case "enroll":
				i.HandleReenrollment(now)
			case "report":
				o := drawObserved(t)
				full := rapid.Bool().Draw(t, "full")
				i.Observe(now, o, ReportInfo{Boot: boot, Full: full})
				satisfied = Satisfies(&i.Desired, o, i.ActionDone) && o.Failure == nil
				blocking := o.Generation == i.Generation && o.Settled() && o.Failure != nil && o.Failure.Class.Blocks()
				if blocking && !i.Attempt.Active() && (i.InProgress() || i.State == hubv1.IntentConverged) {
					t.Fatalf("%s after the blocking observation %+v", i.State, o)
				}
			}
			if i.State == hubv1.IntentConverged && before != hubv1.IntentConverged && !satisfied {
				t.Fatalf("converged from %s without a matching observation", before)
			}
			if (before == hubv1.IntentSuperseded || before == hubv1.IntentCanceled) && i.State != before {
				t.Fatalf("%s became %s", before, i.State)
			}
			if was.Attempt != nil && i.Attempt != nil && i.Attempt.ID != was.Attempt.ID && was.Attempt.Active() {
				t.Fatal("an active attempt was replaced")
			}
			if was.AwaitingReportSince != nil && i.Attempts > was.Attempts {
				t.Fatal("dispatched while awaiting a full report")
			}
			if i.AwaitingReportSince != nil && i.State != hubv1.IntentConverging {
				t.Fatalf("a report is awaited by an intent that is %s", i.State)
			}
			if i.Retry.Count > i.Retry.Budget {
				t.Fatal("retry budget exceeded")
			}
			if i.Ended() != (i.FinishedAt != nil) {
				t.Fatalf("%s, finished at %v", i.State, i.FinishedAt)
			}
			if i.State == hubv1.IntentConverged && (i.Failure != nil || i.Attempt.Active()) {
				t.Fatalf("converged with failure %v, attempt %+v", i.Failure, i.Attempt)
			}
			if (i.State == hubv1.IntentRetrying || i.State == hubv1.IntentBlocked) && i.Failure == nil {
				t.Fatalf("%s without a failure", i.State)
			}
			if was.ActionDone && !i.ActionDone {
				t.Fatal("ActionDone was reset")
			}
		}
	})
}

var events = []string{"time", "boot", "dispatch", "dispatch", "acknowledge", "succeed", "fail", "expire", "cancel", "supersede", "enroll", "report", "report", "report"}

func drawObserved(t *rapid.T) *hubv1.Observed {
	o := &hubv1.Observed{
		State:         rapid.SampledFrom([]hubv1.State{hubv1.StateRunning, hubv1.StateRunning, hubv1.StateStopped, hubv1.StateAbsent, hubv1.StateStarting, hubv1.StateFailed, hubv1.StateCompleted}).Draw(t, "state"),
		Generation:    rapid.SampledFrom([]int64{0, 3, 4, 4, 4, 5}).Draw(t, "generation"),
		ConfigVersion: rapid.SampledFrom([]string{"", "cfg-1", "cfg-2", "cfg-2"}).Draw(t, "config"),
	}
	switch rapid.IntRange(0, 3).Draw(t, "actions") {
	case 0:
		o.CompletedActions = []string{"r1"}
	case 1:
		o.InterruptedActions = []string{"r1"}
	}
	if o.State == hubv1.StateFailed || rapid.IntRange(0, 3).Draw(t, "unhealthy") == 0 {
		o.Failure = &hubv1.Failure{Class: rapid.SampledFrom([]hubv1.FailureClass{hubv1.ClassTransient, hubv1.ClassPermanent}).Draw(t, "class"), Code: "x"}
	}
	return o
}
