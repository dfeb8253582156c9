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
	"slices"
	"strings"
	"sync"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/identity"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

// fixture serves the API over HTTP with the real store, identity service, providers and Talos
// rules.
type fixture struct {
	t       testing.TB
	url     string
	store   store.Store
	tokens  map[identity.Role]string
	secrets *fakeSecrets
	rest    *rest.API
	handler http.Handler
}

// fakeSecrets returns secrets for the tenants that a test has marked as applied.
type fakeSecrets struct {
	mu      sync.Mutex
	applied map[string]*talos.Secrets
}

func (f *fakeSecrets) TenantSecrets(_ context.Context, tenant string) (*talos.Secrets, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if s := f.applied[tenant]; s != nil {
		return s, nil
	}
	return nil, store.ErrNotFound
}

// sharedSecrets are generated once, because that takes seconds.
var sharedSecrets = sync.OnceValues(func() (*talos.Secrets, error) { return talos.NewSecrets("1.12.6") })

func (f *fakeSecrets) apply(t testing.TB, tenant string) *talos.Secrets {
	t.Helper()
	s, err := sharedSecrets()
	if err != nil {
		t.Fatal(err)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.applied[tenant] = s
	return s
}

type fixtureConfig struct {
	api.Config
	Rules      cloud.Rules
	ServeUsers bool
}

func newFixture(t testing.TB, options ...func(*fixtureConfig)) *fixture {
	t.Helper()
	ctx := t.Context()
	quiet := slog.New(slog.DiscardHandler)
	st := testkit.Store(t, append(cloud.Kinds(), identity.Kinds()...)...)
	users, err := identity.New(identity.Config{Store: st, Logger: quiet, BcryptCost: 4})
	if err != nil {
		t.Fatal(err)
	}
	who := identityapi.New(users)
	mux := http.NewServeMux()
	restAPI := rest.New(mux, rest.Config{
		Title: "Freehold", Version: "test", Prefixes: []string{"/api/v1"}, Logger: quiet,
		Authenticate: who.Authenticate, Authorize: identityapi.Authorize, Caller: identityapi.Caller,
	})
	p := &fixture{t: t, store: st, tokens: map[identity.Role]string{}, secrets: &fakeSecrets{applied: map[string]*talos.Secrets{}}, rest: restAPI, handler: mux}
	modules := provider.Default()
	config := fixtureConfig{
		Config: api.Config{Store: st, Secrets: p.secrets, Caller: identityapi.Caller},
		Rules:  cloud.Rules{Talos: api.TalosRules{}, Providers: modules},
	}
	for _, o := range options {
		o(&config)
	}
	rules := config.Rules
	kinds := resource.Registry{api.Tenants(rules), api.NodeGroups(rules), api.ConfigPatches(rules), api.Machines(rules), api.Providers()}
	if config.ServeUsers {
		kinds = append(kinds, identity.UserDefinition(users))
	}
	kinds.Register(restAPI, resource.Config{Store: config.Store, Authorize: identityapi.Authorize})
	api.Register(restAPI, config.Config)
	if err := api.PublishProviders(ctx, st, modules.Objects()); err != nil {
		t.Fatal(err)
	}
	for _, role := range []identity.Role{identity.RoleAdmin, identity.RoleEdit, identity.RoleView} {
		name := string(role) + "-user"
		if _, err := users.CreateUser(ctx, name, role, "correct horse battery"); err != nil {
			t.Fatal(err)
		}
		login, err := users.Login(ctx, name, "correct horse battery", netip.MustParseAddr("127.0.0.1"))
		if err != nil {
			t.Fatal(err)
		}
		p.tokens[role] = login.Token
	}
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	p.url = server.URL
	return p
}

type reply struct {
	t      testing.TB
	what   string
	status int
	header http.Header
	body   []byte
}

type object = map[string]any

// send makes a request; body is JSON text, or a value to encode.
func (p *fixture) send(role identity.Role, method, path string, body any, header ...string) *reply {
	p.t.Helper()
	resp := p.open(p.t.Context(), role, method, path, body, header...)
	defer resp.Body.Close()
	data, err := io.ReadAll(resp.Body)
	if err != nil {
		p.t.Fatal(err)
	}
	return &reply{t: p.t, what: method + " " + path, status: resp.StatusCode, header: resp.Header, body: data}
}

func (p *fixture) open(ctx context.Context, role identity.Role, method, path string, body any, header ...string) *http.Response {
	p.t.Helper()
	var content io.Reader
	switch b := body.(type) {
	case nil:
	case string:
		content = strings.NewReader(b)
	default:
		data, err := json.Marshal(b)
		if err != nil {
			p.t.Fatal(err)
		}
		content = bytes.NewReader(data)
	}
	req, err := http.NewRequestWithContext(ctx, method, p.url+path, content)
	if err != nil {
		p.t.Fatal(err)
	}
	if content != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	if role != "" {
		req.Header.Set("Authorization", "Bearer "+p.tokens[role])
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		p.t.Fatal(err)
	}
	return resp
}

func (p *fixture) get(path string) *reply { p.t.Helper(); return p.send("view", "GET", path, nil) }
func (p *fixture) post(path string, body any) *reply {
	p.t.Helper()
	return p.send("edit", "POST", path, body)
}
func (p *fixture) put(path string, body any) *reply {
	p.t.Helper()
	return p.send("edit", "PUT", path, body)
}
func (p *fixture) patch(path string, body any) *reply {
	p.t.Helper()
	return p.send("edit", "PATCH", path, body, "Content-Type", "application/merge-patch+json")
}
func (p *fixture) delete(path string) *reply {
	p.t.Helper()
	return p.send("edit", "DELETE", path, nil)
}

func (a *reply) want(status int) *reply {
	a.t.Helper()
	if a.status != status {
		a.t.Fatalf("%s: status %d, want %d: %s", a.what, a.status, status, a.body)
	}
	return a
}

func (a *reply) object() object {
	a.t.Helper()
	var o object
	if err := json.Unmarshal(a.body, &o); err != nil {
		a.t.Fatalf("%s: %v: %s", a.what, err, a.body)
	}
	return o
}

// field follows a dotted path.
func (a *reply) field(path string) any { a.t.Helper(); return dig(a.object(), path) }

func dig(v any, path string) any {
	for _, name := range strings.Split(path, ".") {
		m, _ := v.(object)
		v = m[name]
	}
	return v
}

// wantError checks the error envelope and the fields of its causes.
func (a *reply) wantError(status int, reason string, fields ...string) *reply {
	a.t.Helper()
	a.want(status)
	e := meta.Failure{Details: &meta.FailureDetails{}}
	d := json.NewDecoder(bytes.NewReader(a.body))
	d.DisallowUnknownFields()
	if err := d.Decode(&e); err != nil {
		a.t.Fatalf("%s: the error envelope: %v: %s", a.what, err, a.body)
	}
	if e.Status != "failure" || e.Code != status || e.Reason != reason || e.Message == "" {
		a.t.Errorf("%s: envelope %s, want reason %s", a.what, a.body, reason)
	}
	var got []string
	for _, c := range e.Details.Causes {
		got = append(got, c.Field)
		if c.Message == "" {
			a.t.Errorf("%s: cause %s has no message", a.what, c.Field)
		}
	}
	for _, f := range fields {
		if !slices.Contains(got, f) {
			a.t.Errorf("%s: causes name %q, want %q: %s", a.what, got, f, a.body)
		}
	}
	if len(fields) > 0 && len(got) != len(fields) {
		a.t.Errorf("%s: causes name %q, want %q", a.what, got, fields)
	}
	return a
}

// revision returns the store's revision, which changes with every write.
func (p *fixture) revision() int64 {
	p.t.Helper()
	var n int64
	if err := p.store.View(p.t.Context(), func(r store.Reader) error { n = r.Revision(); return nil }); err != nil {
		p.t.Fatal(err)
	}
	return n
}

// update changes stored objects as a controller does.
func (p *fixture) update(f func(store.Tx) error) {
	p.t.Helper()
	if err := p.store.Update(p.t.Context(), f); err != nil {
		p.t.Fatal(err)
	}
}

func tenantBody(name string) object {
	return object{
		"metadata": object{"name": name, "labels": object{"rezuscloud.io/environment": "prod"}, "annotations": object{"rezuscloud.io/description": "Production cluster"}},
		"spec": object{
			"kubernetesVersion": "1.35.0", "talosVersion": "1.12.6",
			"controlPlaneEndpoint": "https://" + name + ".k8s.example.com:6443",
			"podNetwork":           []string{"10.244.0.0/16"}, "serviceNetwork": []string{"10.96.0.0/12"},
		},
	}
}

func groupBody(role string, count int) object {
	return object{
		"metadata": object{"labels": object{"rezuscloud.io/role": role}},
		"spec":     object{"count": count, "providerClass": "metal"},
	}
}

// bind assigns a machine to a node group, as the tenant controller does.
func (p *fixture) bind(id, tenant, group, role string) {
	p.t.Helper()
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, id)
		if err != nil {
			return err
		}
		if m.Labels == nil {
			m.Labels = map[string]string{}
		}
		m.Labels[cloudv1.LabelTenant], m.Labels[cloudv1.LabelNodeGroup] = tenant, group
		m.Labels[cloudv1.LabelRole], m.Labels[cloudv1.LabelProvider] = role, "metal"
		m.Annotations = map[string]string{cloudv1.AnnotationSlot: "0"}
		m.Finalizers = []string{cloudv1.FinalizerTeardown}
		return cloud.Machines.Update(tx, m)
	})
}

// machine registers a machine and returns its name.
func (p *fixture) machine(address string) string {
	p.t.Helper()
	body := object{"spec": object{"managementAddress": address}}
	return p.post("/api/v1/machines", body).want(201).field("metadata.name").(string)
}
