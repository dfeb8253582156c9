package agentapi_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"reflect"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	protocol "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

// startPoll polls in the background and returns once the server has registered the poll.
func (a *agent) startPoll(ctx context.Context, timeout time.Duration) <-chan result[*agentv1.Commands] {
	a.fx.t.Helper()
	ch := async(func() (*agentv1.Commands, error) { return a.client.Commands(ctx, timeout) })
	wait.Until(a.fx.t, "the poll to be held", func() (int, bool) {
		n := a.fx.presence.Polls()
		return n, n > 0
	})
	return ch
}

func TestPollWakesOnWrite(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	version := fx.publish(content(1))
	ch := a.startPoll(t.Context(), time.Hour) // capped by the server
	i := fx.declare(mutation("node-a", "orders", hubv1.StateRunning, version))
	got := wait.Receive(t, "the poll response", ch)
	if got.err != nil || len(got.v.Commands) != 1 {
		t.Fatalf("%+v, %v", got.v, got.err)
	}
	c := got.v.Commands[0]
	want := agentv1.Command{
		AttemptID: c.AttemptID, IntentID: i.ID, StreamID: "orders", Generation: 1, State: hubv1.StateRunning, ConfigVersion: version, Digest: c.Digest,
		ExpiresAt: fx.clock.Now().Add(hub.DispatchLease), ExpiresInMS: hub.DispatchLease.Milliseconds(),
	}
	if c != want || c.AttemptID == "" || c.Digest == "" {
		t.Errorf("got %+v, want %+v", c, want)
	}
	if got := fx.intent(i.ID).Attempt.State; got != hubv1.AttemptDispatched {
		t.Errorf("the attempt is %s", got)
	}
}

func TestPollTimesOut(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	updates := fx.store.updates.Load()
	out, err := a.client.Commands(t.Context(), 20*time.Millisecond)
	if err != nil || out.Commands == nil || len(out.Commands) != 0 || out.FullRequired || out.Requests != nil {
		t.Errorf("%+v, %v", out, err)
	}
	if u := fx.store.updates.Load(); u != updates {
		t.Errorf("%d transactions", u-updates)
	}
	if n := fx.presence.Polls(); n != 0 {
		t.Errorf("%d polls are held", n)
	}
}

func TestPollCancellation(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	ctx, cancel := context.WithCancel(t.Context())
	ch := a.startPoll(ctx, time.Hour)
	cancel()
	if got := wait.Receive(t, "the canceled poll to return", ch); !errors.Is(got.err, context.Canceled) {
		t.Errorf("%v", got.err)
	}
	wait.Until(t, "the poll to be closed", func() (int, bool) {
		n := fx.presence.Polls()
		return n, n == 0
	})
}

func TestPollReplacesEarlierPoll(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	first := a.startPoll(t.Context(), time.Hour)
	second := async(func() (*agentv1.Commands, error) { return a.client.Commands(t.Context(), time.Hour) })
	if got := wait.Receive(t, "the first poll to return", first); got.err != nil || len(got.v.Commands) != 0 {
		t.Fatalf("%+v, %v", got.v, got.err)
	}
	fx.declare(mutation("node-a", "orders", hubv1.StateRunning, fx.publish(content(1))))
	if got := wait.Receive(t, "the second poll response", second); got.err != nil || len(got.v.Commands) != 1 {
		t.Errorf("%+v, %v", got.v, got.err)
	}
}

func TestPollOfSupersededBootFails(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	old := a.startPoll(t.Context(), time.Hour)
	next := a.clone()
	next.reboot("boot-2")
	if err := next.renew(); err != nil {
		t.Fatal(err)
	}
	wantCode(t, wait.Receive(t, "the old poll to return", old).err, http.StatusConflict, agentv1.CodeSessionSuperseded)
}

func TestRedelivery(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	i := fx.declare(mutation("node-a", "orders", hubv1.StateRunning, fx.publish(content(1))))
	first := a.poll().Commands
	if len(first) != 1 {
		t.Fatalf("%+v", first)
	}
	if again := a.poll().Commands; len(again) != 0 {
		t.Fatalf("redelivered immediately: %+v", again)
	}
	fx.clock.Advance(hub.RedeliverAfter)
	again := a.poll().Commands
	if len(again) != 1 || again[0].AttemptID != first[0].AttemptID || again[0].ExpiresInMS >= first[0].ExpiresInMS {
		t.Fatalf("%+v after %+v", again, first)
	}
	if more := a.poll().Commands; len(more) != 0 {
		t.Fatalf("redelivery is not rate limited: %+v", more)
	}
	r := a.next(false)
	r.Attempts = []agentv1.AttemptReport{{AttemptID: first[0].AttemptID, State: hubv1.AttemptAcknowledged}}
	a.send(r)
	fx.clock.Advance(hub.RedeliverAfter)
	if more := a.poll().Commands; len(more) != 0 {
		t.Errorf("sent again after it was acknowledged: %+v", more)
	}
	if got := fx.intent(i.ID); got.Attempts != 1 || got.Attempt.State != hubv1.AttemptAcknowledged {
		t.Errorf("%+v", got)
	}
}

