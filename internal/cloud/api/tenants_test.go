package api_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	identityapi "freehold.dev/freehold/internal/identity/api"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
)

func TestTenantLifecycle(t *testing.T) {
	p := newFixture(t)
	created := p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	if got := created.Header.Get("Location"); got != "/api/v1/tenants/prod" {
		t.Errorf("Location %q", got)
	}
	for path, want := range map[string]any{
		"status.phase": "forming", "status.available": false, "status.ready": false, "status.machines.total": 0.0,
		"metadata.generation": 1.0, "metadata.deletionTimestamp": nil,
		"metadata.labels":     object{"rezuscloud.io/environment": "prod"},
		"metadata.finalizers": []any{"rezuscloud.io/machines", "rezuscloud.io/secrets"},
	} {
		if diff := cmp.Diff(want, created.Field(path)); diff != "" {
			t.Errorf("%s: %s", path, diff)
		}
	}
	groups := "/api/v1/tenants/prod/node-groups"
	cp := p.post(groups, groupBody("controlplane", 3)).Want(201)
	if got := cp.Field("metadata.name"); got != "prod-control-plane" {
		t.Errorf("name %v", got)
	}
	if got := cp.Header.Get("Location"); got != groups+"/prod-control-plane" {
		t.Errorf("Location %q", got)
	}
	if diff := cmp.Diff(object{"rezuscloud.io/role": "controlplane", "rezuscloud.io/tenant": "prod"}, cp.Field("metadata.labels")); diff != "" {
		t.Error(diff)
	}
	p.post(groups, groupBody("worker", 5)).Want(201)
	if n := p.post(groups, groupBody("worker", 5)).Want(201).Field("metadata.name"); n != "prod-worker-2" {
		t.Errorf("name %v", n)
	}

	gone := p.delete("/api/v1/tenants/prod").Want(200)
	if gone.Field("metadata.deletionTimestamp") == nil || gone.Field("status.phase") != "removing" {
		t.Errorf("DELETE response: %s", gone.Body)
	}
	again := p.delete("/api/v1/tenants/prod").Want(200)
	if !cmp.Equal(gone.Object(), again.Object()) {
		t.Error("deleting twice changed something")
	}
	p.post(groups, groupBody("worker", 1)).WantFailure(409, "Conflict")
	p.update(func(tx store.Tx) error {
		for _, g := range []string{"prod-control-plane", "prod-worker", "prod-worker-2"} {
			ng, err := cloud.NodeGroups.Get(tx, cloud.SubName("prod", g))
			if err != nil {
				return err
			}
			ng.Finalizers = nil
			if err := cloud.NodeGroups.Update(tx, ng); err != nil {
				return err
			}
			if _, err := tx.Delete("nodegroup", ng.Name, 0); err != nil {
				return err
			}
		}
		tenant, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		tenant.Finalizers = nil
		return cloud.Tenants.Update(tx, tenant)
	})
	p.get("/api/v1/tenants/prod").WantFailure(404, "NotFound")
	p.get(groups).WantFailure(404, "NotFound")
	if a := p.get("/api/v1/tenants/prod"); a.Field("message") != `tenant "prod" not found` {
		t.Errorf("message %v", a.Field("message"))
	}
}

