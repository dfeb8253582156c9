package api_test

import (
	"fmt"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/apitest"
)

// newWorkerFixture creates the tenant "prod" with one worker and returns the worker's name.
func newWorkerFixture(t *testing.T) (*fixture, string) {
	t.Helper()
	p := newTenantFixture(t)
	p.post("/api/v1/tenants/prod/node-groups", groupBody("worker", 1)).Want(201)
	id := p.machine("10.0.0.9")
	p.bind(id, "prod", "prod-worker", "worker")
	return p, id
}

func TestDryRunDiff(t *testing.T) {
	p, id := newWorkerFixture(t)
	before := p.revision()
	const sysctl = "+        vm.swappiness: \"1\""
	differs := func(a *apitest.Response, want string) {
		t.Helper()
		list, _ := a.Field("dryRun.machines").([]any)
		if want == "" {
			if len(list) != 0 {
				t.Errorf("machines differ: %v", list)
			}
			return
		}
		if len(list) != 1 || list[0].(object)["name"] != id || !strings.Contains(list[0].(object)["diff"].(string), want) {
			t.Errorf("%q is not in %v", want, list)
		}
	}
	a := p.post(patchesOfProd+"?dryRun=true", patchBody("swap", "worker", swappiness(1).Patch)).Want(201)
	differs(a, sysctl)
	if a.Header.Get("Location") != "" || a.Field("metadata.resourceVersion") != nil {
		t.Errorf("dry run returned a Location or resourceVersion: %v %s", a.Header, a.Body)
	}
	differs(p.post(patchesOfProd+"?dryRun=true", patchBody("swap", "controlplane", swappiness(1).Patch)).Want(201), "")
	p.post(patchesOfProd+"?dryRun=true", patchBody("swap", "", "machine: [")).WantFailure(400, "BadRequest", "spec.patch")

	tenant := p.get("/api/v1/tenants/prod").Want(200).Object()
	a = p.put("/api/v1/tenants/prod?dryRun=true", with(tenant, "spec/kubernetesVersion", "1.35.1")).Want(200)
	differs(a, "kubelet:v1.35.1")
	if a.Field("metadata.resourceVersion") != apitest.Field(tenant, "metadata.resourceVersion") {
		t.Error("dry run changed the resourceVersion")
	}
	p.put("/api/v1/tenants/prod?dryRun=true", with(tenant, "spec/kubernetesVersion", "1.33.0")).WantFailure(400, "BadRequest", "spec.kubernetesVersion")
	p.post("/api/v1/tenants?dryRun=true", tenantBody("dev")).Want(201)
	p.post("/api/v1/tenants?dryRun=true", tenantBody("prod")).WantFailure(409, "Conflict")

	group := p.get("/api/v1/tenants/prod/node-groups/prod-worker").Want(200).Object()
	a = p.put("/api/v1/tenants/prod/node-groups/prod-worker?dryRun=true", with(group, "spec/configPatches", []object{
		{"name": "swap", "patch": swappiness(1).Patch}, {"name": "login", "patch": "machine:\n  registries:\n    config:\n      r.example.com:\n        auth: {username: u, password: hunter2}\n"},
	})).Want(200)
	differs(a, sysctl)
	if strings.Contains(fmt.Sprint(a.Field("dryRun")), "hunter2") {
		t.Error("the diff contains a password")
	}
	p.post("/api/v1/tenants/prod/node-groups?dryRun=true", groupBody("controlplane", 1)).Want(201)
	if p.revision() != before {
		t.Error("the store was modified")
	}
	p.As("view").Do("PUT", "/api/v1/tenants/prod?dryRun=true", tenant).WantFailure(403, "Forbidden")
}

func TestMachineConfigRedacted(t *testing.T) {
	p, id := newWorkerFixture(t)
	edit := func(path string) *apitest.Response { t.Helper(); return p.As("edit").Do("GET", path, nil) }
	edit("/api/v1/machines/"+id+"/config").WantFailure(409, "Conflict") // no secrets yet
	secrets := p.secrets.apply(t, "prod")
	a := edit("/api/v1/machines/" + id + "/config").Want(200)
	text := string(a.Body)
	if a.Header.Get("Content-Type") != "application/yaml" || !strings.Contains(text, "type: worker") {
		t.Errorf("%v\n%s", a.Header, text)
	}
	bundle := secrets.Bundle()
	for _, secret := range []string{bundle.Secrets.BootstrapToken, bundle.Cluster.Secret, bundle.TrustdInfo.Token} {
		if strings.Contains(text, secret) {
			t.Errorf("a secret is in\n%s", text)
		}
	}
	if same := edit("/api/v1/tenants/prod/machines/" + id + "/config").Want(200); string(same.Body) != text {
		t.Error("the tenant route returned a different configuration")
	}
	free := p.machine("10.0.0.8")
	edit("/api/v1/machines/"+free+"/config").WantFailure(409, "Conflict")
	edit("/api/v1/tenants/prod/machines/"+free+"/config").WantFailure(404, "NotFound")
	edit("/api/v1/machines/none/config").WantFailure(404, "NotFound")
	p.As("view").Do("GET", "/api/v1/machines/"+id+"/config", nil).WantFailure(403, "Forbidden")
}
