package api_test

import (
	"fmt"
	"testing"

	"freehold.dev/freehold/internal/identity"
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
	p.post("/api/v1/tenants", tenantBody("prod")).want(201)
	return p
}

func TestConfigPatchLifecycle(t *testing.T) {
	p := newTenantFixture(t)
	a := p.post(patchesOfProd, patchBody("swap", "worker", swappiness(1).Patch)).want(201)
	if got := a.header.Get("Location"); got != patchesOfProd+"/swap" {
		t.Errorf("Location %q", got)
	}
	if l := a.field("metadata.labels").(object)["rezuscloud.io/tenant"]; l != "prod" {
		t.Errorf("the tenant's label is %v", l)
	}
	p.post(patchesOfProd, patchBody("all", "", swappiness(2).Patch)).want(201)
	if l := p.get(patchesOfProd).want(200); l.field("total") != 2.0 {
		t.Errorf("list %s", l.body)
	}
	read := p.send("edit", "GET", patchesOfProd+"/swap", nil).want(200).object()
	if dig(read, "spec.targetRole") != "worker" || dig(read, "spec.patch") != swappiness(1).Patch {
		t.Errorf("read %v", read)
	}
	before := p.revision()
	p.put(patchesOfProd+"/swap", read).want(200)
	if p.revision() != before {
		t.Error("a no-op update was written")
	}
	changed := p.put(patchesOfProd+"/swap", with(read, "spec/patch", swappiness(3).Patch)).want(200)
	if changed.field("metadata.generation") != 2.0 {
		t.Errorf("changed %s", changed.body)
	}
	p.put(patchesOfProd+"/swap", read).wantError(409, "Conflict") // stale
	p.patch(patchesOfProd+"/swap", object{"spec": object{"targetRole": nil}}).want(200)
	if got := p.get(patchesOfProd + "/swap").want(200); dig(got.object(), "spec.targetRole") != nil {
		t.Errorf("patched %s", got.body)
	}
	p.delete(patchesOfProd + "/swap").want(200)
	p.get(patchesOfProd+"/swap").wantError(404, "NotFound")
}

func TestConfigPatchErrors(t *testing.T) {
	p := newTenantFixture(t)
	p.post(patchesOfProd, patchBody("a", "", swappiness(1).Patch)).want(201)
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
			a.t = t
			a.wantError(c.status, c.reason, c.fields...)
			if p.revision() != before {
				t.Error("the store was modified")
			}
		})
	}
	read := p.get(patchesOfProd + "/a").want(200).object()
	p.put(patchesOfProd+"/none", read).wantError(404, "NotFound")
	p.put(patchesOfProd+"/a", with(read, "metadata/name", "b")).wantError(400, "BadRequest", "metadata.name")
	p.put(patchesOfProd+"/a", with(read, "metadata/resourceVersion", 0)).wantError(400, "BadRequest", "metadata.resourceVersion")
	p.delete(patchesOfProd+"/a?resourceVersion=1").wantError(409, "Conflict")
	p.delete(patchesOfProd+"/none").wantError(404, "NotFound")
	p.get("/api/v1/tenants/none/patches").wantError(404, "NotFound")
	p.delete("/api/v1/tenants/prod").want(200)
	p.post(patchesOfProd, patchBody("late", "", swappiness(1).Patch)).wantError(409, "Conflict")
	p.put(patchesOfProd+"/a", with(read, "spec/patch", swappiness(5).Patch)).wantError(400, "BadRequest", "spec")
	p.delete(patchesOfProd + "/a").want(200)
}

func TestConfigPatchRoles(t *testing.T) {
	p := newTenantFixture(t)
	for i, role := range []identity.Role{"admin", "edit"} {
		name := fmt.Sprintf("by-%d", i)
		p.send(role, "POST", patchesOfProd, patchBody(name, "", swappiness(1).Patch)).want(201)
		read := p.send(role, "GET", patchesOfProd+"/"+name, nil).want(200).object()
		p.send(role, "PUT", patchesOfProd+"/"+name, read).want(200)
		p.send(role, "GET", patchesOfProd, nil).want(200)
		if role == "admin" {
			p.send(role, "DELETE", patchesOfProd+"/"+name, nil).want(200)
		}
	}
	one := patchesOfProd + "/by-1"
	read := p.send("view", "GET", one, nil).want(200).object()
	p.send("view", "GET", patchesOfProd, nil).want(200)
	p.send("view", "POST", patchesOfProd, patchBody("b", "", swappiness(1).Patch)).wantError(403, "Forbidden")
	p.send("view", "PUT", one, read).wantError(403, "Forbidden")
	p.send("view", "DELETE", one, nil).wantError(403, "Forbidden")
	for _, c := range []struct{ method, path string }{{"GET", patchesOfProd}, {"POST", patchesOfProd}, {"GET", one}, {"PUT", one}, {"DELETE", one}} {
		p.send("", c.method, c.path, read).wantError(401, "Unauthorized")
	}
	p.send("edit", "PUT", one+"?force=true", read).wantError(403, "Forbidden")
}

