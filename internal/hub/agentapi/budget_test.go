package agentapi_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/agentapi"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestUndeclaredStreamsAreLimited(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	fx.declare(mutation("node-a", "orders", hubv1.StateRunning, fx.publish(content(1))))
	stored := func() (total int) {
		fx.update(func(tx store.Tx) (err error) {
			_, total, err = hub.Streams.List(tx, store.Query{Limit: 1})
			return err
		})
		return total
	}
	for round := range 2 {
		var streams []agentv1.StreamReport
		for i := range ledger.MaxUndeclared * 2 / 3 {
			streams = append(streams, agentv1.StreamReport{StreamID: fmt.Sprintf("s-%d-%d", round, i), State: hubv1.StateAbsent})
		}
		a.report(false, append(streams, running("orders", int64(round), ""))...)
	}
	if n, s := stored(), fx.stream("node-a", "orders"); n != ledger.MaxUndeclared+1 || s.Status.Observed.Generation != 1 {
		t.Errorf("%d streams are stored; the declared one shows %+v", n, s.Status.Observed)
	}
	a.report(true)
	if n := stored(); n != 1 {
		t.Errorf("%d streams are left after a full report", n)
	}
}

func TestWriteBudget(t *testing.T) {
	fx := newFixture(t, func(c *agentapi.Config) { c.WriteBurst = 200 })
	a, other := fx.newAgent("node-a"), fx.online("node-b")
	token := fx.register("node-a")
	a.mustEnroll(token)
	a.report(true)
	// exhaust repeats write until it is throttled.
	exhaust := func(what string, limit int, write func(i int) error) time.Duration {
		t.Helper()
		for i := range limit {
			if err := write(i); err != nil {
				if i == 0 {
					t.Fatalf("%s: the budget did not refill: %v", what, err)
				}
				return wantCode(t, err, http.StatusTooManyRequests, hubv1.CodeRateLimited).RetryAfter
			}
		}
		t.Fatalf("%s are not limited", what)
		return 0
	}
	large := make([]agentv1.StreamReport, 2)
	for i := range large {
		large[i] = running(fmt.Sprint("s", i), 0, "")
		large[i].Error = &hubv1.Failure{Class: hubv1.ClassTransient, Code: "x", Message: strings.Repeat("<", 2000)}
	}
	after := exhaust("reports", 20, func(int) error {
		for i := range large {
			large[i].Generation++
		}
		_, err := a.client.Report(t.Context(), a.next(false, large...))
		return err
	})
	other.report(false, running("orders", 1, ""))

	// Commands pay for the reports that they cause.
	fx.clock.Advance(after - time.Second)
	version := fx.publish(content(1))
	for i := range 5 {
		fx.declare(mutation("node-a", fmt.Sprint("new", i), hubv1.StateRunning, version))
	}
	a.poll()
	a.report(false, running("new0", 1, version))

	after = exhaust("boots", 5, func(i int) error { a.reboot(fmt.Sprint("boot", i)); return a.renew() })
	fx.clock.Advance(after)
	exhaust("enrollments", 3, func(int) error { _, err := a.client.Enroll(t.Context(), a.enrollment(token)); return err })
}

func TestWaitingReportEndsWithItsRequest(t *testing.T) {
	fx := newFixture(t)
	held, err := fx.presence.LockReports(t.Context(), "node-a", "uid")
	if err != nil {
		t.Fatal(err)
	}
	defer held.Close()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := fx.presence.LockReports(ctx, "node-a", "uid"); !errors.Is(err, context.Canceled) {
		t.Errorf("LockReports = %v", err)
	}
}

func TestHugeListIsRejectedBeforeDecoding(t *testing.T) {
	fx := newFixture(t)
	token := fx.tokenOf(fx.online("node-a"))
	status, body := fx.raw(http.MethodPost, "/agent/v1/reports", token, `{"streams":[`+strings.Repeat("{},", 30_000)+`{}]}`)
	if status != http.StatusBadRequest || !strings.Contains(fmt.Sprint(body), "streams: must have at most") {
		t.Errorf("%d %v", status, body)
	}
}
