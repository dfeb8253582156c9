package api_test

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"path/filepath"
	"slices"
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
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/audit"
	auditapi "freehold.dev/freehold/internal/kernel/audit/api"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

// live is a fake [api.Live].
type live struct {
	reported map[string]time.Time
	metrics  map[string]api.StreamMetrics
	history  map[string][]hubv1.MetricsPoint
	logs     func(context.Context, string, string, api.LogQuery) (agentv1.LogResponse, error)
}

func (l *live) LastReport(node string) (time.Time, bool) { at, ok := l.reported[node]; return at, ok }

func (l *live) Metrics(node, stream string) (api.StreamMetrics, bool) {
	m, ok := l.metrics[node+"/"+stream]
	return m, ok
}

func (l *live) History(node, stream string) []hubv1.MetricsPoint { return l.history[node+"/"+stream] }

func (l *live) Logs(ctx context.Context, node, stream string, q api.LogQuery) (agentv1.LogResponse, error) {
	if l.logs == nil {
		return agentv1.LogResponse{}, api.ErrNodeUnavailable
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
	t       testing.TB
	url     string
	store   *faultyStore
	ledger  *ledger.Ledger
	live    *live
	clock   *testkit.Clock
	rest    *rest.API
	tokens  map[identity.Role]string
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
	st := testkit.StoreIn(t, dir, append(hub.Kinds(), identity.Kinds()...)...)
	root, err := secrets.Open(ctx, st, filepath.Join(dir, "root"))
	if err != nil {
		t.Fatal(err)
	}
	users, err := identity.New(identity.Config{Store: st, Logger: quiet, BcryptCost: 4})
	if err != nil {
		t.Fatal(err)
	}
	fx := &fixture{
		t: t, store: &faultyStore{Store: st}, clock: testkit.NewClock(time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC)),
		live:   &live{reported: map[string]time.Time{}, metrics: map[string]api.StreamMetrics{}},
		tokens: map[identity.Role]string{}, reports: map[string]int64{},
	}
	fx.ledger = ledger.New(ledger.Config{Now: fx.clock.Now})
	auth := identityapi.New(users)
	recorder := audit.NewRecorder(st, quiet, fx.clock.Now)
	fx.background(recorder.Run)

	mux := http.NewServeMux()
	base := rest.Config{
		Title: "Freehold", Version: "test", Prefixes: []string{"/"}, Logger: quiet,
		Authenticate: auth.Authenticate, Authorize: identityapi.Authorize, Caller: identityapi.Caller,
	}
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
	for _, role := range []identity.Role{identity.RoleAdmin, identity.RoleEdit, identity.RoleView} {
		fx.addUser(users, role, string(role)+"-user")
	}
	server := httptest.NewServer(main.Handler(fx.rest))
	t.Cleanup(server.Close)
	fx.url = server.URL
	return fx
}

func (fx *fixture) addUser(users *identity.Service, role identity.Role, name string) {
	fx.t.Helper()
	ctx := fx.t.Context()
	if _, err := users.CreateUser(ctx, name, role, "correct horse battery"); err != nil {
		fx.t.Fatal(err)
	}
	login, err := users.Login(ctx, name, "correct horse battery", netip.MustParseAddr("127.0.0.1"))
	if err != nil {
		fx.t.Fatal(err)
	}
	fx.tokens[role] = login.Token
}

// background runs until the test ends.
func (fx *fixture) background(run func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { defer close(done); _ = run(ctx) }()
	fx.t.Cleanup(func() { cancel(); <-done })
}

type object = map[string]any

type response struct {
	t      testing.TB
	what   string
	status int
	header http.Header
	body   []byte
}

// send makes a request; body is JSON text, or a value to encode.
func (fx *fixture) send(role identity.Role, method, path string, body any, header ...string) *response {
	fx.t.Helper()
	resp := fx.open(fx.t.Context(), role, method, path, body, header...)
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err != nil {
		fx.t.Fatal(err)
	}
	return &response{t: fx.t, what: method + " " + path, status: resp.StatusCode, header: resp.Header, body: data}
}

func (fx *fixture) open(ctx context.Context, role identity.Role, method, path string, body any, header ...string) *http.Response {
	fx.t.Helper()
	var content io.Reader
	switch b := body.(type) {
	case nil:
	case string:
		content = strings.NewReader(b)
	default:
		data, err := json.Marshal(b)
		if err != nil {
			fx.t.Fatal(err)
		}
		content = bytes.NewReader(data)
	}
	if !strings.HasPrefix(path, "/api/") {
		path = "/api/v1" + path
	}
	req, err := http.NewRequestWithContext(ctx, method, fx.url+path, content)
	if err != nil {
		fx.t.Fatal(err)
	}
	if content != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if role != "" {
		req.Header.Set("Authorization", "Bearer "+fx.tokens[role])
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Add(header[i], header[i+1])
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		fx.t.Fatal(err)
	}
	return resp
}

