package agent_test

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/agent/hubtest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/wait"
)

// liveStatus fails until the agent listens. Before that, ReadStatus would wait for its database lock.
func liveStatus(t testing.TB, n *node) (*agent.Status, error) {
	if _, err := os.Stat(filepath.Join(n.data, "agent.sock")); err != nil {
		return nil, err
	}
	return agent.ReadStatus(t.Context(), n.data)
}

func untilRetired(t *testing.T, n *node, code string) {
	t.Helper()
	wait.Until(t, "the stream is stopped after "+code, func() (string, bool) {
		s, err := liveStatus(t, n)
		return fmt.Sprintf("%+v, %v", s, err), err == nil && s.Running && s.Hub.Code == code && s.Streams[0].State == hubv1.StateStopped
	})
	if n.engine.run("orders") != nil {
		t.Error("the stream still runs")
	}
}

func TestReplacedAgentStaysStopped(t *testing.T) {
	for _, code := range []string{agentv1.CodeNodeReplaced, agentv1.CodeSessionSuperseded, agentv1.CodeIdentityConflict} {
		t.Run(code, func(t *testing.T) {
			h, n := hubtest.New(t), newNode(t)
			h.Publish("cfg-1", hubv1.EngineBenthos, "one")
			n.start(h)
			h.AwaitAttempt(h.Send("orders", 1, hubv1.StateRunning, "cfg-1", ""))
			h.FailWith(409, code)
			untilRetired(t, n, code)
			n.mustStop()
			if s, err := agent.ReadStatus(t.Context(), n.data); err != nil || !strings.Contains(s.Hub.Error, "freehold enroll node") {
				t.Errorf("the status does not say how to recover: %+v, %v", s, err)
			}

			h.FailWith(0, "") // as a restored database would
			n.start(h)
			untilRetired(t, n, code)
		})
	}
}

func TestOutdatedDiskRunsUntilAnotherAgentReports(t *testing.T) {
	p, original, restored := newRealHub(t), newNode(t), newNode(t)
	untilHub := func(n *node, connected bool, code string) {
		t.Helper()
		wait.Until(t, "the hub has responded", func() (any, bool) {
			s, err := liveStatus(t, n)
			return s, err == nil && s.Hub.Connected == connected && s.Hub.Code == code
		})
	}
	token := p.register("node-a")
	original.runOn(p, token)
	p.declare(hubv1.VerbSetState, hubv1.StateRunning, p.publish("one"))
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	original.mustStop()
	if err := os.CopyFS(restored.data, os.DirFS(original.data)); err != nil {
		t.Fatal(err)
	}
	original.runOn(p, token)
	untilHub(original, true, "")
	original.mustStop()

	restored.runOn(p, token)
	untilHub(restored, false, agentv1.CodeBootOutdated)
	restored.untilRunning("orders")

	original.runOn(p, token)
	untilRetired(t, restored, agentv1.CodeSessionSuperseded)
}

// reenroll runs n's agent with a new enrollment, and waits for its stream to be in sync.
func (p *realHub) reenroll(n *node) hubv1.State {
	p.t.Helper()
	token, e := p.ledger.NewEnrollment(0)
	p.update(func(tx store.Tx) error {
		_, err := p.ledger.RenewEnrollment(tx, "node-a", e)
		return err
	})
	n.runOn(p, token)
	wait.Until(p.t, "the agent has the stream", func() (string, bool) {
		s, err := liveStatus(p.t, n)
		return fmt.Sprintf("%+v, %v", s, err), err == nil && s.Hub.Connected && len(s.Streams) == 1
	})
	return p.untilConvergence(hubv1.ConvergenceInSync, "").Status.Observed.State
}

func TestJobMovesBetweenMachines(t *testing.T) {
	p, first, second := newRealHub(t), newNode(t), newNode(t)
	first.runOn(p, p.register("node-a"))
	p.declare(hubv1.VerbSetState, hubv1.StateRunning, p.publish("one"))
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	state := filepath.Join(first.data, "state", "orders", "position")
	if err := os.WriteFile(state, []byte("17"), 0o600); err != nil {
		t.Fatal(err)
	}

	p.reenroll(second)
	untilRetired(t, first, agentv1.CodeNodeReplaced)
	second.engine.run("orders").end(nil)
	wait.Until(t, "the hub records the completion", func() (any, bool) {
		s := p.untilConvergence(hubv1.ConvergenceInSync, "")
		return s, s.Spec.Job.Completed
	})

	first.mustStop()
	if got := p.reenroll(first); got != hubv1.StateCompleted || first.engine.run("orders") != nil {
		t.Errorf("the job is %s on the first machine, want completed", got)
	}
	p.declare(hubv1.VerbRestart, "", "")
	first.untilRunning("orders")
	if _, err := os.Stat(state); err != nil {
		t.Errorf("the state directory was not kept: %v", err)
	}
}

// enrollWithoutResponse enrolls n again through a proxy that loses the response, and then with a wrong token.
func (p *realHub) enrollWithoutResponse(n *node) {
	p.t.Helper()
	token, e := p.ledger.NewEnrollment(0)
	p.update(func(tx store.Tx) error {
		_, err := p.ledger.RenewEnrollment(tx, "node-a", e)
		return err
	})
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: p.addr})
	proxy.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusTeapot) }
	proxy.ModifyResponse = func(r *http.Response) error {
		if strings.HasSuffix(r.Request.URL.Path, "/enroll") {
			return errors.New("lost")
		}
		return nil
	}
	server := httptest.NewServer(proxy)
	p.t.Cleanup(server.Close)
	for _, token := range []string{token, "fhe_wrong"} {
		if _, err := agent.Enroll(p.t.Context(), p.agent(n, ""), agent.Enrollment{Server: server.URL, NodeID: "node-a", Token: token}); err == nil {
			p.t.Fatal("the enrollment succeeded")
		}
	}
}

func TestAgentCompletesEnrollmentWhoseResponseWasLost(t *testing.T) {
	p, n := newRealHub(t), newNode(t)
	n.runOn(p, p.register("node-a"))
	p.declare(hubv1.VerbSetState, hubv1.StateRunning, p.publish("one"))
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	n.mustStop()
	run := func() {
		n.engine = newFakeEngine()
		config := p.agent(n, "")
		config.Enrollment = nil
		n.runWith(config)
	}

	p.enrollWithoutResponse(n)
	for _, content := range []string{"two", "three"} {
		run()
		p.declare(hubv1.VerbSetState, "", p.publish(content))
		p.untilConvergence(hubv1.ConvergenceInSync, "")
		n.mustStop()
	}

	t.Log("a pending enrollment does not outlast a replacement")
	p.enrollWithoutResponse(n)
	p.reenroll(newNode(t))
	run()
	untilRetired(t, n, agentv1.CodeNodeReplaced)
}
