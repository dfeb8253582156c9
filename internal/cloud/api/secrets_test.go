package api_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/identity"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
	"freehold.dev/freehold/internal/testkit/wait"
)

const (
	prod = "/api/v1/tenants/prod"
	// secretPatch has a secret in a field whose name does not suggest one.
	secretPatch = "machine: {sysctls: {a: hunter2}}"
)

// addSecrets puts a secret into each field that can hold one, and returns the objects' paths.
func (p *fixture) addSecrets() []string {
	p.t.Helper()
	inline := []object{{"name": "login", "patch": secretPatch}}
	p.patch(prod, object{"spec": object{"configPatches": inline}}).Want(200)
	p.patch(prod+"/node-groups/prod-worker", object{"spec": object{"configPatches": inline}}).Want(200)
	p.post(patchesOfProd, patchBody("login", "", secretPatch)).Want(201)
	p.post("/api/v1/tenants", with(tenantBody("dev"), "spec/plugins", object{"cni": object{"type": "cilium", "values": "a: hunter2"}})).Want(201)
	return []string{prod, prod + "/node-groups/prod-worker", patchesOfProd + "/login", "/api/v1/tenants/dev"}
}

func (p *fixture) watchAs(role identity.Role, path string) *apitest.Watch {
	p.t.Helper()
	return p.As(role).Watch(path, formatEvent)
}

func TestViewRoleSeesNoPatches(t *testing.T) {
	p, _ := newWorkerFixture(t)
	// Watchers share encoded events, so both roles watch at once.
	all := fmt.Sprint(prod, "/events?watch=true&scope=all&resourceVersion=", p.revision())
	editor, viewer := p.watchAs("edit", all), p.watchAs("view", all)
	objects := p.addSecrets()
	for seen := 0; seen < 3; {
		full, redacted := editor.Next(), viewer.Next()
		if strings.Contains(full, "hunter2") {
			seen++
		}
		if strings.Contains(redacted, "hunter2") {
			t.Errorf("view received %s", redacted)
		}
	}
	if first := p.watch(patchesOfProd + "/events?watch=true").Next(); !strings.Contains(first, cloudv1.Redacted) {
		t.Errorf("the initial state is %s", first)
	}
	check := func(path string) {
		t.Helper()
		for role, want := range map[identity.Role]bool{"view": false, "edit": true, "admin": true} {
			if body := p.As(role).Do("GET", path, nil).Want(200).Body; strings.Contains(string(body), "hunter2") != want {
				t.Errorf("%s as %s: %s", path, role, body)
			}
		}
	}
	for _, path := range objects {
		collection := path[:strings.LastIndex(path, "/")]
		for _, path := range []string{path, path + "/events", collection, collection + "/events"} {
			check(path)
		}
	}
	p.delete(patchesOfProd + "/login").Want(200)
	check(patchesOfProd + "/events")
	check(prod + "/events?scope=all")
}

func TestRedactedObjectsCanBeWrittenBack(t *testing.T) {
	p, _ := newWorkerFixture(t)
	for _, path := range p.addSecrets() {
		p.patch(path, object{"metadata": object{"labels": object{"a": "b"}}}).Want(200)
		if a := p.put(path, p.get(path).Object()).Want(200); !strings.Contains(string(a.Body), "hunter2") {
			t.Errorf("%s lost its secret: %s", path, a.Body)
		}
	}
	// There is nothing to restore in a new object or patch.
	p.post(patchesOfProd, patchBody("copy", "", cloudv1.Redacted)).WantFailure(400, "BadRequest", "spec.patch")
	p.patch(prod, object{"spec": object{
		"configPatches": []object{{"name": "renamed", "patch": cloudv1.Redacted}},
		"plugins":       object{"cni": object{"type": "cilium", "values": cloudv1.Redacted}},
	}}).WantFailure(400, "BadRequest", "spec.configPatches[0].patch", "spec.plugins.cni.values")
}

func TestDemotionEndsUnredactedWatch(t *testing.T) {
	p := newFixture(t, func(c *fixtureConfig) { c.ServeUsers = true })
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	p.post(patchesOfProd, patchBody("first", "", swappiness(1).Patch)).Want(201)
	editor := p.watchAs("edit", patchesOfProd+"/events?watch=true")
	editor.Expect("ADDED first")
	p.As("admin").Do("PATCH", "/api/v1/users/edit-user", object{"spec": object{"role": "view"}}, "Content-Type", apitest.MergePatch).Want(200)
	p.As("admin").Do("POST", patchesOfProd, patchBody("login", "", secretPatch)).Want(201)
	if line := wait.Receive(t, "the end of the watch", editor.Lines); line != "" {
		t.Errorf("received %s", line)
	}
}

func TestStoredPatchesThatAreNoLongerValid(t *testing.T) {
	p, id := newWorkerFixture(t)
	token := p.secrets.apply(t, "prod").Bundle().TrustdInfo.Token
	for _, name := range []string{"a", "b"} {
		p.update(func(tx store.Tx) error {
			patch := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{Patch: "- {op: add, path: /machine/nodeLabels, value: {}}\n- {op: copy, from: /machine/token, path: /machine/nodeLabels/x}"}}
			patch.Name = cloud.SubName("prod", name)
			return cloud.ConfigPatches.Create(tx, patch)
		})
	}
	config := "/api/v1/machines/" + id + "/config"
	if body := string(p.As("edit").Do("GET", config, nil).WantFailure(409, "Conflict").Body); strings.Contains(body, token) || !strings.Contains(body, "must not read a secret") {
		t.Error(body)
	}
	p.delete(patchesOfProd + "/a?dryRun=true").Want(200)
	p.delete(patchesOfProd + "/a").Want(200)
	p.delete(patchesOfProd + "/b").Want(200)
	p.As("edit").Do("GET", config, nil).Want(200)
}

func TestCredentialLifetimeLimit(t *testing.T) {
	p := newFixture(t, func(c *fixtureConfig) { c.MaxCredentialTTL = time.Hour })
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	p.bind(p.machine("10.0.0.9"), "prod", "prod-control-plane", "controlplane")
	p.secrets.apply(t, "prod")
	for path, key := range map[string]string{prod + "/kubeconfig": "client-certificate-data", prod + "/talosconfig": "crt"} {
		p.As("admin").Do("GET", path+"?ttl=61m", nil).WantFailure(400, "BadRequest", "ttl")
		cert := clientCertificate(t, p.As("edit").Do("GET", path, nil).Want(200).Body, key)
		if lifetime := cert.NotAfter.Sub(cert.NotBefore); lifetime != time.Hour+5*time.Minute { // it is backdated
			t.Errorf("%s is valid for %s", path, lifetime)
		}
	}
}
