package agentapi_test

import (
	"errors"
	"fmt"
	"math"
	"net/http"
	"strings"
	"sync"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	protocol "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestReportUpdatesStream(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	version := fx.publish(content(1))
	i := fx.declare(mutation("node-a", "orders", hubv1.StateRunning, version))
	c := a.poll().Commands[0]
	r := a.next(false, running("orders", i.Generation, version))
	r.Attempts = []agentv1.AttemptReport{{AttemptID: c.AttemptID, State: hubv1.AttemptSucceeded}}
	resp := a.send(r)
	if resp.AcceptedSeq != r.ReportSeq || resp.FullRequired {
		t.Errorf("%+v", resp)
	}
	s := fx.stream("node-a", "orders")
	if s.Status.Convergence.State != hubv1.ConvergenceInSync || s.Status.Observed.ConfigVersion != version {
		t.Errorf("%+v", s.Status)
	}
	if got := fx.intent(i.ID).State; got != hubv1.IntentConverged {
		t.Errorf("the intent is %s", got)
	}
}

func TestStaleReportReturnsCursor(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	late := a.next(false, running("late", 1, ""))
	a.report(false)
	newest := a.next(false)
	a.send(newest)
	for name, r := range map[string]agentv1.Report{"delayed": late, "repeated": newest} {
		_, err := a.client.Report(t.Context(), r)
		e := wantCode(t, err, http.StatusConflict, agentv1.CodeStaleReport)
		if e.Cursor() != (agentv1.Cursor{BootSeq: 1, ReportSeq: newest.ReportSeq}) {
			t.Errorf("%s: the cursor is %+v", name, e.Cursor())
		}
	}
	err := fx.store.View(t.Context(), func(r store.Reader) error {
		_, err := hub.Streams.Get(r, hubv1.StreamName("node-a", "late"))
		return err
	})
	if !errors.Is(err, store.ErrNotFound) {
		t.Errorf("stale report was stored: %v", err)
	}
	a.report(false)
}

