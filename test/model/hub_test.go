package model

import (
	"context"
	"encoding/json"
	"log/slog"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/agentapi"
	hubapi "freehold.dev/freehold/internal/hub/api"
	"freehold.dev/freehold/internal/hub/controller"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/hub/presence"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/secrets"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/store/storetest"
	"freehold.dev/freehold/internal/testkit/apitest"
)

var discard = slog.New(slog.DiscardHandler)

// hubProcess is the simulated server. Only its database survives a restart.
type hubProcess struct {
	sim         *simulation
	path        string
	store       *storetest.FaultyStore
	controllers *controller.Set
	live        *presence.Registry
	ledger      *ledger.Ledger
	// drift is the error of the wall clock.
	drift            time.Duration
	operators, agent http.Handler
	starts           int
	// restored is set once the database has been restored from a backup.
	restored bool
}

func newHub(sim *simulation) *hubProcess {
	h := &hubProcess{sim: sim, path: filepath.Join(sim.dir, "hub.db")}
	h.start()
	return h
}

func (h *hubProcess) close() { _ = h.store.Close() }

// now is the wall clock.
func (h *hubProcess) now() time.Time { return h.sim.monotonic().Add(h.drift) }

// start assembles the Hub like internal/server does, with fake operator authentication.
func (h *hubProcess) start() {
	sim := h.sim
	sim.t.Helper()
	h.starts++
	h.store = openStore(sim, h.path, append(hub.Kinds(), hub.Rollouts.Kind))
	root, err := secrets.Open(ctx, h.store.Store, filepath.Join(sim.dir, "root"))
	if err != nil {
		sim.t.Fatalf("open the root secret: %v", err)
	}
	// In-memory state uses the monotonic clock.
	h.live = presence.New(sim.monotonic)
	h.ledger = ledger.New(ledger.Config{Now: h.now, Jitter: func() float64 { return 0.5 }, NewID: func() string { return sim.id("h") }})
	if h.controllers, err = controller.New(controller.Config{Store: h.store, Ledger: h.ledger, Presence: h.live, Logger: discard, Now: h.now}); err != nil {
		sim.t.Fatalf("create controllers: %v", err)
	}
	agents, err := agentapi.New(http.NewServeMux(), agentapi.Config{
		Store: h.store, Ledger: h.ledger, Presence: h.live, Key: root.Key(agentapi.SessionKeyPurpose), Version: "1.0.0", Logger: discard, Now: h.now,
		Limits: agentapi.Limits{Failures: 1 << 60, Every: 1}, // disabled: limits need a monotonic clock
	})
	if err != nil {
		sim.t.Fatalf("create agent API: %v", err)
	}
	h.agent = agents.Handler()
	api := rest.New(http.NewServeMux(), hubapi.Configure(rest.Config{
		Title: "Hub", Version: "1.0.0", Logger: discard, Authenticate: authenticate,
		Authorize: func(context.Context, rest.Access) error { return nil },
	}, func(audit.Entry) {}))
	hubapi.Register(api, hubapi.Config{
		Store: h.store, Ledger: h.ledger, Linter: noopLinter{}, Live: h.live, Sealer: root, Now: h.now,
		Caller: func(context.Context) hubapi.Caller { return hubapi.Caller{User: "ann", Admin: true} },
		Limit:  hubapi.Limit{Burst: 1 << 60, PerSecond: float64(time.Second)},
	})
	h.operators = api.Handler()
}

func authenticate(r *http.Request) (context.Context, error) {
	if r.Header.Get("Authorization") != "Bearer operator" {
		return nil, &rest.Problem{Status: http.StatusUnauthorized, Reason: "unauthorized", Message: "invalid token"}
	}
	return r.Context(), nil
}

// noopLinter accepts everything, so that invalid configs reach the node.
type noopLinter struct{}

func (noopLinter) Lint(context.Context, hubv1.Engine, string) ([]hubv1.Lint, error) { return nil, nil }

// crash kills and restarts the process.
func (h *hubProcess) crash() {
	h.sim.t.Helper()
	full := h.store.Full
	h.close()
	h.start()
	h.store.Full = full
}

func (h *hubProcess) backup() string { return filepath.Join(h.sim.dir, "backup.db") }

// snapshot backs up the database.
func (h *hubProcess) snapshot() {
	h.close()
	copyStore(h.sim, h.path, h.backup())
	h.start()
}

// restore replaces the database with the backup.
func (h *hubProcess) restore() {
	h.close()
	copyStore(h.sim, h.backup(), h.path)
	h.start()
	h.restored = true
}

