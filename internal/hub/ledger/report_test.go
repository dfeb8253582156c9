package ledger

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

func (fx *fixture) changes(a *agent, r *agentv1.Report) (changes bool) {
	fx.fail.Helper()
	fx.view(func(reader store.Reader) (err error) {
		out, err := fx.ledger.PreviewReport(reader, a.id, r)
		changes = out.Changed
		return err
	})
	return changes
}

func (fx *fixture) revision() (n int64) {
	fx.view(func(r store.Reader) error { n = r.Revision(); return nil })
	return n
}

func TestStaleReportsAreRejected(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	fx.declare("n", "orders", hubv1.StateRunning)
	delayed := a.report(true)
	a.work()
	var stale *hub.StaleReportError
	if _, err := a.send(delayed); !errors.As(err, &stale) || stale.Cursor.Boot != a.boot || stale.Cursor.ReportSeq != a.seq {
		t.Fatalf("a delayed report: %v", err)
	}
	earlier := a.report(true)
	a.reboot()
	if _, err := a.send(earlier); !errors.As(err, &stale) {
		t.Fatalf("a report of an older boot: %v", err)
	}
	clone := a.report(true)
	clone.BootID = "clone"
	if _, err := a.send(clone); !errors.Is(err, hub.ErrIdentityConflict) {
		t.Fatalf("a report of a clone: %v", err)
	}
	if _, err := (&agent{fx: fx, id: "other", boot: a.boot}).send(a.report(true)); !errors.Is(err, hub.ErrNotEnrolled) {
		t.Fatalf("report from an unknown node: %v", err)
	}
	fx.expect("n", "orders", "in_sync")
}

func TestHeartbeatsStoreNothing(t *testing.T) {
	fx := newFixture(t)
	a := fx.agent("n")
	if !fx.changes(a, a.report(true)) {
		t.Fatal("first report not detected as a change")
	}
	a.sendReport(true)
	fx.declare("n", "orders", hubv1.StateRunning)
	commands, _ := a.poll()
	a.accept(commands[0])
	r := a.report(false)
	r.Streams = nil
	if !fx.changes(a, r) {
		t.Error("acknowledgment not detected as a change")
	}
	a.apply()
	a.sendReport(false)
	a.sendReport(true)
	before := fx.revision()
	for _, full := range []bool{false, true} {
		r := a.report(full)
		r.Attempts = []agentv1.AttemptReport{{AttemptID: commands[0].AttemptID, State: hubv1.AttemptSucceeded}}
		if fx.changes(a, r) {
			t.Errorf("repeated report (full %v) detected as a change", full)
		}
		if out, err := a.send(r); err != nil || out.Changed {
			t.Errorf("repeated report (full %v) was stored: %+v %v", full, out, err)
		}
	}
	if fx.revision() != before {
		t.Error("heartbeats changed the store revision")
	}
	a.disk["orders"].state = hubv1.StateFailed
	if !fx.changes(a, a.report(false)) {
		t.Error("failure not detected as a change")
	}
	a.disk = nil
	if !fx.changes(a, a.report(true)) || fx.changes(a, a.report(false)) {
		t.Error("want a missing stream to be a change only in a full report")
	}
}

func TestReportIgnoresOtherNodesAttempts(t *testing.T) {
	fx := newFixture(t)
	a, b := fx.online("a"), fx.online("b")
	i := fx.declare("a", "orders", hubv1.StateRunning)
	commands, _ := a.poll()
	r := b.report(false)
	for _, id := range []string{commands[0].AttemptID, "attempt-1-1-guess", "attempt-", "attempt-x", "intent-1-1", ""} {
		r.Attempts = append(r.Attempts, agentv1.AttemptReport{AttemptID: id, State: hubv1.AttemptFailed, Failure: &hubv1.Failure{Class: hubv1.ClassPermanent}})
	}
	if _, err := b.send(r); err != nil {
		t.Fatal(err)
	}
	if got := fx.intent(i.ID); got.State != hubv1.IntentConverging || got.Attempt.State != hubv1.AttemptDispatched {
		t.Errorf("intent changed to %+v", got)
	}
}

func TestFullReportMarksMissingStreams(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	i := fx.declare("n", "orders", hubv1.StateRunning)
	a.work()
	a.disk = map[string]*agentStream{}
	a.sendReport(false)
	fx.expect("n", "orders", "in_sync")
	a.sendReport(true)
	fx.expect("n", "orders", "pending")
	fx.expectState(i.ID, hubv1.IntentAccepted)
	a.work()
	fx.expect("n", "orders", "in_sync")
}

func TestReportRecordsUnknownBoot(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("n")
	a.boot = hub.Boot{ID: "later", Seq: a.boot.Seq + 5}
	if commands, full := a.poll(); len(commands) > 0 || !full {
		t.Fatalf("polled %v, full required %v", commands, full)
	}
	a.sendReport(true)
	fx.view(func(r store.Reader) error {
		n, err := hub.Nodes.Get(r, "n")
		if err == nil && n.Status.Boot != a.boot {
			t.Errorf("the newest boot is %+v", n.Status.Boot)
		}
		return err
	})
}

func TestReportsAreChargedForWhatTheyRead(t *testing.T) {
	a := newFixture(t).online("n")
	size := func(streams ...agentv1.StreamReport) int {
		r := a.report(false)
		r.Streams = streams
		out, err := a.send(r)
		if err != nil {
			t.Fatal(err)
		}
		return out.Size
	}
	large := make([]agentv1.StreamReport, 100)
	for i := range large {
		large[i] = agentv1.StreamReport{
			StreamID: fmt.Sprint("s", i), State: hubv1.StateRunning, Generation: 1,
			CompletedActions: slices.Repeat([]string{strings.Repeat("a", 128)}, 64),
		}
	}
	size(large...)
	small := agentv1.StreamReport{StreamID: "new", State: hubv1.StateRunning, Generation: 1}
	if got := size(small); got < 50 {
		t.Errorf("a report that read 800 KiB was charged %d KiB", got)
	}
	small.Generation++
	if got := size(small); got != 2 {
		t.Errorf("a report that read one stream was charged %d KiB", got)
	}
}
