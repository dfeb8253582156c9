package api_test

import (
	"fmt"
	"testing"

	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/testkit/apitest"
)

const patchesOfProd = "/api/v1/tenants/prod/patches"

func patchBody(name, role, patch string) object {
	spec := object{"patch": patch}
	if role != "" {
		spec["targetRole"] = role
	}
	return object{"metadata": object{"name": name}, "spec": spec}
}

func newTenantFixture(t *testing.T) *fixture {
	t.Helper()
	p := newFixture(t)
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	return p
}

func TestConfigPatchLifecycle(t *testing.T) {
	p := newTenantFixture(t)
	a := p.post(patchesOfProd, patchBody("swap", "worker", swappiness(1).Patch)).Want(201)
	if got := a.Header.Get("Location"); got != patchesOfProd+"/swap" {
		t.Errorf("Location %q", got)
	}
	if l := a.Field("metadata.labels").(object)["rezuscloud.io/tenant"]; l != "prod" {
		t.Errorf("the tenant's label is %v", l)
	}
	p.post(patchesOfProd, patchBody("all", "", swappiness(2).Patch)).Want(201)
	if l := p.get(patchesOfProd).Want(200); l.Field("total") != 2.0 {
		t.Errorf("list %s", l.Body)
	}
	read := p.As("edit").Do("GET", patchesOfProd+"/swap", nil).Want(200).Object()
	if apitest.Field(read, "spec.targetRole") != "worker" || apitest.Field(read, "spec.patch") != swappiness(1).Patch {
		t.Errorf("read %v", read)
	}
	before := p.revision()
	p.put(patchesOfProd+"/swap", read).Want(200)
	if p.revision() != before {
		t.Error("a no-op update was written")
	}
	changed := p.put(patchesOfProd+"/swap", with(read, "spec/patch", swappiness(3).Patch)).Want(200)
	if changed.Field("metadata.generation") != 2.0 {
		t.Errorf("changed %s", changed.Body)
	}
	p.put(patchesOfProd+"/swap", read).WantFailure(409, "Conflict") // stale
	p.patch(patchesOfProd+"/swap", object{"spec": object{"targetRole": nil}}).Want(200)
	if got := p.get(patchesOfProd + "/swap").Want(200); apitest.Field(got.Object(), "spec.targetRole") != nil {
		t.Errorf("patched %s", got.Body)
	}
	p.delete(patchesOfProd + "/swap").Want(200)
	p.get(patchesOfProd+"/swap").WantFailure(404, "NotFound")
}

func TestConfigPatchErrors(t *testing.T) {
	p := newTenantFixture(t)
	p.post(patchesOfProd, patchBody("a", "", swappiness(1).Patch)).Want(201)
	for name, c := range map[string]struct {
		path   string
		body   any
		status int
		reason string
		fields []string
	}{
		"no tenant":         {"/api/v1/tenants/none/patches", patchBody("b", "", swappiness(1).Patch), 404, "NotFound", nil},
		"the name is taken": {patchesOfProd, patchBody("a", "", swappiness(1).Patch), 409, "Conflict", nil},
		"no name":           {patchesOfProd, patchBody("", "", swappiness(1).Patch), 400, "BadRequest", []string{"metadata.name"}},
		"a route's name":    {patchesOfProd, patchBody("events", "", swappiness(1).Patch), 400, "BadRequest", []string{"metadata.name"}},
		"no patch":          {patchesOfProd, patchBody("b", "", ""), 400, "BadRequest", []string{"spec.patch"}},
		"a file":            {patchesOfProd, patchBody("b", "", "@/etc/passwd"), 400, "BadRequest", []string{"spec.patch"}},
		"not YAML":          {patchesOfProd, patchBody("b", "", "machine: ["), 400, "BadRequest", []string{"spec.patch"}},
		"unknown field":     {patchesOfProd, patchBody("b", "", "machine:\n  nonsense: true\n"), 400, "BadRequest", []string{"spec.patch"}},
		"invalid config":    {patchesOfProd, patchBody("b", "", "machine:\n  nodeLabels:\n    \"a b\": c\n"), 400, "BadRequest", []string{"spec.patch"}},
		"no such role":      {patchesOfProd, patchBody("b", "boss", swappiness(1).Patch), 400, "BadRequest", []string{"spec.targetRole"}},
		"another's label": {patchesOfProd, with(patchBody("b", "", swappiness(1).Patch), "metadata/labels", object{"rezuscloud.io/tenant": "dev"}),
			400, "BadRequest", []string{"metadata.labels[rezuscloud.io/tenant]"}},
	} {
		t.Run(name, func(t *testing.T) {
			before := p.revision()
			a := p.post(c.path, c.body)
			a.T = t
			a.WantFailure(c.status, c.reason, c.fields...)
			if p.revision() != before {
				t.Error("the store was modified")
			}
		})
	}
	read := p.get(patchesOfProd + "/a").Want(200).Object()
	p.put(patchesOfProd+"/none", read).WantFailure(404, "NotFound")
	p.put(patchesOfProd+"/a", with(read, "metadata/name", "b")).WantFailure(400, "BadRequest", "metadata.name")
	p.put(patchesOfProd+"/a", with(read, "metadata/resourceVersion", 0)).WantFailure(400, "BadRequest", "metadata.resourceVersion")
	p.delete(patchesOfProd+"/a?resourceVersion=1").WantFailure(409, "Conflict")
	p.delete(patchesOfProd+"/none").WantFailure(404, "NotFound")
	p.get("/api/v1/tenants/none/patches").WantFailure(404, "NotFound")
	p.delete("/api/v1/tenants/prod").Want(200)
	p.post(patchesOfProd, patchBody("late", "", swappiness(1).Patch)).WantFailure(409, "Conflict")
	p.put(patchesOfProd+"/a", with(read, "spec/patch", swappiness(5).Patch)).WantFailure(400, "BadRequest", "spec")
	p.delete(patchesOfProd + "/a").Want(200)
}

