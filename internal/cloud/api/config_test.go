package api_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
)

const prodWorkers = prod + "/node-groups/prod-worker"

func specPatch(field string, value any) object { return object{"spec": object{field: value}} }

func inline(patch string) object {
	return specPatch("configPatches", []object{{"name": "p", "patch": patch}})
}

func (a *reply) mentions(texts ...string) *reply {
	a.t.Helper()
	for _, text := range texts {
		if !strings.Contains(string(a.body), text) {
			a.t.Errorf("%s: %q is not in %s", a.what, text, a.body)
		}
	}
	return a
}

func TestUpgradeKeepsContract(t *testing.T) {
	p := newFixture(t)
	const hostname = "machine: {network: {hostname: a}}"
	p.post("/api/v1/tenants", with(with(tenantBody("prod"), "spec/talosVersion", "1.11.5"), "spec/kubernetesVersion", "1.34.0")).want(201)
	p.post(prod+"/node-groups", groupBody("worker", 1)).want(201)
	id := p.machine("10.0.0.9")
	p.bind(id, "prod", "prod-worker", "worker")
	p.secrets.apply(t, "prod")
	p.patch(prod, inline(hostname)).want(200)

	diff := fmt.Sprint(p.patch(prod+"?dryRun=true", specPatch("talosVersion", "1.12.6")).want(200).field("dryRun"))
	if changes := regexp.MustCompile(`(?m)^[-+] `).FindAllString(diff, -1); len(changes) != 2 || !strings.Contains(diff, "installer:v1.12.6") {
		t.Errorf("the upgrade changes more than the installer:\n%s", diff)
	}
	p.patch(prod, specPatch("talosVersion", "1.12.6")).want(200)
	p.send("admin", "PUT", prod+"/status", with(p.get(prod).object(), "status", object{"phase": "active"})).want(200)
	p.patch(prodWorkers, specPatch("talosVersion", "1.13.7")).want(200)
	p.send("edit", "GET", "/api/v1/machines/"+id+"/config", nil).want(200).mentions("installer:v1.13.7", "stableHostname: true")
	p.post(patchesOfProd, patchBody("name", "", hostname)).want(201)
	later := with(with(groupBody("worker", 1), "spec/talosVersion", "1.13.7"), "spec/configPatches", []object{{"name": "p", "patch": hostname}})
	p.post(prod+"/node-groups", later).want(201)
}

func TestFixedSettings(t *testing.T) {
	p, _ := newWorkerFixture(t)
	p.post(prod+"/node-groups", groupBody("controlplane", 1)).want(201)
	for _, c := range []struct{ field, patch string }{
		{"cluster.network.serviceSubnets", "cluster: {network: {serviceSubnets: [10.9.0.0/16]}}"},
		{"cluster.network.podSubnets", "[{op: replace, path: /cluster/network/podSubnets/0, value: 10.9.0.0/16}]"},
		{"cluster.network.dnsDomain", "cluster: {network: {dnsDomain: example.com}}"},
		{"cluster.network.cni.name", "cluster: {network: {cni: {name: none}}}"},
		{"cluster.token", "cluster: {token: abcdef.0123456789abcdef}"},
		{"machine.token", "machine: {token: abcdef.0123456789abcdef}"},
		{"cluster.secretboxEncryptionSecret", "cluster: {secretboxEncryptionSecret: YWJj}"},
	} {
		p.post(patchesOfProd, patchBody("p", "", c.patch)).wantError(400, "BadRequest", "spec.patch").mentions(c.field)
		p.patch(prod, inline(c.patch)).wantError(400, "BadRequest", "spec.configPatches").mentions(c.field)
		p.patch(prodWorkers, inline(c.patch)).wantError(400, "BadRequest", "spec.configPatches").mentions(c.field)
		p.post(prod+"/node-groups", with(groupBody("worker", 1), "spec/configPatches", []object{{"name": "p", "patch": c.patch}})).want(400).mentions(c.field)
	}
	p.post(patchesOfProd, patchBody("p", "controlplane", "cluster: {secretboxEncryptionSecret: {$patch: delete}}")).want(400).mentions("secretbox")
	p.patch(prod, specPatch("plugins", object{"cni": object{"type": "cilium"}})).wantError(400, "BadRequest", "spec.plugins.cni.type")
	p.patch(prod, specPatch("plugins", object{"cni": object{"type": "flannel"}})).want(200)
	p.patch(prod, inline("cluster: {network: {serviceSubnets: [10.96.0.0/12]}}")).want(200)
}

func TestFixedSettingsBeforeFirstMachine(t *testing.T) {
	p := newTenantFixture(t)
	const domain = "cluster: {network: {dnsDomain: example.com}}"
	p.post(prod+"/node-groups", groupBody("worker", 1)).want(201)
	p.post(patchesOfProd, patchBody("domain", "", domain)).want(201)
	p.bind(p.machine("10.0.0.9"), "prod", "prod-worker", "worker")
	p.patch(prodWorkers, specPatch("count", 2)).want(200)
	p.delete(patchesOfProd + "/domain").want(409).mentions("cluster.network.dnsDomain")
	p.patch(prod, inline(domain)).want(200)
	p.delete(patchesOfProd + "/domain").want(200)
}

