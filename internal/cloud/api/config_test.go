package api_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/testkit/apitest"
)

const prodWorkers = prod + "/node-groups/prod-worker"

func specPatch(field string, value any) object { return object{"spec": object{field: value}} }

func inline(patch string) object {
	return specPatch("configPatches", []object{{"name": "p", "patch": patch}})
}

func TestUpgradeKeepsContract(t *testing.T) {
	p := newFixture(t)
	const hostname = "machine: {network: {hostname: a}}"
	p.post("/api/v1/tenants", with(with(tenantBody("prod"), "spec/talosVersion", "1.11.5"), "spec/kubernetesVersion", "1.34.0")).Want(201)
	p.post(prod+"/node-groups", groupBody("worker", 1)).Want(201)
	id := p.machine("10.0.0.9")
	p.bind(id, "prod", "prod-worker", "worker")
	p.secrets.apply(t, "prod")
	p.patch(prod, inline(hostname)).Want(200)

	diff := fmt.Sprint(p.patch(prod+"?dryRun=true", specPatch("talosVersion", "1.12.6")).Want(200).Field("dryRun"))
	if changes := regexp.MustCompile(`(?m)^[-+] `).FindAllString(diff, -1); len(changes) != 2 || !strings.Contains(diff, "installer:v1.12.6") {
		t.Errorf("the upgrade changes more than the installer:\n%s", diff)
	}
	p.patch(prod, specPatch("talosVersion", "1.12.6")).Want(200)
	p.As("admin").Do("PUT", prod+"/status", with(p.get(prod).Object(), "status", object{"phase": "active"})).Want(200)
	p.patch(prodWorkers, specPatch("talosVersion", "1.13.7")).Want(200)
	p.As("edit").Do("GET", "/api/v1/machines/"+id+"/config", nil).Want(200).WantBody("installer:v1.13.7", "stableHostname: true")
	p.post(patchesOfProd, patchBody("name", "", hostname)).Want(201)
	later := with(with(groupBody("worker", 1), "spec/talosVersion", "1.13.7"), "spec/configPatches", []object{{"name": "p", "patch": hostname}})
	p.post(prod+"/node-groups", later).Want(201)
}

func TestFixedSettings(t *testing.T) {
	p, _ := newWorkerFixture(t)
	p.post(prod+"/node-groups", groupBody("controlplane", 1)).Want(201)
	for _, c := range []struct{ field, patch string }{
		{"cluster.network.serviceSubnets", "cluster: {network: {serviceSubnets: [10.9.0.0/16]}}"},
		{"cluster.network.podSubnets", "[{op: replace, path: /cluster/network/podSubnets/0, value: 10.9.0.0/16}]"},
		{"cluster.network.dnsDomain", "cluster: {network: {dnsDomain: example.com}}"},
		{"cluster.network.cni.name", "cluster: {network: {cni: {name: none}}}"},
		{"cluster.token", "cluster: {token: abcdef.0123456789abcdef}"},
		{"machine.token", "machine: {token: abcdef.0123456789abcdef}"},
		{"cluster.secretboxEncryptionSecret", "cluster: {secretboxEncryptionSecret: YWJj}"},
	} {
		p.post(patchesOfProd, patchBody("p", "", c.patch)).WantFailure(400, "BadRequest", "spec.patch").WantBody(c.field)
		p.patch(prod, inline(c.patch)).WantFailure(400, "BadRequest", "spec.configPatches").WantBody(c.field)
		p.patch(prodWorkers, inline(c.patch)).WantFailure(400, "BadRequest", "spec.configPatches").WantBody(c.field)
		p.post(prod+"/node-groups", with(groupBody("worker", 1), "spec/configPatches", []object{{"name": "p", "patch": c.patch}})).Want(400).WantBody(c.field)
	}
	p.post(patchesOfProd, patchBody("p", "controlplane", "cluster: {secretboxEncryptionSecret: {$patch: delete}}")).Want(400).WantBody("secretbox")
	p.patch(prod, specPatch("plugins", object{"cni": object{"type": "cilium"}})).WantFailure(400, "BadRequest", "spec.plugins.cni.type")
	p.patch(prod, specPatch("plugins", object{"cni": object{"type": "flannel"}})).Want(200)
	p.patch(prod, inline("cluster: {network: {serviceSubnets: [10.96.0.0/12]}}")).Want(200)
}

func TestFixedSettingsBeforeFirstMachine(t *testing.T) {
	p := newTenantFixture(t)
	const domain = "cluster: {network: {dnsDomain: example.com}}"
	p.post(prod+"/node-groups", groupBody("worker", 1)).Want(201)
	p.post(patchesOfProd, patchBody("domain", "", domain)).Want(201)
	p.bind(p.machine("10.0.0.9"), "prod", "prod-worker", "worker")
	p.patch(prodWorkers, specPatch("count", 2)).Want(200)
	p.delete(patchesOfProd + "/domain").Want(409).WantBody("cluster.network.dnsDomain")
	p.patch(prod, inline(domain)).Want(200)
	p.delete(patchesOfProd + "/domain").Want(200)
}