func TestConfigPatchRoles(t *testing.T) {
	p := newTenantFixture(t)
	for i, role := range []identity.Role{"admin", "edit"} {
		name := fmt.Sprintf("by-%d", i)
		p.As(role).Do("POST", patchesOfProd, patchBody(name, "", swappiness(1).Patch)).Want(201)
		read := p.As(role).Do("GET", patchesOfProd+"/"+name, nil).Want(200).Object()
		p.As(role).Do("PUT", patchesOfProd+"/"+name, read).Want(200)
		p.As(role).Do("GET", patchesOfProd, nil).Want(200)
		if role == "admin" {
			p.As(role).Do("DELETE", patchesOfProd+"/"+name, nil).Want(200)
		}
	}
	one := patchesOfProd + "/by-1"
	read := p.As("view").Do("GET", one, nil).Want(200).Object()
	p.As("view").Do("GET", patchesOfProd, nil).Want(200)
	p.As("view").Do("POST", patchesOfProd, patchBody("b", "", swappiness(1).Patch)).WantFailure(403, "Forbidden")
	p.As("view").Do("PUT", one, read).WantFailure(403, "Forbidden")
	p.As("view").Do("DELETE", one, nil).WantFailure(403, "Forbidden")
	for _, c := range []struct{ method, path string }{{"GET", patchesOfProd}, {"POST", patchesOfProd}, {"GET", one}, {"PUT", one}, {"DELETE", one}} {
		p.As("").Do(c.method, c.path, read).WantFailure(401, "Unauthorized")
	}
	p.As("edit").Do("PUT", one+"?force=true", read).WantFailure(403, "Forbidden")
}

func TestConfigPatchOrder(t *testing.T) {
	p := newTenantFixture(t)
	groups := "/api/v1/tenants/prod/node-groups"
	worker := with(groupBody("worker", 1), "spec/configPatches", []object{{"name": "a", "patch": needsSwappiness}})
	p.post(groups, worker).WantFailure(400, "BadRequest", "spec.configPatches[0].patch")
	// Only a patch for the same role satisfies the dependency.
	p.post(patchesOfProd, patchBody("cp", "controlplane", swappiness(1).Patch)).Want(201)
	p.post(groups, worker).WantFailure(400, "BadRequest", "spec.configPatches[0].patch")
	p.post(patchesOfProd, patchBody("w", "worker", swappiness(1).Patch)).Want(201)
	p.post(groups, worker).Want(201)

	// A patch can be deleted only if nothing depends on it.
	p.delete(patchesOfProd+"/w").WantFailure(409, "Conflict")
	p.patch(patchesOfProd+"/w", object{"spec": object{"targetRole": "controlplane"}}).WantFailure(400, "BadRequest", "spec.patch")
	p.delete(patchesOfProd + "/cp").Want(200)

	// Objects without a role come before those with one, whatever their names.
	p.post(patchesOfProd, patchBody("z", "worker", needsSwappiness)).Want(201)
	p.post(patchesOfProd, patchBody("zz", "", needsSwappiness)).WantFailure(400, "BadRequest", "spec.patch")
	tenant := p.get("/api/v1/tenants/prod").Want(200).Object()
	p.put("/api/v1/tenants/prod", with(tenant, "spec/configPatches", []object{{"name": "s", "patch": swappiness(9).Patch}})).Want(200)
	p.post(patchesOfProd, patchBody("zz", "", needsSwappiness)).Want(201)
	tenant = p.get("/api/v1/tenants/prod").Want(200).Object()
	p.put("/api/v1/tenants/prod", with(tenant, "spec/configPatches", []object{})).WantFailure(400, "BadRequest", "spec.configPatches")
}

func TestNewTenantInheritsNoConfigPatches(t *testing.T) {
	p := newTenantFixture(t)
	p.post(patchesOfProd, patchBody("old", "", swappiness(1).Patch)).Want(201)
	p.delete("/api/v1/tenants/prod").Want(200)
	tenant := p.get("/api/v1/tenants/prod").Want(200).Object()
	p.As("admin").Do("PUT", "/api/v1/tenants/prod?force=true", with(tenant, "metadata/finalizers", []string{})).Want(200)
	p.get("/api/v1/tenants/prod").WantFailure(404, "NotFound")
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	if l := p.get(patchesOfProd).Want(200); l.Field("total") != 0.0 {
		t.Errorf("the new tenant has %s", l.Body)
	}
}

func TestWatchConfigPatches(t *testing.T) {
	p := newTenantFixture(t)
	w := p.watch(patchesOfProd + "/events?watch=true")
	all := p.watch("/api/v1/tenants/prod/events?watch=true&scope=all")
	all.Expect("ADDED Tenant/prod")
	p.post(patchesOfProd, patchBody("a", "", swappiness(1).Patch)).Want(201)
	w.Expect("ADDED a")
	all.Expect("ADDED ConfigPatch/a")
	p.touch(patchesOfProd + "/a")
	w.Expect("MODIFIED a")
	one := p.watch(patchesOfProd + "/a/events?watch=true")
	one.Expect("ADDED a")
	p.delete(patchesOfProd + "/a").Want(200)
	w.Expect("DELETED a")
	one.Expect("DELETED a")
}
