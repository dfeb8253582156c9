package agent_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/hubtest"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/wait"
)

// fakeEngine runs streams in memory. It rejects configs that start with "bad".
type fakeEngine struct {
	mu   sync.Mutex
	runs map[string]*fakeRun
	log  []string
	// overlap is set if a stream ever has two runs at once.
	overlap bool
}

type fakeRun struct {
	engine *fakeEngine
	spec   engine.Spec
	ready  chan struct{}
	done   chan struct{}
	once   sync.Once
	err    *hubv1.Failure
}

func newFakeEngine() *fakeEngine { return &fakeEngine{runs: map[string]*fakeRun{}} }

func (e *fakeEngine) Check(_ context.Context, s engine.Spec) error {
	if strings.HasPrefix(s.Content, "bad") {
		return &engine.Error{Failure: hubv1.Failure{Class: hubv1.ClassConfigRejected, Code: "invalid_config", Message: "bad content"}}
	}
	return nil
}

func (e *fakeEngine) Start(ctx context.Context, s engine.Spec) (engine.Run, error) {
	if err := e.Check(ctx, s); err != nil {
		return nil, err
	}
	if name, found := strings.CutPrefix(s.Content, "secret "); found {
		value, err := s.Secret(name)
		if err != nil {
			return nil, &engine.Error{Failure: hubv1.Failure{Class: hubv1.ClassTransient, Code: "secret_missing", Message: err.Error()}}
		}
		s.Log("engine", "the secret has "+fmt.Sprint(len(value))+" letters: "+value)
	}
	r := &fakeRun{engine: e, spec: s, ready: make(chan struct{}), done: make(chan struct{})}
	e.mu.Lock()
	e.overlap = e.overlap || e.runs[s.Stream] != nil
	e.runs[s.Stream] = r
	e.log = append(e.log, "start "+s.Content)
	e.mu.Unlock()
	s.Log("engine", "output of "+s.Content)
	close(r.ready)
	return r, nil
}

func (e *fakeEngine) Adopt(_ context.Context, s engine.Spec) (engine.Run, error) {
	r := e.run(s.Stream)
	if r == nil || r.spec.Token != s.Token {
		return nil, errors.New("no such run")
	}
	r.spec = s
	return r, nil
}

func (e *fakeEngine) Clean(context.Context, []string) error { return nil }

func (e *fakeEngine) run(stream string) *fakeRun {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.runs[stream]
}

func (r *fakeRun) end(err *hubv1.Failure) {
	r.once.Do(func() {
		r.engine.mu.Lock()
		delete(r.engine.runs, r.spec.Stream)
		r.engine.log = append(r.engine.log, "end "+r.spec.Content)
		r.err = err
		r.engine.mu.Unlock()
		close(r.done)
	})
}

func (r *fakeRun) Ready() <-chan struct{}     { return r.ready }
func (r *fakeRun) Done() <-chan struct{}      { return r.done }
func (r *fakeRun) Err() *hubv1.Failure        { return r.err }
func (r *fakeRun) Stop(context.Context) error { r.spec.Stopping(); r.end(nil); return nil }
func (r *fakeRun) Detach()                    {}
func (r *fakeRun) Release()                   {}
func (r *fakeRun) Metrics() hubv1.Metrics {
	return hubv1.Metrics{InputMessages: 7, LagMessages: -1}
}

// node is an agent in this process.
type node struct {
	t      *testing.T
	data   string
	engine *fakeEngine
	logs   *testkit.Buffer
	stop   func() error
}

func (n *node) config(h *hubtest.Hub) agent.Config {
	return agent.Config{
		Data: n.data, Version: "v1", Logger: slog.New(slog.NewTextHandler(n.logs, &slog.HandlerOptions{Level: slog.LevelDebug})),
		Enrollment: &agent.Enrollment{Server: h.URL, NodeID: "node-a", Token: hubtest.Token},
		Engines:    map[hubv1.Engine]engine.Engine{hubv1.EngineBenthos: n.engine},
		Timing:     agent.Timing{RestartMin: time.Millisecond, RestartMax: 10 * time.Millisecond, FetchMin: time.Millisecond, FetchMax: 10 * time.Millisecond},
		Network:    agent.Network{Heartbeat: 50 * time.Millisecond, RetryMin: time.Millisecond, RetryMax: 20 * time.Millisecond, RejectedRetry: 20 * time.Millisecond},
	}
}

func newNode(t *testing.T) *node {
	return &node{t: t, data: t.TempDir(), logs: &testkit.Buffer{}}
}

// start starts the agent with a new engine, as after a reboot, and stops it when the test ends.
func (n *node) start(h *hubtest.Hub) {
	n.t.Helper()
	n.engine = newFakeEngine()
	n.runWith(n.config(h))
}

func (n *node) runWith(config agent.Config) {
	n.t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- agent.Run(ctx, config) }()
	var once sync.Once
	n.stop = func() (err error) {
		once.Do(func() {
			cancel()
			err = wait.Receive(n.t, "the agent exits", ended)
		})
		return err
	}
	n.t.Cleanup(func() {
		if err := n.stop(); err != nil {
			n.t.Errorf("Run = %v\n%s", err, n.logs)
		}
	})
}

