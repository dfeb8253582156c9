package agentapi_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/selection"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	protocol "freehold.dev/freehold/client/agent"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/agentapi"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

// countingStore counts write transactions and can simulate a full disk.
type countingStore struct {
	store.Store
	updates atomic.Int64
	full    atomic.Bool
}

func (c *countingStore) Update(ctx context.Context, f func(store.Tx) error) error {
	c.updates.Add(1)
	if c.full.Load() {
		return store.ErrFull
	}
	return c.Store.Update(ctx, f)
}

// fixture serves the agent API on a real store and ledger.
type fixture struct {
	t        testing.TB
	clock    *testkit.Clock
	store    *countingStore
	ledger   *ledger.Ledger
	presence *presence.Registry
	config   agentapi.Config
	handler  http.Handler
	url      string
	caFile   string
	audited  []audit.Entry
	auditMu  sync.Mutex
	server   *httptest.Server
}

var testKey = bytes.Repeat([]byte{7}, 32)

func newFixture(t testing.TB, options ...func(*agentapi.Config)) *fixture {
	t.Helper()
	db := testkit.Store(t, append(hub.Kinds(), hub.Rollouts.Kind, hub.NodeTokens.Kind)...)
	fx := &fixture{t: t, clock: testkit.NewClock(time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC)), store: &countingStore{Store: db}}
	fx.ledger = ledger.New(ledger.Config{Now: fx.clock.Now, Jitter: func() float64 { return 0 }})
	fx.presence = presence.New(fx.clock.Now)
	fx.config = agentapi.Config{
		Store: fx.store, Ledger: fx.ledger, Presence: fx.presence, Key: testKey, Version: "1.2.3",
		Logger: slog.New(slog.DiscardHandler), Now: fx.clock.Now,
		Audit: func(e audit.Entry) {
			fx.auditMu.Lock()
			defer fx.auditMu.Unlock()
			fx.audited = append(fx.audited, e)
		},
	}
	for _, o := range options {
		o(&fx.config)
	}
	fx.serve()
	return fx
}

// serve starts the server with TLS and HTTP/2.
func (fx *fixture) serve() {
	mux := http.NewServeMux()
	api, err := agentapi.New(mux, fx.config)
	if err != nil {
		fx.t.Fatal(err)
	}
	fx.handler = api.Handler()
	fx.server = httptest.NewUnstartedServer(fx.handler)
	fx.server.EnableHTTP2 = true
	fx.server.StartTLS()
	fx.t.Cleanup(fx.server.Close)
	fx.url = fx.server.URL
	fx.caFile = filepath.Join(fx.t.TempDir(), "ca.pem")
	block := &pem.Block{Type: "CERTIFICATE", Bytes: fx.server.Certificate().Raw}
	if err := os.WriteFile(fx.caFile, pem.EncodeToMemory(block), 0o600); err != nil {
		fx.t.Fatal(err)
	}
}

// restart starts a new server on the same store, discarding in-memory state.
func (fx *fixture) restart() {
	fx.server.CloseClientConnections()
	fx.server.Close()
	fx.presence = presence.New(fx.clock.Now)
	fx.config.Presence = fx.presence
	fx.serve()
}

func (fx *fixture) update(f func(store.Tx) error) {
	fx.t.Helper()
	if err := fx.store.Store.Update(fx.t.Context(), f); err != nil {
		fx.t.Fatal(err)
	}
}

func (fx *fixture) node(name string) *hub.Node {
	fx.t.Helper()
	var n *hub.Node
	if err := fx.store.View(fx.t.Context(), func(r store.Reader) (err error) {
		n, err = hub.Nodes.Get(r, name)
		return err
	}); err != nil {
		fx.t.Fatal(err)
	}
	return n
}

func (fx *fixture) stream(node, name string) *hub.Stream {
	fx.t.Helper()
	var s *hub.Stream
	if err := fx.store.View(fx.t.Context(), func(r store.Reader) (err error) {
		s, err = fx.ledger.Stream(r, node, name)
		return err
	}); err != nil {
		fx.t.Fatal(err)
	}
	return s
}

func (fx *fixture) intent(id string) *hub.Intent {
	fx.t.Helper()
	var i *hub.Intent
	if err := fx.store.View(fx.t.Context(), func(r store.Reader) (err error) {
		i, err = fx.ledger.Operation(r, id)
		return err
	}); err != nil {
		fx.t.Fatal(err)
	}
	return i
}

