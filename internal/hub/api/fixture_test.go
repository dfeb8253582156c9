package api_test

import (
	"context"
	"io"
	"log/slog"
	"net/http"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/audit"
	auditapi "freehold.dev/freehold/internal/kernel/audit/api"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// live is a fake [api.Live].
type live struct {
	reported map[string]time.Time
	metrics  map[string]api.StreamMetrics
	history  map[string][]hubv1.MetricsPoint
	call     func(agentv1.Request) (agentv1.Response, error)
	logs     func(context.Context, string, string, api.LogQuery) (agentv1.Response, error)
}

func (l *live) LastReport(node string) (time.Time, bool) { at, ok := l.reported[node]; return at, ok }

func (l *live) Metrics(node, stream string) (api.StreamMetrics, bool) {
	m, ok := l.metrics[node+"/"+stream]
	return m, ok
}

func (l *live) History(node, stream string) []hubv1.MetricsPoint { return l.history[node+"/"+stream] }

func (l *live) Logs(ctx context.Context, node, stream string, q api.LogQuery) (agentv1.Response, error) {
	if l.logs == nil {
		return agentv1.Response{}, api.ErrNodeUnavailable
	}
	return l.logs(ctx, node, stream, q)
}

// linter reports lints for content that contains "bad", and fails on "broken".
type linter struct{}

func components() []hubv1.PipelineComponent {
	return []hubv1.PipelineComponent{{Type: "input", Name: "file"}, {Type: "input", Name: "kafka"}, {Type: "output", Name: "drop"}}
}

func (linter) Lint(_ context.Context, _ hubv1.Engine, content string) ([]hubv1.Lint, error) {
	switch {
	case strings.Contains(content, "broken"):
		return nil, io.ErrUnexpectedEOF
	case strings.Contains(content, "risky"):
		return []hubv1.Lint{{Line: 1, Column: 2, Message: "risky is ignored", Warning: true}}, nil
	case strings.Contains(content, "bad"):
		return []hubv1.Lint{{Line: 2, Column: 3, Message: "bad is not recognized"}, {Line: 4, Column: 1, Message: "worse"}}, nil
	}
	return nil, nil
}

// faultyStore fails updates or views with an injected error.
type faultyStore struct {
	store.Store
	update, view atomic.Pointer[error]
}

func (f *faultyStore) Update(ctx context.Context, do func(store.Tx) error) error {
	if err := f.update.Load(); err != nil {
		return *err
	}
	return f.Store.Update(ctx, do)
}

func (f *faultyStore) View(ctx context.Context, do func(store.Reader) error) error {
	if err := f.view.Load(); err != nil {
		return *err
	}
	return f.Store.View(ctx, do)
}

// fixture serves the API over HTTP with a real store, ledger and identity service.
type fixture struct {
	*apitest.Server
	t       testing.TB
	store   *faultyStore
	ledger  *ledger.Ledger
	live    *live
	clock   *testkit.Clock
	rest    *rest.API
	reports map[string]int64
}

func newFixture(t testing.TB, options ...func(*api.Config)) *fixture {
	t.Helper()
	return newFixtureIn(t, t.TempDir(), options...)
}

func newFixtureIn(t testing.TB, dir string, options ...func(*api.Config)) *fixture {
	t.Helper()
	ctx := t.Context()
	quiet := slog.New(slog.DiscardHandler)
	kinds := append(hub.Kinds(), hub.Rollouts.Kind)
	st := testkit.StoreIn(t, dir, append(kinds, identity.Kinds()...)...)
	root, err := secrets.Open(ctx, st, filepath.Join(dir, "root"))
	if err != nil {
		t.Fatal(err)
	}
	fx := &fixture{
		Server: apitest.NewServer(t, st),
		t:      t, store: &faultyStore{Store: st}, clock: testkit.NewClock(time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC)),
		live:    &live{reported: map[string]time.Time{}, metrics: map[string]api.StreamMetrics{}},
		reports: map[string]int64{},
	}
	fx.ledger = ledger.New(ledger.Config{Now: fx.clock.Now})
	recorder := audit.NewRecorder(st, quiet, fx.clock.Now)
	fx.background(recorder.Run)

	mux := http.NewServeMux()
	base := fx.Config
	base.Prefixes = []string{"/"}
	main := rest.New(mux, base)
	auditapi.Register(main, st)
	base.Document = main
	fx.rest = rest.New(mux, api.Configure(base, recorder.Record))
	config := api.Config{
		Store: fx.store, Ledger: fx.ledger, Linter: linter{}, Components: components, Live: fx.live, Sealer: root, Now: fx.clock.Now,
		Caller: func(ctx context.Context) api.Caller {
			c := identity.FromContext(ctx)
			return api.Caller{User: c.User, Admin: c.Role == identity.RoleAdmin}
		},
	}
	for _, o := range options {
		o(&config)
	}
	api.Register(fx.rest, config)
	fx.Start(main.Handler(fx.rest))
	return fx
}