func TestNoOpUpdate(t *testing.T) {
	p := newFixture(t)
	tenant := tenantBody("prod")
	tenant["spec"].(object)["configPatches"] = []object{{"name": "sysctl", "patch": "machine:\n  sysctls:\n    vm.swappiness: \"1\"\n"}}
	p.post("/api/v1/tenants", tenant).Want(201)
	group := groupBody("worker", 1)
	group["spec"].(object)["providerConfig"] = json.RawMessage(`{ "selector" : "rack in (a, b)" }`)
	p.post("/api/v1/tenants/prod/node-groups", group).Want(201)
	id, bound := p.machine("10.0.0.9"), p.machine("10.0.0.10")
	p.bind(bound, "prod", "prod-worker", "worker")
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, bound)
		if err != nil {
			return err
		}
		m.Status.Connected, m.Status.Stage, m.Status.Hardware.Processors = true, cloudv1.StageReady, []cloudv1.Processor{{CoreCount: 4}}
		return cloud.Machines.Update(tx, m)
	})
	check := func(withStatus bool) {
		t.Helper()
		for _, path := range []string{
			"/api/v1/tenants/prod", "/api/v1/tenants/prod/node-groups/prod-worker",
			"/api/v1/machines/" + id, "/api/v1/machines/" + bound, "/api/v1/tenants/prod/machines/" + bound,
		} {
			before := p.As("edit").Do("GET", path, nil).Want(200)
			rev := p.revision()
			after := p.put(path, string(before.Body)).Want(200)
			if diff := cmp.Diff(before.Object(), after.Object()); diff != "" {
				t.Errorf("%s: sent back unchanged: %s", path, diff)
			}
			if withStatus && strings.HasPrefix(path, "/api/v1/tenants/") {
				status := p.As("admin").Do("PUT", path+"/status", string(before.Body)).Want(200)
				if diff := cmp.Diff(before.Object(), status.Object()); diff != "" {
					t.Errorf("%s/status: %s", path, diff)
				}
			}
			p.patch(path, "{}").Want(200)
			if now := p.revision(); now != rev {
				t.Errorf("%s: revision went from %d to %d", path, rev, now)
			}
		}
	}
	check(true)
	// The same holds while the tenant is being deleted.
	p.delete("/api/v1/tenants/prod").Want(200)
	check(false)
}

func TestUpdateTenant(t *testing.T) {
	p := newFixture(t)
	path := "/api/v1/tenants/prod"
	old := p.post("/api/v1/tenants", tenantBody("prod")).Want(201).Object()
	next := p.get(path).Object()
	next["spec"].(object)["controlPlaneEndpoint"] = "https://elsewhere:6443"
	next["metadata"].(object)["labels"] = object{"a": "b"}
	next["status"] = object{"phase": "active", "ready": true}
	done := p.put(path, next).Want(200)
	if done.Field("metadata.generation") != 2.0 || done.Field("status.phase") != "forming" || done.Field("spec.controlPlaneEndpoint") != "https://elsewhere:6443" {
		t.Errorf("%s", done.Body)
	}
	if apitest.Field(old, "metadata.uid") != done.Field("metadata.uid") || done.Field("metadata.uid") == "" {
		t.Error("uid changed")
	}
	if !cmp.Equal(done.Object(), p.get(path).Object()) {
		t.Error("the response differs from the stored object")
	}
	stale := p.put(path, next).WantFailure(409, "Conflict")
	if stale.Field("message") != "the object has been modified; please apply your changes to the latest version" {
		t.Errorf("message %v", stale.Field("message"))
	}
	next["metadata"].(object)["resourceVersion"] = nil
	p.put(path, next).WantFailure(400, "BadRequest", "metadata.resourceVersion")
	next["metadata"].(object)["resourceVersion"] = done.Field("metadata.resourceVersion")
	next["metadata"].(object)["name"] = "dev"
	p.put(path, next).WantFailure(400, "BadRequest", "metadata.name")
	p.put("/api/v1/tenants/none", next).WantFailure(404, "NotFound")

	// A label change does not increment the generation.
	patched := p.patch(path, object{"metadata": object{"labels": object{"a": nil, "c": "d"}}}).Want(200)
	if diff := cmp.Diff(object{"c": "d"}, patched.Field("metadata.labels")); diff != "" || patched.Field("metadata.generation") != 2.0 {
		t.Errorf("%s %s", diff, patched.Body)
	}
	p.patch(path, object{"metadata": object{"resourceVersion": 1}, "spec": object{"podNetwork": nil}}).WantFailure(409, "Conflict")
	p.patch(path, object{"spec": object{"podNetwork": "x"}}).WantFailure(400, "BadRequest", "spec.podNetwork")
	p.patch(path, object{"spec": object{"nope": 1}}).WantFailure(400, "BadRequest", "spec.nope")
	for _, body := range []string{`[]`, `"x"`, ``, `{`, `{} {}`, `{"metadata":1}`} {
		p.patch(path, body).Want(400)
	}
	p.As("edit").Do("PATCH", path, "{}", "Content-Type", "application/json-patch+json").WantFailure(400, "BadRequest")
}

