package agent_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/hub"
	hubagentapi "freehold.dev/freehold/internal/hub/agentapi"
	"freehold.dev/freehold/internal/hub/controller"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

// realHub runs the real store, ledger, controllers and agent API.
type realHub struct {
	t      *testing.T
	store  store.Store
	ledger *ledger.Ledger
	addr   string
	stop   func()
}

func newRealHub(t *testing.T) *realHub {
	t.Helper()
	s := testkit.Store(t, append(hub.Kinds(), hub.Rollouts.Kind)...)
	p := &realHub{t: t, store: s, ledger: ledger.New(ledger.Config{})}
	p.start()
	t.Cleanup(func() { p.stop() })
	return p
}

// start starts the hub, reusing its previous address if it had one.
func (p *realHub) start() {
	p.t.Helper()
	registry, live := prometheus.NewPedanticRegistry(), presence.New(time.Now)
	quiet := slog.New(slog.DiscardHandler)
	workers, err := controller.New(controller.Config{Store: p.store, Ledger: p.ledger, Presence: live, Logger: quiet, Registry: registry})
	if err != nil {
		p.t.Fatal(err)
	}
	manager := reconcile.New(p.store, quiet, registry)
	if err := workers.Add(manager); err != nil {
		p.t.Fatal(err)
	}
	mux := http.NewServeMux()
	api, err := hubagentapi.New(mux, hubagentapi.Config{
		Store: p.store, Ledger: p.ledger, Presence: live, Key: bytes.Repeat([]byte{7}, 32), Version: "v1", Logger: quiet,
	})
	if err != nil {
		p.t.Fatal(err)
	}
	server := httptest.NewUnstartedServer(api.Handler())
	if p.addr != "" {
		_ = server.Listener.Close()
		server.Listener = p.listenAgain()
	}
	server.Start()
	p.addr = server.Listener.Addr().String()
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { _ = manager.Run(ctx) })
	wg.Go(func() { _ = workers.Run(ctx) })
	p.stop = func() {
		cancel()
		// This closes the listener before the connections. Otherwise the agent could reconnect, and
		// server.Close would wait for its long poll.
		_ = server.Config.Close()
		server.Close()
		wg.Wait()
	}
}

// listenAgain listens on the previous address, whose port another socket may have taken briefly.
func (p *realHub) listenAgain() (l net.Listener) {
	p.t.Helper()
	wait.NoError(p.t, "the port is free", func() (err error) {
		l, err = net.Listen("tcp", p.addr)
		return err
	})
	return l
}

func (p *realHub) update(f func(store.Tx) error) {
	p.t.Helper()
	if err := p.store.Update(p.t.Context(), f); err != nil {
		p.t.Fatal(err)
	}
}

func (p *realHub) register(node string) (token string) {
	p.t.Helper()
	token, e := p.ledger.NewEnrollment(0)
	p.update(func(tx store.Tx) error {
		_, err := p.ledger.RegisterNode(tx, node, nil, e)
		return err
	})
	return token
}

func (p *realHub) publish(content string) (version string) {
	p.t.Helper()
	p.update(func(tx store.Tx) error {
		c, _, err := p.ledger.PublishConfig(tx, hubv1.EngineBenthos, content, "", "ann")
		if err == nil {
			version = c.Name
		}
		return err
	})
	return version
}

func (p *realHub) declare(verb hubv1.Verb, state hubv1.State, version string) {
	p.t.Helper()
	p.update(func(tx store.Tx) error {
		_, err := p.ledger.Declare(tx, ledger.Mutation{Node: "node-a", Resource: "orders", Verb: verb, State: state, ConfigVersion: version, Principal: "ann", CorrelationID: "c"})
		return err
	})
}

// untilConvergence waits for the convergence of the newest generation.
func (p *realHub) untilConvergence(state hubv1.ConvergenceState, reason string) *hub.Stream {
	p.t.Helper()
	return wait.Until(p.t, fmt.Sprintf("the stream is %s %s", state, reason), func() (got *hub.Stream, ok bool) {
		if err := p.store.View(p.t.Context(), func(r store.Reader) (err error) {
			got, err = hub.Streams.Get(r, hubv1.StreamName("node-a", "orders"))
			return err
		}); err != nil {
			p.t.Fatal(err)
		}
		c := got.Status.Convergence
		return got, c.State == state && (reason == "" || c.Reason == reason)
	})
}

func (p *realHub) agent(n *node, token string) agent.Config {
	return agent.Config{
		Data: n.data, Version: "v1", Logger: slog.New(slog.NewTextHandler(n.logs, nil)),
		Enrollment: &agent.Enrollment{Server: "http://" + p.addr, NodeID: "node-a", Token: token},
		Engines:    map[hubv1.Engine]engine.Engine{hubv1.EngineBenthos: n.engine},
		Timing:     agent.Timing{RestartMin: time.Millisecond, RestartMax: 10 * time.Millisecond},
		Network:    agent.Network{RetryMin: time.Millisecond, RetryMax: 20 * time.Millisecond, Heartbeat: 100 * time.Millisecond, RejectedRetry: 20 * time.Millisecond},
	}
}

func (n *node) runOn(p *realHub, token string) {
	n.engine = newFakeEngine()
	config := p.agent(n, token)
	n.runWith(config)
}

