package api_test

import (
	"context"
	"net/http"
	"sync"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/api"
	"freehold.dev/freehold/internal/cloud/controller"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/identity"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// fixture serves the API over HTTP with the real store, identity service, providers and Talos
// rules.
type fixture struct {
	*apitest.Server
	t       testing.TB
	store   store.Store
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
	MoreKinds  resource.Registry
}

func newFixture(t testing.TB, options ...func(*fixtureConfig)) *fixture {
	t.Helper()
	ctx := t.Context()
	st := testkit.Store(t, append(cloud.Kinds(), identity.Kinds()...)...)
	server := apitest.NewServer(t, st)
	mux := http.NewServeMux()
	restAPI := rest.New(mux, server.Config)
	p := &fixture{Server: server, t: t, store: st, secrets: &fakeSecrets{applied: map[string]*talos.Secrets{}}, rest: restAPI, handler: mux}
	modules := provider.Default()
	config := fixtureConfig{
		Store: st, Secrets: p.secrets, Caller: identityapi.Caller,
		Rules: cloud.Rules{Talos: api.TalosRules{}, Providers: modules},
	}
	for _, o := range options {
		o(&config)
	}
	rules := config.Rules
	planner, err := controller.New(nil, controller.Config{Store: st, Modules: modules})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(planner.Close)
	kinds := resource.Registry{
		api.Tenants(rules, planner), api.NodeGroups(rules, planner), api.ConfigPatches(rules, planner), api.Machines(rules, planner), api.Providers(),
	}
	kinds = append(kinds, config.MoreKinds...)
	if config.ServeUsers {
		kinds = append(kinds, identity.UserDefinition(server.Users))
	}
	kinds.Register(restAPI, resource.Config{Store: config.Store, Authorize: identityapi.Authorize})
	api.Register(restAPI, config.Config)
	if err := api.PublishProviders(ctx, st, modules.Objects()); err != nil {
		t.Fatal(err)
	}
	server.Start(mux)
	return p
}

type object = map[string]any

func (p *fixture) get(path string) *apitest.Response {
	p.t.Helper()
	return p.As("view").Do("GET", path, nil)
}

func (p *fixture) post(path string, body any) *apitest.Response {
	p.t.Helper()
	return p.As("edit").Do("POST", path, body)
}

func (p *fixture) put(path string, body any) *apitest.Response {
	p.t.Helper()
	return p.As("edit").Do("PUT", path, body)
}

func (p *fixture) patch(path string, body any) *apitest.Response {
	p.t.Helper()
	return p.As("edit").Do("PATCH", path, body, "Content-Type", apitest.MergePatch)
}

func (p *fixture) delete(path string) *apitest.Response {
	p.t.Helper()
	return p.As("edit").Do("DELETE", path, nil)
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
	return p.post("/api/v1/machines", body).Want(201).Field("metadata.name").(string)
}