func (fx *fixture) revision() (n int64) {
	fx.t.Helper()
	if err := fx.store.View(fx.t.Context(), func(r store.Reader) error {
		n = r.Revision()
		return nil
	}); err != nil {
		fx.t.Fatal(err)
	}
	return n
}

// register creates a node and returns its enrollment token.
func (fx *fixture) register(name string) string {
	fx.t.Helper()
	token, e := fx.ledger.NewEnrollment(0)
	fx.update(func(tx store.Tx) error {
		_, err := fx.ledger.RegisterNode(tx, name, nil, e)
		return err
	})
	return token
}

func (fx *fixture) publish(content string) string {
	fx.t.Helper()
	var version string
	fx.update(func(tx store.Tx) error {
		c, _, err := fx.ledger.PublishConfig(tx, hubv1.EngineProcess, content, "", "ann")
		if err == nil {
			version = c.Name
		}
		return err
	})
	return version
}

func (fx *fixture) declare(m ledger.Mutation) *hub.Intent {
	fx.t.Helper()
	if m.Verb == "" {
		m.Verb = hubv1.VerbSetState
	}
	m.Principal = "ann"
	var out *hub.Intent
	fx.update(func(tx store.Tx) (err error) {
		out, err = fx.ledger.Declare(tx, m)
		return err
	})
	fx.presence.Wake(m.Node)
	return out
}

// agent is the client side of a node.
type agent struct {
	fx      *fixture
	name    string
	client  *protocol.Client
	key     ed25519.PrivateKey
	refresh string
	boot    hub.Boot
	seq     int64
}

func (fx *fixture) client() *protocol.Client {
	fx.t.Helper()
	c, err := protocol.New(protocol.Options{Server: fx.url, CAFile: fx.caFile, Timeout: wait.Timeout})
	if err != nil {
		fx.t.Fatal(err)
	}
	fx.t.Cleanup(c.Close)
	return c
}

func (fx *fixture) newAgent(name string) *agent {
	fx.t.Helper()
	_, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		fx.t.Fatal(err)
	}
	return &agent{fx: fx, name: name, client: fx.client(), key: key, boot: hub.Boot{ID: "boot-" + name + "-1", Seq: 1}}
}

// enrolled registers a node and enrolls its agent.
func (fx *fixture) enrolled(name string) *agent {
	fx.t.Helper()
	a := fx.newAgent(name)
	a.mustEnroll(fx.register(name))
	return a
}

// online returns an enrolled agent that has sent a full report.
func (fx *fixture) online(name string) *agent {
	fx.t.Helper()
	a := fx.enrolled(name)
	a.report(true)
	return a
}

func (a *agent) enrollment(token string) agentv1.EnrollRequest {
	return agentv1.EnrollRequest{
		NodeID: a.name, EnrollmentToken: token, ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: "1.2.3",
		PublicKey: base64.StdEncoding.EncodeToString(a.key.Public().(ed25519.PublicKey)),
		Signature: base64.StdEncoding.EncodeToString(ed25519.Sign(a.key, agentv1.JoinStatement(a.name, a.boot.ID, token))),
		Labels:    map[string]string{"zone": "a"}, Capabilities: []string{"process"}, BootID: a.boot.ID, BootSeq: a.boot.Seq,
	}
}

func (a *agent) mustEnroll(token string) {
	a.fx.t.Helper()
	out, err := a.client.Enroll(a.fx.t.Context(), a.enrollment(token))
	if err != nil {
		a.fx.t.Fatal(err)
	}
	a.refresh = out.RefreshCredential
}

func (a *agent) sessionRequest() agentv1.SessionRequest {
	return agentv1.SessionRequest{
		NodeID: a.name, RefreshCredential: a.refresh, BootID: a.boot.ID, BootSeq: a.boot.Seq,
		ProtocolVersion: agentv1.ProtocolVersion, AgentVersion: "1.2.3", Capabilities: []string{"process"},
	}
}

func (a *agent) renew() error {
	_, err := a.client.Session(a.fx.t.Context(), a.sessionRequest(), a.key)
	return err
}

// clone returns an agent with a copy of a's disk.
func (a *agent) clone() *agent {
	c := *a
	c.client = a.fx.client()
	return &c
}