func TestConvergesWithRealHub(t *testing.T) {
	p, n := newRealHub(t), newNode(t)
	n.runOn(p, p.register("node-a"))
	one, two, bad := p.publish("one"), p.publish("two"), p.publish("bad")
	p.declare(hubv1.VerbSetState, hubv1.StateRunning, one)
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	p.declare(hubv1.VerbSetState, "", two)
	if s := p.untilConvergence(hubv1.ConvergenceInSync, ""); s.Status.Observed.ConfigVersion != two {
		t.Errorf("observed: %+v", s.Status.Observed)
	}
	p.declare(hubv1.VerbRestart, "", "")
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	p.declare(hubv1.VerbSetState, "", bad)
	if s := p.untilConvergence(hubv1.ConvergenceBlocked, "invalid_config"); s.Status.Observed.ConfigVersion != two || s.Status.Observed.State != hubv1.StateRunning {
		t.Errorf("previous config is not running: %+v", s.Status.Observed)
	}
	p.declare(hubv1.VerbConfigRollback, "", "")
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	p.declare(hubv1.VerbSetState, hubv1.StateStopped, "")
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	p.declare(hubv1.VerbSetState, hubv1.StateRunning, "")
	p.untilConvergence(hubv1.ConvergenceInSync, "")

	p.stop() // a stream fails while the hub is down
	n.engine.run("orders").end(&hubv1.Failure{Class: hubv1.ClassTransient, Code: "exit_status", Message: "it broke"})
	n.untilRunning("orders")
	p.declare(hubv1.VerbRestart, "", "")
	p.start()
	p.untilConvergence(hubv1.ConvergenceInSync, "")

	p.declare(hubv1.VerbSetState, hubv1.StateAbsent, "")
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	if n.engine.run("orders") != nil || n.engine.overlap {
		t.Errorf("runs: %+v, overlap %v", n.engine.run("orders"), n.engine.overlap)
	}
}

// The second hub stands for the time between a backup of the first and its restore.
func TestUnknownEnrollmentKeepsItsStreams(t *testing.T) {
	restored, original := newRealHub(t), newNode(t)
	original.runOn(restored, restored.register("node-a"))
	restored.declare(hubv1.VerbSetState, hubv1.StateRunning, restored.publish("one"))
	restored.declare(hubv1.VerbSetState, hubv1.StateStopped, "")
	restored.untilConvergence(hubv1.ConvergenceInSync, "")
	original.mustStop()

	lost, recreated := newRealHub(t), newNode(t)
	recreated.runOn(lost, lost.register("node-a"))
	lost.declare(hubv1.VerbSetState, hubv1.StateRunning, lost.publish("two"))
	lost.untilConvergence(hubv1.ConvergenceInSync, "")
	recreated.mustStop()

	token, e := restored.ledger.NewEnrollment(0)
	restored.update(func(tx store.Tx) error {
		_, err := restored.ledger.RenewEnrollment(tx, "node-a", e)
		return err
	})
	recreated.runOn(restored, token)
	restored.untilConvergence(hubv1.ConvergenceBlocked, hub.CodeNodeAhead)
	recreated.untilRunning("orders")
}

func TestClonedNodeIsDetected(t *testing.T) {
	p, n := newRealHub(t), newNode(t)
	token := p.register("node-a")
	n.runOn(p, token)
	one := p.publish("one")
	p.declare(hubv1.VerbSetState, hubv1.StateRunning, one)
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	n.mustStop()
	clone := newNode(t)
	if err := os.CopyFS(clone.data, os.DirFS(n.data)); err != nil {
		t.Fatal(err)
	}
	n.runOn(p, token)
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	clone.runOn(p, token)
	wait.Until(t, "the hub reports an identity conflict", func() (node *hub.Node, ok bool) {
		if err := p.store.View(t.Context(), func(r store.Reader) (err error) {
			node, err = hub.Nodes.Get(r, "node-a")
			return err
		}); err != nil {
			t.Fatal(err)
		}
		return node, len(node.Status.Conditions) == 1 && node.Status.Conditions[0].Type == hubv1.ConditionIdentityConflict
	})
	wait.Until(t, "one agent is rejected", func() (states []string, rejected bool) {
		for _, data := range []string{n.data, clone.data} {
			s, err := agent.ReadStatus(t.Context(), data)
			states = append(states, fmt.Sprintf("%+v, %v", s, err))
			rejected = rejected || err == nil && !s.Hub.Connected && s.Hub.Code != "" && s.Hub.Code != "unreachable"
		}
		return states, rejected
	})
	wait.Until(t, "an error is logged", func() (string, bool) {
		logs := n.logs.String() + clone.logs.String()
		return logs, strings.Contains(logs, "level=ERROR")
	})
}

func TestMalformedHubResponses(t *testing.T) {
	p, n := newRealHub(t), newNode(t)
	n.runOn(p, p.register("node-a"))
	p.declare(hubv1.VerbSetState, hubv1.StateRunning, p.publish("one"))
	p.untilConvergence(hubv1.ConvergenceInSync, "")
	p.stop()
	listener := p.listenAgain()
	asked := make(chan struct{}, 1)
	odd := &http.Server{ReadHeaderTimeout: time.Minute, Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "<html>it works</html>")
		select {
		case asked <- struct{}{}:
		default:
		}
	})}
	served := make(chan struct{})
	go func() { defer close(served); _ = odd.Serve(listener) }()
	for range 5 {
		wait.Receive(t, "the agent retries", asked)
	}
	_ = odd.Close()
	<-served
	if n.engine.run("orders") == nil {
		t.Error("the stream was stopped")
	}
	p.start()
	p.declare(hubv1.VerbSetState, hubv1.StateStopped, "")
	p.untilConvergence(hubv1.ConvergenceInSync, "")
}