func TestUpdateStatus(t *testing.T) {
	p := newFixture(t)
	path := "/api/v1/tenants/prod"
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	body := p.get(path).Object()
	body["spec"] = object{"kubernetesVersion": "0.0.1", "talosVersion": "x"}
	body["metadata"].(object)["labels"] = object{"!": "?"}
	body["status"] = object{"phase": "active", "available": true}
	p.As("edit").Do("PUT", path+"/status", body).WantFailure(403, "Forbidden")
	done := p.As("admin").Do("PUT", path+"/status", body).Want(200)
	if done.Field("status.phase") != "active" || done.Field("spec.talosVersion") != "1.12.6" || done.Field("metadata.generation") != 1.0 {
		t.Errorf("%s", done.Body)
	}
	p.As("admin").Do("PUT", path+"/status", body).WantFailure(409, "Conflict")
	body["metadata"].(object)["resourceVersion"] = done.Field("metadata.resourceVersion")
	body["status"] = object{"color": "red"}
	p.As("admin").Do("PUT", path+"/status", body).WantFailure(400, "BadRequest", "status.color")
	delete(body["metadata"].(object), "resourceVersion")
	body["status"] = object{}
	p.As("admin").Do("PUT", path+"/status", body).WantFailure(400, "BadRequest", "metadata.resourceVersion")
}

func TestPagesAndSelectors(t *testing.T) {
	p := newFixture(t)
	for i := range 7 {
		b := tenantBody(fmt.Sprintf("t%d", 6-i))
		b["metadata"].(object)["labels"] = object{"even": fmt.Sprint(i%2 == 0), "n": fmt.Sprint(6 - i)}
		p.post("/api/v1/tenants", b).Want(201)
	}
	names := func(query string) (names []string, total float64) {
		t.Helper()
		a := p.get("/api/v1/tenants" + query).Want(200)
		for _, i := range a.Field("items").([]any) {
			names = append(names, apitest.Field(i, "metadata.name").(string))
		}
		if rev := a.Field("metadata.resourceVersion").(float64); int64(rev) != p.revision() {
			t.Errorf("resourceVersion %v, want %d", rev, p.revision())
		}
		return names, a.Field("total").(float64)
	}
	for query, want := range map[string]struct {
		names string
		total float64
	}{
		"":                                       {"t0 t1 t2 t3 t4 t5 t6", 7},
		"?offset=2&limit=2":                      {"t2 t3", 7},
		"?offset=9":                              {"", 7},
		"?labelSelector=even%3Dtrue":             {"t0 t2 t4 t6", 4},
		"?labelSelector=even%3Dtrue&limit=1":     {"t0", 4},
		"?labelSelector=n+in+(1,2)":              {"t1 t2", 2},
		"?labelSelector=n+in+(1,2),even!%3Dtrue": {"t1", 1},
		"?labelSelector=n+in+(1,2)&labelSelector=even%3Dtrue": {"t2", 1},
		"?labelSelector=!even":                                {"", 0},
	} {
		got, total := names(query)
		if s := strings.Join(got, " "); s != want.names || total != want.total {
			t.Errorf("%s: %s of %v, want %s of %v", query, s, total, want.names, want.total)
		}
	}
	for query, field := range map[string]string{
		"?offset=-1": "offset", "?offset=x": "offset", "?limit=0": "limit", "?limit=501": "limit", "?limit=-5": "limit",
		"?limit=99999999999999999999": "limit", "?labelSelector=a%20b": "labelSelector", "?labelSelector=a%3D%3D%3Db": "labelSelector",
		"?labelSelector=a+in+()x": "labelSelector",
	} {
		p.get("/api/v1/tenants"+query).WantFailure(400, "BadRequest", field)
	}
	if a := p.get("/api/v1/machines").Want(200); a.Field("items") == nil || a.Field("total") != 0.0 {
		t.Errorf("an empty list: %s", a.Body)
	}
}