// untilRunning waits until the engine runs the stream, and returns the run.
func (n *node) untilRunning(stream string) (r *fakeRun) {
	n.t.Helper()
	wait.Until(n.t, stream+" is running", func() (*testkit.Buffer, bool) {
		r = n.engine.run(stream)
		return n.logs, r != nil
	})
	return r
}

func (n *node) mustStop() {
	n.t.Helper()
	if err := n.stop(); err != nil {
		n.t.Fatalf("Run = %v\n%s", err, n.logs)
	}
}

func TestStreamConverges(t *testing.T) {
	h, n := hubtest.New(t), newNode(t)
	h.Publish("cfg-1", hubv1.EngineBenthos, "one")
	h.Publish("cfg-2", hubv1.EngineBenthos, "two")
	n.start(h)
	first := h.Send("orders", 1, hubv1.StateRunning, "cfg-1", "")
	if a := h.AwaitAttempt(first); a.State != hubv1.AttemptSucceeded {
		t.Fatalf("%+v", a)
	}
	h.AwaitStream("orders", "to have metrics", func(s agentv1.StreamReport) bool { return s.Metrics != nil && s.Metrics.InputMessages == 7 })
	h.Send("orders", 2, hubv1.StateRunning, "cfg-2", "")
	h.AwaitStream("orders", "to run cfg-2", func(s agentv1.StreamReport) bool { return s.State == hubv1.StateRunning && s.ConfigVersion == "cfg-2" })
	h.Send("orders", 3, hubv1.StateRunning, "cfg-2", "act")
	h.AwaitStream("orders", "to be restarted", func(s agentv1.StreamReport) bool {
		return s.State == hubv1.StateRunning && len(s.CompletedActions) == 1
	})
	log := h.Logs("orders", "output of two")
	if log.Error != "" || log.Next == 0 {
		t.Errorf("log: %+v", log)
	}
	h.Send("orders", 4, hubv1.StateAbsent, "", "")
	h.AwaitState("orders", hubv1.StateAbsent, 4)
	if n.engine.overlap {
		t.Error("two runs overlapped")
	}
	if want := "start one,end one,start two,end two,start two,end two"; strings.Join(n.engine.log, ",") != want {
		t.Errorf("the engine saw %v", n.engine.log)
	}
}