func TestSharedStaticAddress(t *testing.T) {
	for _, patch := range []string{
		"machine: {network: {interfaces: [{interface: eth0, addresses: [10.0.0.5/24]}]}}",
		"{apiVersion: v1alpha1, kind: LinkConfig, name: eth0, addresses: [{address: 10.0.0.5/24}]}",
	} {
		p, _ := newWorkerFixture(t)
		p.patch(prodWorkers, inline(patch)).want(200)
		p.patch(prodWorkers, specPatch("count", 2)).want(400).mentions("addresses", "10.0.0.5")
		p.post(prod+"/node-groups", groupBody("controlplane", 1)).want(201)
		p.post(patchesOfProd, patchBody("p", "controlplane", patch)).want(400).mentions("10.0.0.5")
		p.post(patchesOfProd, patchBody("vip", "controlplane", "machine: {network: {interfaces: [{interface: eth1, vip: {ip: 10.0.0.5}}]}}")).want(201)
		p.patch(prod, inline("machine: {network: {interfaces: [{interface: lo, addresses: [10.0.0.6/32]}]}}")).want(200)
	}
}

func TestDeletingAbsentDocument(t *testing.T) {
	p, id := newWorkerFixture(t)
	p.secrets.apply(t, "prod")
	for i, patch := range []string{
		"{apiVersion: v1alpha1, kind: UserVolumeConfig, name: data, $patch: delete}",
		"{apiVersion: v1alpha1, kind: UserVolumeConfig, name: data, $patch: delete}",
		"{apiVersion: v1alpha1, kind: KubeSpanConfig, $patch: delete}",
	} {
		body := patchBody(fmt.Sprint("p", i), "", patch)
		if list := p.post(patchesOfProd+"?dryRun=true", body).want(201).field("dryRun.machines").([]any); len(list) > 0 {
			t.Errorf("%s changes %v", patch, list)
		}
		p.post(patchesOfProd, body).want(201)
	}
	p.send("edit", "GET", "/api/v1/machines/"+id+"/config", nil).want(200)
}

func TestDiffWithAppendedDocument(t *testing.T) {
	p, _ := newWorkerFixture(t)
	for n := range 12 {
		patch := fmt.Sprintf("machine: {kubelet: {extraArgs: {max-pods: '200'}}}\n---\n"+
			"{apiVersion: v1alpha1, kind: StaticHostConfig, name: 10.0.0.2, hostnames: [%sb]}", strings.Repeat("a, ", n))
		p.post(patchesOfProd+"?dryRun=true", patchBody("p", "", patch)).want(201).mentions("max-pods", "+kind: StaticHostConfig")
	}
}

func TestEnvironmentDocumentIsRedacted(t *testing.T) {
	p, _ := newWorkerFixture(t)
	p.patch(prod, specPatch("talosVersion", "1.13.7")).want(200)
	a := p.post(patchesOfProd+"?dryRun=true", patchBody("p", "", "{apiVersion: v1alpha1, kind: EnvironmentConfig, variables: {LOGIN: hunter2}}")).want(201)
	if diff := fmt.Sprint(a.field("dryRun")); !strings.Contains(diff, "LOGIN") || strings.Contains(diff, "hunter2") {
		t.Error(diff)
	}
}

func TestClusterDiscovery(t *testing.T) {
	p, _ := newWorkerFixture(t)
	try := func(d object) *reply { return p.patch(prod+"?dryRun=true", specPatch("clusterDiscovery", d)) }
	try(object{"disabled": true}).want(200).mentions("+        enabled: false")
	try(object{"endpoint": "https://d.example.com"}).want(200).mentions("+                endpoint: https://d.example.com")
	for _, bad := range []object{{"endpoint": "d.example.com"}, {"endpoint": "https://u:p@d"}, {"endpoint": "https://d", "disabled": true}} {
		try(bad).wantError(400, "BadRequest", "spec.clusterDiscovery.endpoint")
	}
}

func TestRevertedCiliumValuesRunAgain(t *testing.T) {
	p := newTenantFixture(t)
	set := func(values string) {
		p.patch(prod, specPatch("plugins", object{"cni": object{"type": "cilium", "values": values}})).want(200)
	}
	set("a: 1")
	p.post(prod+"/node-groups", groupBody("controlplane", 1)).want(201)
	id := p.machine("10.0.0.9")
	p.bind(id, "prod", "prod-control-plane", "controlplane")
	p.secrets.apply(t, "prod")
	jobs := map[string]bool{}
	for _, values := range []string{"a: 1", "a: 2", "a: 2", "a: 1"} {
		set(values)
		config := p.send("edit", "GET", "/api/v1/machines/"+id+"/config", nil).want(200).body
		jobs[string(regexp.MustCompile(`cilium-install-[-0-9a-f]+`).Find(config))] = true
	}
	if len(jobs) != 3 {
		t.Errorf("jobs = %v, want one for each of three revisions", jobs)
	}
}

func TestAddCNI(t *testing.T) {
	for cni, other := range map[string]string{"flannel": "cilium", "cilium": "flannel"} {
		p := newTenantFixture(t)
		plugins := func(cni string) object { return object{"cni": object{"type": cni}} }
		p.patch(prod, specPatch("plugins", plugins("none"))).want(200)
		p.post(prod+"/node-groups", groupBody("worker", 1)).want(201)
		p.bind(p.machine("10.0.0.9"), "prod", "prod-worker", "worker")
		p.patch(prod, specPatch("plugins", nil)).wantError(400, "BadRequest", "spec.plugins.cni.type")
		p.patch(prod, with(inline("machine: {nodeLabels: {a: b}}"), "spec/plugins", plugins(cni))).want(200)
		p.patch(prod, specPatch("plugins", plugins(other))).wantError(400, "BadRequest", "spec.plugins.cni.type")
		p.patch(prod, specPatch("plugins", plugins("none"))).wantError(400, "BadRequest", "spec.plugins.cni.type")
	}
}