func TestConfigPatchOrder(t *testing.T) {
	p := newTenantFixture(t)
	groups := "/api/v1/tenants/prod/node-groups"
	worker := with(groupBody("worker", 1), "spec/configPatches", []object{{"name": "a", "patch": needsSwappiness}})
	p.post(groups, worker).wantError(400, "BadRequest", "spec.configPatches[0].patch")
	// Only a patch for the same role satisfies the dependency.
	p.post(patchesOfProd, patchBody("cp", "controlplane", swappiness(1).Patch)).want(201)
	p.post(groups, worker).wantError(400, "BadRequest", "spec.configPatches[0].patch")
	p.post(patchesOfProd, patchBody("w", "worker", swappiness(1).Patch)).want(201)
	p.post(groups, worker).want(201)

	// A patch can be deleted only if nothing depends on it.
	p.delete(patchesOfProd+"/w").wantError(409, "Conflict")
	p.patch(patchesOfProd+"/w", object{"spec": object{"targetRole": "controlplane"}}).wantError(400, "BadRequest", "spec.patch")
	p.delete(patchesOfProd + "/cp").want(200)

	// Objects without a role come before those with one, whatever their names.
	p.post(patchesOfProd, patchBody("z", "worker", needsSwappiness)).want(201)
	p.post(patchesOfProd, patchBody("zz", "", needsSwappiness)).wantError(400, "BadRequest", "spec.patch")
	tenant := p.get("/api/v1/tenants/prod").want(200).object()
	p.put("/api/v1/tenants/prod", with(tenant, "spec/configPatches", []object{{"name": "s", "patch": swappiness(9).Patch}})).want(200)
	p.post(patchesOfProd, patchBody("zz", "", needsSwappiness)).want(201)
	tenant = p.get("/api/v1/tenants/prod").want(200).object()
	p.put("/api/v1/tenants/prod", with(tenant, "spec/configPatches", []object{})).wantError(400, "BadRequest", "spec.configPatches")
}

func TestNewTenantInheritsNoConfigPatches(t *testing.T) {
	p := newTenantFixture(t)
	p.post(patchesOfProd, patchBody("old", "", swappiness(1).Patch)).want(201)
	p.delete("/api/v1/tenants/prod").want(200)
	tenant := p.get("/api/v1/tenants/prod").want(200).object()
	p.send("admin", "PUT", "/api/v1/tenants/prod?force=true", with(tenant, "metadata/finalizers", []string{})).want(200)
	p.get("/api/v1/tenants/prod").wantError(404, "NotFound")
	p.post("/api/v1/tenants", tenantBody("prod")).want(201)
	if l := p.get(patchesOfProd).want(200); l.field("total") != 0.0 {
		t.Errorf("the new tenant has %s", l.body)
	}
}

func TestWatchConfigPatches(t *testing.T) {
	p := newTenantFixture(t)
	w := p.watch(patchesOfProd + "/events?watch=true")
	all := p.watch("/api/v1/tenants/prod/events?watch=true&scope=all")
	all.expect("ADDED Tenant/prod")
	p.post(patchesOfProd, patchBody("a", "", swappiness(1).Patch)).want(201)
	w.expect("ADDED a")
	all.expect("ADDED ConfigPatch/a")
	p.touch(patchesOfProd + "/a")
	w.expect("MODIFIED a")
	one := p.watch(patchesOfProd + "/a/events?watch=true")
	one.expect("ADDED a")
	p.delete(patchesOfProd + "/a").want(200)
	w.expect("DELETED a")
	one.expect("DELETED a")
}