func (fx *fixture) get(path string) *response {
	fx.t.Helper()
	return fx.send("view", "GET", path, nil)
}
func (fx *fixture) post(path string, body any, header ...string) *response {
	fx.t.Helper()
	return fx.send("edit", "POST", path, body, header...)
}
func (fx *fixture) put(path string, body any, header ...string) *response {
	fx.t.Helper()
	return fx.send("edit", "PUT", path, body, header...)
}
func (fx *fixture) delete(path string, header ...string) *response {
	fx.t.Helper()
	return fx.send("edit", "DELETE", path, nil, header...)
}

func (a *response) want(status int) *response {
	a.t.Helper()
	if a.status != status {
		a.t.Fatalf("%s: status %d, want %d: %s", a.what, a.status, status, a.body)
	}
	return a
}

func (a *response) object() object {
	a.t.Helper()
	var o object
	if err := json.Unmarshal(a.body, &o); err != nil {
		a.t.Fatalf("%s: %v: %s", a.what, err, a.body)
	}
	return o
}

// field returns the value at a dotted path. text returns it as a string.
func (a *response) field(path string) any   { a.t.Helper(); return dig(a.object(), path) }
func (a *response) text(path string) string { a.t.Helper(); s, _ := a.field(path).(string); return s }

func dig(v any, path string) any {
	for _, name := range strings.Split(path, ".") {
		m, _ := v.(object)
		v = m[name]
	}
	return v
}

// column lists a field of the items.
func (a *response) column(path string) []string {
	a.t.Helper()
	out := []string{}
	items, _ := a.field("items").([]any)
	for _, item := range items {
		s, _ := dig(item, path).(string)
		out = append(out, s)
	}
	return out
}

// wantError checks the error response strictly, including the fields named in its details.
func (a *response) wantError(status int, code string, fields ...string) *response {
	a.t.Helper()
	a.want(status)
	var e struct {
		Code          string          `json:"code"`
		Message       string          `json:"message"`
		CorrelationID string          `json:"correlation_id"`
		Details       json.RawMessage `json:"details"`
	}
	d := json.NewDecoder(bytes.NewReader(a.body))
	d.DisallowUnknownFields()
	if err := d.Decode(&e); err != nil {
		a.t.Fatalf("%s: the problem envelope: %v: %s", a.what, err, a.body)
	}
	if e.Code != code || e.Message == "" || e.CorrelationID == "" || e.CorrelationID != a.header.Get("X-Correlation-ID") {
		a.t.Errorf("%s: %s, want code %s and the correlation id %q", a.what, a.body, code, a.header.Get("X-Correlation-ID"))
	}
	if got := a.header.Get("Content-Type"); got != "application/json" {
		a.t.Errorf("%s: Content-Type %q", a.what, got)
	}
	if len(fields) == 0 {
		return a
	}
	var details struct {
		Fields []struct{ Field, Message string }
	}
	if err := json.Unmarshal(e.Details, &details); err != nil {
		a.t.Fatalf("%s: details %s: %v", a.what, e.Details, err)
	}
	var got []string
	for _, f := range details.Fields {
		got = append(got, f.Field)
		if f.Message == "" {
			a.t.Errorf("%s: error for field %s has no message", a.what, f.Field)
		}
	}
	slices.Sort(got)
	slices.Sort(fields)
	if !slices.Equal(got, fields) {
		a.t.Errorf("%s: details name %q, want %q: %s", a.what, got, fields, a.body)
	}
	return a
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
	if a.status != 200 {
		a.want(201)
	}
	return a.text("config_version")
}

var boot = hub.Boot{ID: "boot-1", Seq: 1}

// node registers and enrolls a node, and sends an empty full report.
func (fx *fixture) node(id string) {
	fx.t.Helper()
	token := fx.post("/nodes", object{"node_id": id}).want(201).text("enrolment_token")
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
		if c.ActionID != "" {
			s.CompletedActions = []string{c.ActionID}
		}
		r.Streams = append(r.Streams, s)
		r.Attempts = append(r.Attempts, agentv1.AttemptReport{AttemptID: c.AttemptID, State: hubv1.AttemptSucceeded})
	}
	fx.report(id, r)
}

// run sets a stream's desired state to running.
func (fx *fixture) run(node, stream, config string) *response {
	fx.t.Helper()
	return fx.put("/nodes/"+node+"/streams/"+stream+"/desired-state", object{"state": "running", "config_version": config}).want(202)
}