func TestSharedStaticAddress(t *testing.T) {
	for _, patch := range []string{
		"machine: {network: {interfaces: [{interface: eth0, addresses: [10.0.0.5/24]}]}}",
		"{apiVersion: v1alpha1, kind: LinkConfig, name: eth0, addresses: [{address: 10.0.0.5/24}]}",
	} {
		p, _ := newWorkerFixture(t)
		p.patch(prodWorkers, inline(patch)).Want(200)
		p.patch(prodWorkers, specPatch("count", 2)).Want(400).WantBody("addresses", "10.0.0.5")
		p.post(prod+"/node-groups", groupBody("controlplane", 1)).Want(201)
		p.post(patchesOfProd, patchBody("p", "controlplane", patch)).Want(400).WantBody("10.0.0.5")
		p.post(patchesOfProd, patchBody("vip", "controlplane", "machine: {network: {interfaces: [{interface: eth1, vip: {ip: 10.0.0.5}}]}}")).Want(201)
		p.patch(prod, inline("machine: {network: {interfaces: [{interface: lo, addresses: [10.0.0.6/32]}]}}")).Want(200)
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
		if list := p.post(patchesOfProd+"?dryRun=true", body).Want(201).Field("dryRun.machines").([]any); len(list) > 0 {
			t.Errorf("%s changes %v", patch, list)
		}
		p.post(patchesOfProd, body).Want(201)
	}
	p.As("edit").Do("GET", "/api/v1/machines/"+id+"/config", nil).Want(200)
}

func TestDiffWithAppendedDocument(t *testing.T) {
	p, _ := newWorkerFixture(t)
	for n := range 12 {
		patch := fmt.Sprintf("machine: {kubelet: {extraArgs: {max-pods: '200'}}}\n---\n"+
			"{apiVersion: v1alpha1, kind: StaticHostConfig, name: 10.0.0.2, hostnames: [%sb]}", strings.Repeat("a, ", n))
		p.post(patchesOfProd+"?dryRun=true", patchBody("p", "", patch)).Want(201).WantBody("max-pods", "+kind: StaticHostConfig")
	}
}

func TestEnvironmentDocumentIsRedacted(t *testing.T) {
	p, _ := newWorkerFixture(t)
	p.patch(prod, specPatch("talosVersion", "1.13.7")).Want(200)
	a := p.post(patchesOfProd+"?dryRun=true", patchBody("p", "", "{apiVersion: v1alpha1, kind: EnvironmentConfig, variables: {LOGIN: hunter2}}")).Want(201)
	if diff := fmt.Sprint(a.Field("dryRun")); !strings.Contains(diff, "LOGIN") || strings.Contains(diff, "hunter2") {
		t.Error(diff)
	}
}

func TestClusterDiscovery(t *testing.T) {
	p, _ := newWorkerFixture(t)
	try := func(d object) *apitest.Response {
		return p.patch(prod+"?dryRun=true", specPatch("clusterDiscovery", d))
	}
	try(object{"disabled": true}).Want(200).WantBody("+        enabled: false")
	try(object{"endpoint": "https://d.example.com"}).Want(200).WantBody("+                endpoint: https://d.example.com")
	for _, bad := range []object{{"endpoint": "d.example.com"}, {"endpoint": "https://u:p@d"}, {"endpoint": "https://d", "disabled": true}} {
		try(bad).WantFailure(400, "BadRequest", "spec.clusterDiscovery.endpoint")
	}
}

func TestAddCNI(t *testing.T) {
	for cni, other := range map[string]string{"flannel": "cilium", "cilium": "flannel"} {
		p := newTenantFixture(t)
		plugins := func(cni string) object { return object{"cni": object{"type": cni}} }
		p.patch(prod, specPatch("plugins", plugins("none"))).Want(200)
		p.post(prod+"/node-groups", groupBody("worker", 1)).Want(201)
		p.bind(p.machine("10.0.0.9"), "prod", "prod-worker", "worker")
		p.patch(prod, specPatch("plugins", nil)).WantFailure(400, "BadRequest", "spec.plugins.cni.type")
		p.patch(prod, with(inline("machine: {nodeLabels: {a: b}}"), "spec/plugins", plugins(cni))).Want(200)
		p.patch(prod, specPatch("plugins", plugins(other))).WantFailure(400, "BadRequest", "spec.plugins.cni.type")
		p.patch(prod, specPatch("plugins", plugins("none"))).WantFailure(400, "BadRequest", "spec.plugins.cni.type")
	}
}