func TestConcurrentReportsKeepNewest(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	const n = 24
	reports := make([]agentv1.Report, n)
	for i := range reports {
		reports[i] = a.next(false, running("orders", int64(i+1), ""))
	}
	var wg sync.WaitGroup
	for _, r := range reports {
		wg.Go(func() {
			if _, err := a.client.Report(t.Context(), r); err != nil && !protocol.HasCode(err, agentv1.CodeStaleReport) {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	if got := fx.stream("node-a", "orders").Status.Observed.Generation; got != n {
		t.Errorf("observed generation = %d, want %d", got, n)
	}
}

func TestFirstReportMustBeFull(t *testing.T) {
	fx := newFixture(t)
	a := fx.enrolled("node-a")
	_, err := a.client.Report(t.Context(), a.next(false))
	wantCode(t, err, http.StatusConflict, agentv1.CodeFullReportRequired)
	a.report(true)
	a.reboot("boot-2")
	if err := a.renew(); err != nil {
		t.Fatal(err)
	}
	_, err = a.client.Report(t.Context(), a.next(false))
	wantCode(t, err, http.StatusConflict, agentv1.CodeFullReportRequired)
	a.report(true)
}

func TestReportMustMatchSessionBoot(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	r := a.next(true)
	r.BootSeq++
	_, err := a.client.Report(t.Context(), r)
	wantCode(t, err, http.StatusUnprocessableEntity, hubv1.CodeValidationFailed)
}

func TestHeartbeatsWriteNothing(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	a.report(false, running("orders", 1, "cfg-1"))
	revision, updates := fx.revision(), fx.store.updates.Load()
	for i := range 30 {
		fx.clock.Advance(agentv1.HeartbeatInterval)
		s := running("orders", 1, "cfg-1")
		s.Metrics = &hubv1.Metrics{InputMessages: int64(i), LagMessages: -1}
		switch i % 3 {
		case 0:
			a.report(false)
		case 1:
			a.report(false, s)
		default:
			a.report(true, s)
		}
	}
	if r, u := fx.revision(), fx.store.updates.Load(); r != revision || u != updates {
		t.Errorf("heartbeats made %d revisions in %d transactions", r-revision, u-updates)
	}
	m, ok := fx.presence.Metrics("node-a", "orders")
	if !ok || m.Counters.InputMessages != 29 || m.Before.InputMessages != 28 || m.ReportedAt.Sub(m.BeforeAt) != agentv1.HeartbeatInterval {
		t.Errorf("the counters are %+v", m)
	}
	if last, ok := fx.presence.LastReport("node-a"); !ok || !last.Equal(fx.clock.Now()) {
		t.Errorf("the last report was at %v", last)
	}
}

func TestReportsAfterRestart(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	old := a.next(false, running("orders", 1, ""))
	a.report(false, running("orders", 2, ""))
	a.report(false)
	fx.restart()
	a.reconnect()
	updates := fx.store.updates.Load()
	_, err := a.client.Report(t.Context(), old)
	wantCode(t, err, http.StatusConflict, agentv1.CodeStaleReport)
	if resp := a.report(false); !resp.FullRequired {
		t.Error("restarted server did not request a full report")
	}
	a.report(true, running("orders", 2, ""))
	if resp := a.report(false); resp.FullRequired {
		t.Error("full report was requested twice")
	}
	if u := fx.store.updates.Load(); u != updates {
		t.Errorf("%d transactions", u-updates)
	}
}

func TestSkippedReportIsStaleAfterRestart(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	a.report(false, running("orders", 1, ""))
	failed := running("orders", 1, "")
	failed.State = hubv1.StateFailed
	late := a.next(false, failed)
	a.report(false, running("orders", 1, ""))
	fx.restart()
	a.reconnect()
	_, err := a.client.Report(t.Context(), late)
	wantCode(t, err, http.StatusConflict, agentv1.CodeStaleReport)
	if got := fx.stream("node-a", "orders").Status.Observed.State; got != hubv1.StateRunning {
		t.Errorf("the stream is shown as %s", got)
	}
	a.report(false)
}

func TestReportWithFullStore(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	fx.store.full.Store(true)
	r := a.next(false, running("orders", 1, ""))
	_, err := a.client.Report(t.Context(), r)
	wantCode(t, err, http.StatusServiceUnavailable, hubv1.CodeRepositoryUnavailable)
	fx.store.full.Store(false)
	a.send(r) // the failed report must not have advanced the cursor
	if got := fx.stream("node-a", "orders").Status.Observed.Generation; got != 1 {
		t.Errorf("observed generation %d", got)
	}
}

func TestReportValidation(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	long := strings.Repeat("x", 1000)
	for field, change := range map[string]func(*agentv1.Report){
		"boot_id":                 func(r *agentv1.Report) { r.BootID = long },
		"boot_seq":                func(r *agentv1.Report) { r.BootSeq = -1 },
		"report_seq":              func(r *agentv1.Report) { r.ReportSeq = 0 },
		"streams[0].stream_id":    func(r *agentv1.Report) { r.Streams[0].StreamID = "__secret" },
		"streams[1].stream_id":    func(r *agentv1.Report) { r.Streams[1].StreamID = "a" },
		"streams[0].state":        func(r *agentv1.Report) { r.Streams[0].State = "sleeping" },
		"streams[0].generation":   func(r *agentv1.Report) { r.Streams[0].Generation = -4 },
		"streams[1].generation":   func(r *agentv1.Report) { r.Streams[1].Generation = math.MaxInt64 },
		"streams[0].target.state": func(r *agentv1.Report) { r.Streams[0].Target.State = hubv1.StateFailed },
		"streams[0].target.config_digest": func(r *agentv1.Report) {
			r.Streams[0].Target = hubv1.StreamTarget{State: hubv1.StateRunning, ConfigDigest: long}
		},
		"streams[0].config_version":       func(r *agentv1.Report) { r.Streams[0].ConfigVersion = long },
		"streams[0].completed_actions":    func(r *agentv1.Report) { r.Streams[0].CompletedActions = make([]string, 1000) },
		"streams[0].interrupted_actions[": func(r *agentv1.Report) { r.Streams[0].InterruptedActions = []string{"a b"} },
		"streams[0].error.class":          func(r *agentv1.Report) { r.Streams[0].Error = &hubv1.Failure{Class: "bad", Code: "x"} },
		"streams[0].backlog":              func(r *agentv1.Report) { r.Streams[0].Backlog.Buffer.Messages = -1 },
		"streams[0].metrics.flow":         func(r *agentv1.Report) { r.Streams[0].Metrics = &hubv1.Metrics{Flow: &hubv1.Flow{Failed: 1 << 62}} },
		"streams[0].metrics":              func(r *agentv1.Report) { r.Streams[0].Metrics = &hubv1.Metrics{Errors: -1} },
		"streams":                         func(r *agentv1.Report) { r.Streams = make([]agentv1.StreamReport, 6000) },
		"attempts[0].state": func(r *agentv1.Report) {
			r.Attempts = []agentv1.AttemptReport{{AttemptID: "x", State: hubv1.AttemptDispatched}}
		},
		"attempts[0].failure": func(r *agentv1.Report) {
			r.Attempts = []agentv1.AttemptReport{{AttemptID: "x", State: hubv1.AttemptFailed}}
		},
		"attempts[0].attempt_id": func(r *agentv1.Report) { r.Attempts = []agentv1.AttemptReport{{State: hubv1.AttemptSucceeded}} },
	} {
		r := a.next(true, running("a", 1, ""), running("b", 1, ""))
		change(&r)
		_, err := a.client.Report(t.Context(), r)
		if e := wantCode(t, err, http.StatusUnprocessableEntity, hubv1.CodeValidationFailed); !strings.Contains(e.Message, field) {
			t.Errorf("%s: the message is %q", field, e.Message)
		}
	}
	for name, body := range map[string]string{
		"unknown field": `{"boot_id":"b","boot_seq":1,"report_seq":1,"color":"red"}`,
		"not JSON":      `{"boot_id"`,
		"two values":    `{"boot_id":"b","boot_seq":1,"report_seq":1} {}`,
		"wrong type":    `{"boot_id":"b","boot_seq":"1","report_seq":1}`,
		"nothing":       ``,
	} {
		if status, got := fx.raw("POST", "/agent/v1/reports", fx.tokenOf(a), body); status != 400 || got["code"] != "bad_request" {
			t.Errorf("%s: %d %v", name, status, got)
		}
	}
	if status, got := fx.raw("POST", "/agent/v1/reports", fx.tokenOf(a), `{"boot_id":"`+strings.Repeat("x", 5<<20)+`"}`); status != 413 {
		t.Errorf("too large: %d %v", status, got)
	}
}

func TestLongMessagesAreTruncated(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	s := running("orders", 1, "")
	s.State, s.Error = hubv1.StateFailed, &hubv1.Failure{Class: hubv1.ClassTransient, Code: "exit_status", Message: strings.Repeat("é", 100_000)}
	a.report(false, s)
	if got := fx.stream("node-a", "orders").Status.Observed.Failure.Message; len(got) > 3<<10 || !strings.HasPrefix(got, "éé") {
		t.Errorf("%d bytes were kept", len(got))
	}
}

func TestHealthIsLimited(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	long := "\x1b[2J" + strings.Repeat("é", 2000)
	s := running("orders", 1, "")
	s.HealthyConfigVersion, s.Metrics = "cfg-1", &hubv1.Metrics{}
	for i := range 200 {
		s.Conditions = append(s.Conditions, hubv1.StreamCondition{Type: hubv1.ConditionRestartRequired, Message: long})
		s.Metrics.Components = append(s.Metrics.Components, hubv1.ComponentHealth{Path: fmt.Sprint("pipeline.processors.", i%150), Kind: "processor", Healthy: true})
	}
	s.Metrics.Components = append(s.Metrics.Components, hubv1.ComponentHealth{Path: "zzz", Kind: "output", LastError: long})
	a.report(false, s)
	o := fx.stream("node-a", "orders").Status.Observed
	if m := o.Conditions[0].Message; o.HealthyConfigVersion != "cfg-1" || len(o.Conditions) != 8 || len(m) > 3<<10 || strings.Contains(m, "\x1b") {
		t.Errorf("stored healthy version %q and %d conditions, the first %q", o.HealthyConfigVersion, len(o.Conditions), m)
	}
	m, _ := fx.presence.Metrics("node-a", "orders")
	kept := m.Counters.Components
	if last := kept[len(kept)-1]; len(kept) != 128 || kept[0].Path == kept[1].Path || last.Path != "zzz" || len(last.LastError) > 1<<10 {
		t.Errorf("kept %d components, the last %+v", len(kept), last)
	}
}

func TestUnknownPathErrorFormat(t *testing.T) {
	fx := newFixture(t)
	for path, status := range map[string]int{"/agent/v1/nothing": 404, "/agent/v1": 404, "/agent/v1/reports": 405} {
		got, body := fx.raw("GET", path, "", "")
		if got != status || body["code"] == "" || body["message"] == "" || body["correlation_id"] == "" {
			t.Errorf("%s: %d %v", path, got, body)
		}
	}
}

func TestConcurrentNodeReports(t *testing.T) {
	fx := newFixture(t)
	const n = 20
	agents := make([]*agent, n)
	for i := range agents {
		agents[i] = fx.enrolled(fmt.Sprintf("node-%d", i))
	}
	var wg sync.WaitGroup
	for _, a := range agents {
		wg.Go(func() {
			if _, err := a.client.Report(t.Context(), a.next(true, running("orders", 1, ""))); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	if ages := fx.presence.ReportAges(); len(ages) != n {
		t.Errorf("%d nodes reported", len(ages))
	}
}