func TestRedeliveryAfterRestart(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	fx.declare(mutation("node-a", "orders", hubv1.StateRunning, fx.publish(content(1))))
	first := a.poll().Commands
	fx.restart()
	a.reconnect()
	fx.clock.Advance(hub.RedeliverAfter)
	if again := a.poll().Commands; len(again) != 1 || again[0].AttemptID != first[0].AttemptID {
		t.Errorf("%+v after %+v", again, first)
	}
}

func TestExpiredLeaseRequestsFullReport(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	i := fx.declare(mutation("node-a", "orders", hubv1.StateRunning, fx.publish(content(1))))
	a.poll()
	ch := a.startPoll(t.Context(), time.Hour)
	fx.clock.Advance(hub.DispatchLease)
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.Advance(tx, "node-a")
		return err
	})
	fx.presence.Wake("node-a")
	got := wait.Receive(t, "the poll response", ch)
	if got.err != nil || !got.v.FullRequired || len(got.v.Commands) != 0 {
		t.Fatalf("%+v, %v", got.v, got.err)
	}
	updates := fx.store.updates.Load()
	if again := a.poll(); again.FullRequired || len(again.Commands) != 0 {
		t.Errorf("got %+v, want no commands and no repeated full report request", again)
	}
	if u := fx.store.updates.Load(); u != updates {
		t.Errorf("poll without commands used %d write transactions", u-updates)
	}
	fx.clock.Advance(5 * time.Second)
	if again := a.poll(); !again.FullRequired {
		t.Error("overdue full report was not requested again")
	}
	a.report(true) // shows that the command never arrived
	fx.clock.Advance(time.Minute)
	if again := a.poll().Commands; len(again) != 1 || again[0].IntentID != i.ID {
		t.Errorf("%+v", again)
	}
}

func TestFullReportRequestsAreRateLimited(t *testing.T) {
	fx := newFixture(t)
	agents := []*agent{fx.online("node-a"), fx.online("node-b"), fx.online("node-c")}
	fx.restart()
	asked := func() (n int) {
		for _, a := range agents {
			if a.report(false).FullRequired {
				n++
			}
		}
		return n
	}
	for _, a := range agents {
		a.reconnect()
	}
	if n := asked(); n != 1 {
		t.Errorf("%d nodes were asked simultaneously, want 1", n)
	}
	fx.clock.Advance(10 * time.Millisecond)
	if n := asked(); n != 1 {
		t.Errorf("%d nodes were asked 10ms later, want 1", n)
	}
}

func TestPollRejectsInvalidWait(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	for _, wait := range []string{"x", "-1s", "30"} {
		if status, body := fx.raw("GET", "/agent/v1/commands?wait="+wait, fx.tokenOf(a), ""); status != 400 || body["code"] != "bad_request" {
			t.Errorf("%s: %d %v", wait, status, body)
		}
	}
}

func TestPollDoesNotBlockShutdown(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	stopped := make(chan error, 1)
	go func() {
		stopped <- rest.Serve(ctx, l, fx.handler, rest.ServeOptions{Logger: fx.config.Logger, Grace: time.Hour})
	}()
	token := a.client.SessionToken()
	if a.client, err = protocol.New(protocol.Options{Server: "http://" + l.Addr().String(), Timeout: wait.Timeout}); err != nil {
		t.Fatal(err)
	}
	defer a.client.Close()
	a.client.SetSessionToken(token)
	ch := a.startPoll(t.Context(), time.Hour)
	stop()
	if got := wait.Receive(t, "the poll response", ch); got.err != nil || len(got.v.Commands) != 0 {
		t.Errorf("the poll ended with %+v, %v", got.v, got.err)
	}
	if err := wait.Receive(t, "the server to stop", stopped); err != nil {
		t.Error(err)
	}
}