func TestForceIsForAdminsAndAudited(t *testing.T) {
	p := newFixture(t, func(c *fixtureConfig) {
		c.Store = audit.Recording{Caller: identityapi.Caller, Now: time.Now}.Store(c.Store)
	})
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	body := p.get("/api/v1/tenants/prod").Object()
	body["metadata"].(object)["finalizers"] = []string{"rezuscloud.io/secrets"}
	p.put("/api/v1/tenants/prod", body).WantFailure(400, "BadRequest", "metadata.finalizers")
	p.patch("/api/v1/tenants/prod", object{"metadata": object{"finalizers": nil}}).Want(400)
	p.put("/api/v1/tenants/prod?force=true", body).WantFailure(403, "Forbidden")
	a := p.As("admin").Do("PUT", "/api/v1/tenants/prod?force=true", body).Want(200)
	if diff := cmp.Diff([]any{"rezuscloud.io/secrets"}, a.Field("metadata.finalizers")); diff != "" {
		t.Error(diff)
	}
	entries := p.audit()
	last := entries[len(entries)-1]
	if last["principal"] != "admin-user" || last["action"] != "update-tenant" || fmt.Sprint(apitest.Field(last, "detail.removedFinalizers")) != "[rezuscloud.io/machines]" {
		t.Errorf("audit %v", entries)
	}
	// A body without finalizers keeps them.
	b := p.get("/api/v1/tenants/prod").Object()
	delete(b["metadata"].(object), "finalizers")
	p.put("/api/v1/tenants/prod", b).Want(200)
}

// audit returns the audit entries other than logins.
func (p *fixture) audit() []object {
	p.t.Helper()
	var out []object
	if err := p.store.View(p.t.Context(), func(r store.Reader) error {
		rows, err := r.Scan("audit", store.Scan{})
		for _, row := range rows {
			var o object
			if err := json.Unmarshal(row.Data, &o); err != nil {
				return err
			}
			if o["action"] != "login" {
				out = append(out, o)
			}
		}
		return err
	}); err != nil {
		p.t.Fatal(err)
	}
	return out
}

func TestDeletePrecondition(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	rev := p.get("/api/v1/tenants/prod").Field("metadata.resourceVersion").(float64)
	p.delete(fmt.Sprintf("/api/v1/tenants/prod?resourceVersion=%d", int(rev)+1)).WantFailure(409, "Conflict")
	p.delete("/api/v1/tenants/prod?resourceVersion=x").WantFailure(400, "BadRequest", "resourceVersion")
	p.delete(fmt.Sprintf("/api/v1/tenants/prod?resourceVersion=%d", int(rev))).Want(200)
	p.delete("/api/v1/tenants/none").WantFailure(404, "NotFound")
}

func TestConcurrentWriters(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	const writers = 8
	body := p.get("/api/v1/tenants/prod").Object()
	status := make([]int, writers)
	names := make([]string, writers)
	var wg sync.WaitGroup
	for i := range writers {
		b := object{"metadata": object{"resourceVersion": apitest.Field(body, "metadata.resourceVersion"), "labels": object{"writer": fmt.Sprint(i)}}, "spec": body["spec"]}
		wg.Go(func() {
			resp := p.As("edit").Open(t.Context(), "PUT", "/api/v1/tenants/prod", b)
			resp.Body.Close()
			status[i] = resp.StatusCode
			resp = p.As("edit").Open(t.Context(), "POST", "/api/v1/tenants/prod/node-groups", groupBody("worker", 1))
			defer resp.Body.Close()
			var o object
			if err := json.NewDecoder(resp.Body).Decode(&o); err != nil {
				t.Error(err)
			}
			names[i], _ = apitest.Field(o, "metadata.name").(string)
			patch := p.As("edit").Open(t.Context(), "PATCH", "/api/v1/tenants/prod", object{"metadata": object{"labels": object{fmt.Sprintf("w%d", i): "x"}}}, "Content-Type", apitest.MergePatch)
			patch.Body.Close()
			if patch.StatusCode != http.StatusOK {
				t.Errorf("patch: %s", patch.Status)
			}
		})
	}
	wg.Wait()
	slices.Sort(status)
	if status[0] != 200 || status[1] != 409 || status[writers-1] != 409 {
		t.Errorf("statuses %v", status)
	}
	slices.Sort(names)
	if got := len(slices.Compact(names)); got != writers {
		t.Errorf("names %v", names)
	}
	if labels := p.get("/api/v1/tenants/prod").Field("metadata.labels").(object); len(labels) != writers+1 {
		t.Errorf("patches were lost: %v", labels)
	}
}