type request struct {
	method, path string
	header       map[string]string
	body         []byte
}

// result is the outcome of a request on the hub, whether or not the client receives it.
type result struct {
	status int
	header http.Header
	body   []byte
	// died means that the hub crashed before responding. committed means that a write is durable.
	died, committed bool
}

func (s *result) ok() bool { return !s.died && s.status < 300 }

// done reports whether the request took effect.
func (s *result) done() bool { return s.ok() || s.died && s.committed }

func (s *result) code() string {
	var e struct {
		Code string `json:"code"`
	}
	_ = json.Unmarshal(s.body, &e) // successful responses have no code
	return e.Code
}

func (s *result) String() string {
	switch {
	case s.died && s.committed:
		return "the hub dies after the write"
	case s.died:
		return "the hub dies before the write"
	case s.ok():
		return "ok"
	}
	return http.StatusText(s.status) + " " + s.code()
}

// serve handles a request, and restarts the hub if it crashed.
func (h *hubProcess) serve(in *request) *result {
	h.sim.t.Helper()
	var header []string
	for name, value := range in.header {
		header = append(header, name, value)
	}
	handler := h.operators
	if strings.HasPrefix(in.path, agentapi.Prefix) {
		handler = h.agent
	}
	before := h.store.Commits
	resp, err := apitest.Client{Handler: handler}.Try(in.method, in.path, in.body, header...)
	if err != nil {
		h.sim.t.Fatalf("%s %s: %v", in.method, in.path, err)
	}
	out := &result{status: resp.Status, header: resp.Header, body: resp.Body, died: h.store.Dead, committed: h.store.Commits > before}
	if out.status >= 500 && out.status != http.StatusServiceUnavailable && !out.died {
		h.sim.t.Fatalf("%s %s returned %d: %s", in.method, in.path, out.status, out.body)
	}
	h.restartIfDead()
	return out
}

func (h *hubProcess) restartIfDead() {
	if h.store.Dead {
		h.crash()
	}
}

// reconcile runs the controllers once for every key.
func (h *hubProcess) reconcile() {
	h.sim.t.Helper()
	keys := map[string][]string{}
	h.view(func(r store.Reader) error {
		for _, kind := range []string{hub.Operations.Kind.Name, hub.Nodes.Kind.Name} {
			all, err := r.List(store.Query{Kind: kind})
			if err != nil {
				return err
			}
			for _, o := range all.Objects {
				switch node := o.Labels[hub.LabelOpen]; {
				case kind == hub.Nodes.Kind.Name:
					keys[kind] = append(keys[kind], o.Name)
				case node != "" && !slices.Contains(keys[kind], node):
					keys[kind] = append(keys[kind], node)
				}
			}
		}
		return nil
	})
	for _, id := range keys[hub.Operations.Kind.Name] {
		_, err := h.controllers.Intents.Reconcile(ctx, id)
		h.reconciled("intents of "+id, err)
	}
	for _, id := range keys[hub.Nodes.Kind.Name] {
		_, err := h.controllers.Nodes.Reconcile(ctx, id)
		h.reconciled("node "+id, err)
	}
}

func (h *hubProcess) runJanitor() {
	_, err := h.controllers.Janitor.Reconcile(ctx, "retention")
	h.reconciled("retention", err)
}

func (h *hubProcess) reconciled(what string, err error) {
	h.sim.t.Helper()
	if err != nil && !h.store.Dead && !h.store.Full {
		h.sim.t.Fatalf("reconcile %s: %v", what, err)
	}
	h.restartIfDead()
}

// view reads the store, bypassing fault injection.
func (h *hubProcess) view(f func(store.Reader) error) {
	h.sim.t.Helper()
	if err := h.store.Store.View(ctx, f); err != nil {
		h.sim.t.Fatalf("read hub store: %v", err)
	}
}

func (h *hubProcess) revision() (revision int64) {
	h.view(func(r store.Reader) error { revision = r.Revision(); return nil })
	return revision
}

// get reads from the operator API, bypassing the simulated network.
func get[T any](sim *simulation, path string) T {
	sim.t.Helper()
	out := sim.hub.serve(&request{method: http.MethodGet, path: path, header: operatorHeader()})
	var v T
	if out.status != http.StatusOK {
		sim.t.Fatalf("GET %s: %d %s", path, out.status, out.body)
	}
	if err := json.Unmarshal(out.body, &v); err != nil {
		sim.t.Fatalf("GET %s: %v", path, err)
	}
	return v
}

func operatorHeader() map[string]string { return map[string]string{"Authorization": "Bearer operator"} }