func TestLogRequest(t *testing.T) {
	fx := newFixture(t)
	a, b := fx.online("node-a"), fx.online("node-b")
	var live api.Live = fx.presence
	poll := a.startPoll(t.Context(), time.Hour)
	logs := async(func() (agentv1.Response, error) {
		return live.Logs(t.Context(), "node-a", "orders", api.LogQuery{After: 7, Limit: 10, Wait: time.Minute})
	})
	got := wait.Receive(t, "the request", poll)
	if got.err != nil || len(got.v.Requests) != 1 {
		t.Fatalf("%+v, %v", got.v, got.err)
	}
	q := got.v.Requests[0]
	if want := (agentv1.Request{RequestID: q.RequestID, Kind: "logs", StreamID: "orders", After: 7, Limit: 10, WaitMS: 60_000}); !reflect.DeepEqual(q, want) {
		t.Errorf("%+v", q)
	}
	resp := agentv1.Response{Lines: []hubv1.LogLine{{Time: fx.clock.Now(), Source: "stdout", Text: "hello"}}, Next: 8}
	wantCode(t, b.client.Respond(t.Context(), q.RequestID, resp), http.StatusNotFound, hubv1.CodeNotFound)
	wantCode(t, a.client.Respond(t.Context(), q.RequestID, agentv1.Response{Next: -1}), http.StatusUnprocessableEntity, hubv1.CodeValidationFailed)
	if err := a.client.Respond(t.Context(), q.RequestID, resp); err != nil {
		t.Fatal(err)
	}
	if l := wait.Receive(t, "the log", logs); l.err != nil || len(l.v.Lines) != 1 || l.v.Lines[0].Text != "hello" || l.v.Next != 8 {
		t.Errorf("%+v, %v", l.v, l.err)
	}
	wantCode(t, a.client.Respond(t.Context(), q.RequestID, resp), http.StatusNotFound, hubv1.CodeNotFound)
}

func TestLogRequestErrors(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	if _, err := fx.presence.Logs(t.Context(), "node-b", "orders", api.LogQuery{}); !errors.Is(err, api.ErrNodeUnavailable) {
		t.Errorf("an unknown node: %v", err)
	}
	poll := a.startPoll(t.Context(), time.Hour)
	logs := async(func() (agentv1.Response, error) {
		return fx.presence.Logs(t.Context(), "node-a", "no", api.LogQuery{Wait: time.Minute})
	})
	id := wait.Receive(t, "the request", poll).v.Requests[0].RequestID
	if err := a.client.Respond(t.Context(), id, agentv1.Response{Error: "there is no such stream"}); err != nil {
		t.Fatal(err)
	}
	if l := wait.Receive(t, "the error", logs); !errors.Is(l.err, api.ErrNoLog) {
		t.Errorf("an unknown stream: %v", l.err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	logs = async(func() (agentv1.Response, error) {
		return fx.presence.Logs(ctx, "node-a", "orders", api.LogQuery{Wait: time.Minute})
	})
	wait.Until(t, "the request", func() (*agentv1.Commands, bool) {
		got := a.poll()
		return got, len(got.Requests) == 1
	})
	cancel()
	if l := wait.Receive(t, "Logs to return", logs); !errors.Is(l.err, context.Canceled) {
		t.Error(l.err)
	}

	fx.clock.Advance(hub.OfflineAfter)
	if _, err := fx.presence.Logs(t.Context(), "node-a", "orders", api.LogQuery{}); !errors.Is(err, api.ErrNodeUnavailable) {
		t.Errorf("offline node: %v", err)
	}
}

func TestLogRequestsAreBounded(t *testing.T) {
	fx := newFixture(t)
	fx.online("node-a").poll()
	ctx, cancel := context.WithCancel(t.Context())
	errs := make(chan error, 100)
	for range cap(errs) {
		go func() {
			_, err := fx.presence.Logs(ctx, "node-a", "orders", api.LogQuery{Wait: time.Minute})
			errs <- err
		}()
	}
	for range cap(errs) - 32 {
		var p *rest.Problem
		if err := wait.Receive(t, "a rate limit error", errs); !errors.As(err, &p) || p.Status != http.StatusTooManyRequests {
			t.Error(err)
		}
	}
	cancel()
	for range 32 {
		if err := wait.Receive(t, "Logs to return", errs); !errors.Is(err, context.Canceled) {
			t.Error(err)
		}
	}
}

func TestCommandsAreBatched(t *testing.T) {
	fx := newFixture(t)
	a := fx.online("node-a")
	version := fx.publish(content(1))
	for i := range 130 {
		fx.declare(mutation("node-a", fmt.Sprintf("s-%d", i), hubv1.StateRunning, version))
	}
	if n, m := len(a.poll().Commands), len(a.poll().Commands); n != 100 || m != 30 {
		t.Errorf("%d and %d commands", n, m)
	}
}