func (a *agent) reboot(id string) {
	a.boot = hub.Boot{ID: id, Seq: a.boot.Seq + 1}
	a.seq = 0
}

func (a *agent) next(full bool, streams ...agentv1.StreamReport) agentv1.Report {
	a.seq++
	return agentv1.Report{BootID: a.boot.ID, BootSeq: a.boot.Seq, ReportSeq: a.seq, Full: full, Streams: streams}
}

func (a *agent) report(full bool, streams ...agentv1.StreamReport) *agentv1.ReportResponse {
	a.fx.t.Helper()
	return a.send(a.next(full, streams...))
}

func (a *agent) send(r agentv1.Report) *agentv1.ReportResponse {
	a.fx.t.Helper()
	out, err := a.client.Report(a.fx.t.Context(), r)
	if err != nil {
		a.fx.t.Fatal(err)
	}
	return out
}

func (a *agent) poll() *agentv1.Commands {
	a.fx.t.Helper()
	out, err := a.client.Commands(a.fx.t.Context(), 0)
	if err != nil {
		a.fx.t.Fatal(err)
	}
	return out
}

// wantCode fails unless err is an API error with the given status and code.
func wantCode(t testing.TB, err error, status int, code string) *protocol.Error {
	t.Helper()
	var e *protocol.Error
	if !errors.As(err, &e) || e.Code != code {
		t.Fatalf("got %v, want code %s", err, code)
	}
	if e.Status != status || e.Message == "" || e.CorrelationID == "" {
		t.Fatalf("%s came with status %d, message %q, correlation id %q", code, e.Status, e.Message, e.CorrelationID)
	}
	return e
}

// raw sends a request without the client and returns the status and body.
func (fx *fixture) raw(method, path, token, body string) (int, map[string]any) {
	fx.t.Helper()
	resp := apitest.Client{T: fx.t, Handler: fx.handler, Token: token}.Do(method, path, body)
	if len(resp.Body) == 0 {
		return resp.Status, nil
	}
	return resp.Status, resp.Object()
}

// async runs f in a goroutine and returns a channel for its result.
func async[T any](f func() (T, error)) <-chan result[T] {
	ch := make(chan result[T], 1)
	go func() {
		v, err := f()
		ch <- result[T]{v, err}
	}()
	return ch
}

type result[T any] struct {
	v   T
	err error
}

func running(stream string, generation int64, version string) agentv1.StreamReport {
	return agentv1.StreamReport{StreamID: stream, State: hubv1.StateRunning, Generation: generation, ConfigVersion: version}
}

func content(i int) string { return fmt.Sprintf(`{"command":"true","args":["%d"]}`, i) }

func ledgerDeletion(node string) ledger.Deletion {
	return ledger.Deletion{Node: node, Principal: "ann"}
}

func encode(t testing.TB, v any) string {
	t.Helper()
	b, err := json.Marshal(v)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

func mutation(node, stream string, state hubv1.State, version string) ledger.Mutation {
	return ledger.Mutation{Node: node, Resource: stream, State: state, ConfigVersion: version}
}

// tokenOf returns a new session token for a.
func (fx *fixture) tokenOf(a *agent) string {
	fx.t.Helper()
	s, err := a.client.Session(fx.t.Context(), a.sessionRequest(), a.key)
	if err != nil {
		fx.t.Fatal(err)
	}
	return s.SessionToken
}

// reconnect points the agent at the current server, keeping its session.
func (a *agent) reconnect() {
	a.fx.t.Helper()
	token := a.client.SessionToken()
	a.client = a.fx.client()
	a.client.SetSessionToken(token)
}

// bearerToken extracts the token from an Authorization header.
func (fx *fixture) bearerToken(authorization string) string {
	_, token, _ := strings.Cut(authorization, " ")
	return strings.TrimSpace(token)
}

// urlSafe reports whether s can appear in a URL without escaping.
func urlSafe(s string) bool {
	for i := range len(s) {
		if c := s[i]; c <= ' ' || c >= 0x7f || c == '#' || c == '?' {
			return false
		}
	}
	_, err := url.Parse("/" + s)
	return err == nil && s != ""
}

func openQuery() store.Query {
	open, err := labels.NewRequirement(hub.LabelOpen, selection.Exists, nil)
	if err != nil {
		panic(err)
	}
	return store.Query{Kind: hub.Operations.Kind.Name, Selector: labels.NewSelector().Add(*open), Limit: 1}
}