// background runs until the test ends.
func (fx *fixture) background(run func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { defer close(done); _ = run(ctx) }()
	fx.t.Cleanup(func() { cancel(); <-done })
}

type object = map[string]any

// send makes a request as the user with the given role. The prefix /api/v1 is optional.
func (fx *fixture) send(role identity.Role, method, path string, body any, header ...string) *apitest.Response {
	fx.t.Helper()
	if !strings.HasPrefix(path, "/api/") {
		path = "/api/v1" + path
	}
	return fx.As(role).Do(method, path, body, header...)
}

func (fx *fixture) get(path string) *apitest.Response {
	fx.t.Helper()
	return fx.send("view", "GET", path, nil)
}

func (fx *fixture) post(path string, body any, header ...string) *apitest.Response {
	fx.t.Helper()
	return fx.send("edit", "POST", path, body, header...)
}

func (fx *fixture) put(path string, body any, header ...string) *apitest.Response {
	fx.t.Helper()
	return fx.send("edit", "PUT", path, body, header...)
}

func (fx *fixture) delete(path string, header ...string) *apitest.Response {
	fx.t.Helper()
	return fx.send("edit", "DELETE", path, nil, header...)
}

// update writes to the store directly.
func (fx *fixture) update(f func(store.Tx) error) {
	fx.t.Helper()
	if err := fx.store.Store.Update(fx.t.Context(), f); err != nil {
		fx.t.Fatal(err)
	}
}

// config publishes content and returns its version.
func (fx *fixture) config(content string) string {
	fx.t.Helper()
	a := fx.post("/config-versions", object{"engine": "process", "content": content})
	if a.Status != 200 {
		a.Want(201)
	}
	return a.Text("config_version")
}

var boot = hub.Boot{ID: "boot-1", Seq: 1}

// node registers and enrolls a node, and sends an empty full report.
func (fx *fixture) node(id string) {
	fx.t.Helper()
	token := fx.post("/nodes", object{"node_id": id}).Want(201).Text("enrollment_token")
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.Enroll(tx, &agentv1.EnrollRequest{
			NodeID: id, EnrollmentToken: token, ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: "1.0", PublicKey: "key-of-" + id,
			Labels: map[string]string{"arch": "amd64"}, Capabilities: []string{"process"}, BootID: boot.ID, BootSeq: boot.Seq,
		})
		return err
	})
	fx.report(id, &agentv1.Report{Full: true})
}

func (fx *fixture) report(id string, r *agentv1.Report) {
	fx.t.Helper()
	fx.reports[id]++
	r.BootID, r.BootSeq, r.ReportSeq = boot.ID, boot.Seq, fx.reports[id]
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.Report(tx, id, r)
		return err
	})
}

func (fx *fixture) poll(id string) (commands []agentv1.Command) {
	fx.t.Helper()
	fx.update(func(tx store.Tx) (err error) {
		commands, _, err = fx.ledger.Dispatch(tx, id, boot, 100)
		return err
	})
	return commands
}

// acknowledge polls and acknowledges every command.
func (fx *fixture) acknowledge(id string) {
	fx.t.Helper()
	r := &agentv1.Report{}
	for _, c := range fx.poll(id) {
		r.Attempts = append(r.Attempts, agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptAcknowledged})
	}
	fx.report(id, r)
}

// converge polls and reports every command as applied.
func (fx *fixture) converge(id string) {
	fx.t.Helper()
	r := &agentv1.Report{}
	for _, c := range fx.poll(id) {
		s := agentv1.StreamReport{StreamID: c.StreamID, State: c.State, Generation: c.Generation, ConfigVersion: c.ConfigVersion}
		if c.State == hubv1.StateRunning {
			s.HealthyConfigVersion = c.ConfigVersion
		}
		if c.ActionID != "" {
			s.CompletedActions = []string{c.ActionID}
		}
		r.Streams = append(r.Streams, s)
		r.Attempts = append(r.Attempts, agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptSucceeded})
	}
	fx.report(id, r)
}

// run sets a stream's desired state to running.
func (fx *fixture) run(node, stream, config string) *apitest.Response {
	fx.t.Helper()
	return fx.put("/nodes/"+node+"/streams/"+stream+"/desired-state", object{"state": "running", "config_version": config}).Want(202)
}