func TestAgentReportsRejectedConfig(t *testing.T) {
	h, n := hubtest.New(t), newNode(t)
	h.Publish("cfg-1", hubv1.EngineBenthos, "one")
	h.Publish("cfg-2", hubv1.EngineBenthos, "bad")
	h.Publish("cfg-3", hubv1.EngineNode, "labels: {}")
	h.Publish("cfg-4", hubv1.EngineProcess, "command: true")
	n.start(h)
	h.AwaitAttempt(h.Send("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	run := n.engine.run("orders")
	for i, want := range []string{"invalid_config", "invalid_config", "engine_unknown"} {
		generation := int64(i + 2)
		a := h.AwaitAttempt(h.Send("orders", generation, hubv1.StateRunning, fmt.Sprintf("cfg-%d", generation), ""))
		if a.State != hubv1.AttemptFailed || a.Failure.Code != want {
			t.Fatalf("%+v", a)
		}
		s := h.AwaitState("orders", hubv1.StateRunning, generation)
		if s.ConfigVersion != "cfg-1" || s.Error == nil || s.Error.Code != want || n.engine.run("orders") != run {
			t.Fatalf("%+v", s)
		}
	}
}

func TestStreamsSurviveHubOutage(t *testing.T) {
	h, n := hubtest.New(t), newNode(t)
	h.Publish("cfg-1", hubv1.EngineBenthos, "one")
	n.start(h)
	h.AwaitAttempt(h.Send("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	h.FailWith(503, hubv1.CodeRepositoryUnavailable)
	n.untilRunning("orders").end(&hubv1.Failure{Class: hubv1.ClassTransient, Code: "exit_status", Message: "it broke"})
	n.untilRunning("orders")
	n.mustStop()
	n.start(h) // starts cached streams without the hub
	n.untilRunning("orders")
	h.FailWith(0, "")
	h.AwaitBoot(3) // enrollment was boot 1
	h.AwaitState("orders", hubv1.StateRunning, 1)
}

func TestSecretsAndNodeConfig(t *testing.T) {
	h, n := hubtest.New(t), newNode(t)
	dir := t.TempDir()
	h.Publish("cfg-1", hubv1.EngineBenthos, "secret db")
	h.Publish("cfg-2", hubv1.EngineNode, "secrets: {directory: "+dir+"}\nlimits: {memory: 64Mi}\nlabels: {site: berlin}\n")
	n.start(h)
	h.Send("orders", 1, hubv1.StateRunning, "cfg-1", "")
	h.AwaitStream("orders", "to miss its secret", func(s agentv1.StreamReport) bool { return s.Error != nil && s.Error.Code == "secret_missing" })
	if err := os.WriteFile(filepath.Join(dir, "db"), []byte("hush\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if a := h.AwaitAttempt(h.Send(hubv1.NodeConfig, 1, hubv1.StateRunning, "cfg-2", "")); a.State != hubv1.AttemptSucceeded {
		t.Fatalf("%+v", a)
	}
	h.AwaitState("orders", hubv1.StateRunning, 1)
	if got := n.engine.run("orders").spec.Limits.MemoryMiB; got != 64 {
		t.Errorf("the limit is %d MiB", got)
	}
	h.Logs("orders", "the secret has 4 letters: •••")
	if s, err := agent.ReadStatus(t.Context(), n.data); err != nil || s.Labels["site"] != "berlin" {
		t.Errorf("%+v %v", s, err)
	}
	h.Send(hubv1.NodeConfig, 2, hubv1.StateAbsent, "", "")
	h.AwaitState(hubv1.NodeConfig, hubv1.StateAbsent, 2)
	if s, err := agent.ReadStatus(t.Context(), n.data); err != nil || len(s.Labels) > 0 {
		t.Errorf("%+v %v", s, err)
	}
}

func TestDeleteRemovesLog(t *testing.T) {
	h, n := hubtest.New(t), newNode(t)
	h.Publish("cfg-1", hubv1.EngineBenthos, "one")
	n.start(h)
	for _, before := range []hubv1.State{hubv1.StateRunning, hubv1.StateStopped} {
		stream, generation := "was-"+string(before), int64(1)
		h.AwaitAttempt(h.Send(stream, generation, hubv1.StateRunning, "cfg-1", ""))
		h.Logs(stream, "output of one")
		if before != hubv1.StateRunning {
			generation++
			h.Send(stream, generation, before, "cfg-1", "")
			h.AwaitState(stream, before, generation)
		}
		h.Send(stream, generation+1, hubv1.StateAbsent, "", "")
		h.AwaitState(stream, hubv1.StateAbsent, generation+1)
		wait.Until(t, "the log of "+stream+" is gone", func() ([]byte, bool) {
			log, err := os.ReadFile(filepath.Join(n.data, "logs", stream+".log"))
			return log, errors.Is(err, os.ErrNotExist)
		})
	}
}

func TestReadStatus(t *testing.T) {
	h, n := hubtest.New(t), newNode(t)
	n.data = filepath.Join(t.TempDir(), strings.Repeat("long", 40), "directory") // longer than a socket path allows
	if _, err := agent.ReadStatus(t.Context(), n.data); !errors.Is(err, agent.ErrNotEnrolled) {
		t.Fatalf("before: %v", err)
	}
	socket := filepath.Join(n.data, "agent.sock")
	if err := os.MkdirAll(filepath.Join(socket+".new", "left"), 0o700); err != nil { // left by a crash during startup
		t.Fatal(err)
	}
	h.Publish("cfg-1", hubv1.EngineBenthos, "one")
	n.start(h)
	h.AwaitAttempt(h.Send("orders", 1, hubv1.StateRunning, "cfg-1", ""))
	s, err := agent.ReadStatus(t.Context(), n.data)
	if err != nil || !s.Running || !s.Hub.Connected || s.NodeID != "node-a" || len(s.Streams) != 1 || s.Streams[0].State != hubv1.StateRunning {
		t.Fatalf("%+v %v", s, err)
	}
	if info, err := os.Lstat(socket); err != nil || info.Mode() != os.ModeSocket|0o600 {
		t.Errorf("the socket is %v, %v", info, err)
	}
	if _, err := os.Lstat(socket + ".new"); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("staging directory was not removed: %v", err)
	}
	n.mustStop()
	s, err = agent.ReadStatus(t.Context(), n.data)
	if err != nil || s.Running || s.Hub.Connected || len(s.Streams) != 1 || s.Streams[0].State != hubv1.StateStopped || s.Streams[0].Target.State != hubv1.StateRunning {
		t.Fatalf("%+v %v", s, err)
	}
}

func TestDataDirectoryIsExclusive(t *testing.T) {
	h, n := hubtest.New(t), newNode(t)
	n.start(h)
	h.AwaitReports(1)
	if err := agent.Run(t.Context(), n.config(h)); err == nil || !strings.Contains(err.Error(), "in use") {
		t.Errorf("a second agent: %v", err)
	}
	n.mustStop()
	other := n.config(h)
	other.Enrollment = &agent.Enrollment{Server: h.URL, NodeID: "node-b", Token: hubtest.Token}
	var taken *agent.OtherNodeError
	if _, err := agent.Enroll(t.Context(), other, *other.Enrollment); !errors.As(err, &taken) || taken.Node != "node-a" {
		t.Errorf("another node: %v", err)
	}
	none := n.config(h)
	none.Data, none.Enrollment = t.TempDir(), nil
	if err := agent.Run(t.Context(), none); !errors.Is(err, agent.ErrNotEnrolled) {
		t.Errorf("without enrollment: %v", err)
	}
}