func TestWarningHeader(t *testing.T) {
	p := newFixture(t)
	b := tenantBody("prod")
	b["spec"].(object)["plugins"] = object{"cni": object{"type": "cilium", "version": "1.17.0", "values": "..."}, "csi": object{"type": "none"}}
	if w := p.post("/api/v1/tenants", b).Want(201).Header.Get("Warning"); w != "" {
		t.Errorf("Warning %q", w)
	}
	a := p.post("/api/v1/tenants/prod/node-groups", groupBody("controlplane", 2)).Want(201)
	if w := a.Header.Get("Warning"); !strings.HasPrefix(w, `299 freehold "`) || !strings.Contains(w, "odd") {
		t.Errorf("Warning %q", w)
	}
}

func TestTalosVersionDefault(t *testing.T) {
	p := newFixture(t)
	const path = "/api/v1/tenants/prod"
	created := p.post("/api/v1/tenants", with(tenantBody("prod"), "spec/talosVersion", nil)).Want(201)
	if got := created.Field("spec.talosVersion"); got != cloudv1.DefaultTalosVersion {
		t.Errorf("talosVersion = %v, want the default", got)
	}
	pinned := p.patch(path, object{"spec": object{"talosVersion": "1.12.1"}}).Want(200).Object()
	if diff := cmp.Diff(pinned, p.put(path, with(pinned, "spec/talosVersion", nil)).Want(200).Object()); diff != "" {
		t.Errorf("omitting talosVersion changed the tenant:\n%s", diff)
	}
}

func TestWritesInvalidateReady(t *testing.T) {
	p := newFixture(t, func(c *fixtureConfig) {
		c.Store = audit.Recording{Caller: identityapi.Caller, Now: time.Now}.Store(c.Store)
	})
	cp, workers := createCluster(p)
	p.setStatus(cp, func(s *cloudv1.MachineStatus) { s.Role = cloudv1.RoleControlPlane })
	const path = "/api/v1/tenants/prod"
	ready := func(a *apitest.Response) any { return apitest.Field(a.Field("status.conditions").([]any)[0], "status") }
	check := func(want string, write func() *apitest.Response) {
		t.Helper()
		status := with(p.get(path).Object(), "status/conditions", []object{{"type": "Ready", "status": "True"}})
		p.As("admin").Do("PUT", path+"/status", status).Want(200)
		entries := len(p.audit())
		a := write()
		if got := ready(p.get(path)); got != want || a.Field("kind") == "Tenant" && ready(a) != want {
			t.Errorf("%s: Ready = %v, want %s; response: %s", a.Request, got, want, a.Body)
		}
		if added := p.audit()[entries:]; len(added) != 1 {
			t.Errorf("%s: audit entries = %v, want one", a.Request, added)
		}
	}
	check("True", func() *apitest.Response { return p.patch(path, `{"metadata":{"labels":{"a":"b"}}}`) })
	check("False", func() *apitest.Response { return p.patch(path, `{"spec":{"kubernetesVersion":"1.35.1"}}`) })
	check("False", func() *apitest.Response { return p.post(path+"/patches", patchBody("a", "", swappiness(1).Patch)) })
	check("False", func() *apitest.Response { return p.delete(path + "/patches/a") })
	check("False", func() *apitest.Response { return p.patch(path+"/node-groups/prod-worker", `{"spec":{"count":3}}`) })
	check("False", func() *apitest.Response {
		return p.patch(path+"/node-groups/prod-worker", `{"metadata":{"annotations":{"rezuscloud.io/replace-machines":"true"}}}`)
	})
	check("False", func() *apitest.Response { return p.post(path+"/machines/"+cp+"/restart", nil) })
	check("False", func() *apitest.Response { return p.delete(path + "/machines/" + workers[0]) })
	check("False", func() *apitest.Response { return p.delete(path) })
}
