package api_test

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
)

func TestDiskEncryptionIsDefaultedOnlyAtCreation(t *testing.T) {
	p := newFixture(t)
	if got := p.post("/api/v1/tenants", tenantBody("prod")).Want(201).Field("spec.diskEncryption"); got != "luks2" {
		t.Errorf("new tenant: %v", got)
	}
	for _, stored := range []string{"none", "luks2"} {
		p.update(func(tx store.Tx) error {
			tenant, err := cloud.Tenants.Get(tx, "prod")
			if err != nil {
				return err
			}
			tenant.Spec.DiskEncryption = stored
			return cloud.Tenants.Update(tx, tenant)
		})
		if got, _ := p.patch("/api/v1/tenants/prod", object{"spec": object{"diskEncryption": nil}}).Want(200).Field("spec.diskEncryption").(string); got != stored {
			t.Errorf("an update changed %q to %q", stored, got)
		}
	}
}

func TestMachineSettingsAreValidated(t *testing.T) {
	p := newFixture(t)
	const tenant, group = "/api/v1/tenants/prod", "/api/v1/tenants/prod/node-groups/prod-control-plane"
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	p.post("/api/v1/tenants", tenantBody("other")).Want(201)
	p.post(tenant+"/node-groups", groupBody("controlplane", 3)).Want(201)
	p.machine("10.0.0.50")
	spec := func(name string, value any) object { return object{"spec": object{name: value}} }
	rejected := func(r *apitest.Response, field string) {
		t.Helper()
		r.WantFailure(400, "BadRequest", field)
	}
	first := object{"match": "10.0.0.101", "hostname": "a", "address": "10.0.0.11/24", "nameservers": []string{"10.0.0.1"}}
	p.patch(group, spec("machines", []object{first})).Want(200)
	for _, vip := range []string{"10.0.0.10/24", "10.0.0.11", "10.0.0.50", "10.0.1.10", "10.96.0.5", "224.0.0.1"} {
		rejected(p.patch(tenant, spec("controlPlaneVIP", vip)), "spec.controlPlaneVIP")
	}
	p.patch(tenant, spec("controlPlaneVIP", "10.0.0.10")).Want(200)
	rejected(p.patch("/api/v1/tenants/other", spec("controlPlaneVIP", "10.0.0.10")), "spec.controlPlaneVIP")
	rejected(p.post("/api/v1/machines", spec("managementAddress", "10.0.0.10")), "spec.managementAddress")

	for name, values := range map[string][]string{
		"match":       {"", "a b", "10.0.0.101"},
		"hostname":    {"A", "a.b", "a"},
		"address":     {"10.0.0.12", "10.0.0.0/24", "10.0.0.255/24", "10.0.0.11/25", "10.0.0.10/24", "10.0.0.50/24", "10.0.1.12/24"},
		"gateway":     {"x", "10.0.1.1", "10.0.0.12"},
		"link":        {"eth 0"},
		"installDisk": {"sda"},
	} {
		for _, value := range values {
			second := object{"match": "52:54:00:00:00:01", "address": "10.0.0.12/24", name: value}
			rejected(p.patch(group, spec("machines", []object{first, second})), "spec.machines[1]."+name)
		}
	}
	for patch, name := range map[string]string{
		`{apiVersion: v1alpha1, kind: HostnameConfig, auto: "off", hostname: b}`:           "hostname",
		"machine: {network: {nameservers: [1.1.1.1]}}":                                     "nameservers",
		"machine: {network: {interfaces: [{interface: eth0, addresses: [10.0.0.11/24]}]}}": "address",
	} {
		patches := spec("configPatches", []object{{"name": "p", "patch": patch}})
		rejected(p.patch(group, patches), "spec.machines[0]."+name)
		rejected(p.patch(tenant, patches), "spec.configPatches")
	}

	id := p.machine("10.0.0.101")
	p.bind(id, "prod", "prod-control-plane", "controlplane")
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, id)
		if err != nil {
			return err
		}
		m.Status.TalosVersion, m.Status.ConfigDigest, m.Status.Hardware.UUID = "1.12.6", "digest", id
		m.Status.Network.Links = []cloudv1.Link{{Name: "eth0", Addresses: []string{"10.0.0.101/24"}}}
		m.Status.Settings = &cloudv1.ResolvedSettings{Entry: cloudv1.MachineSettings{Match: "10.0.0.101", Hostname: "a"}}
		return cloud.Machines.Update(tx, m)
	})
	first["address"] = "10.0.0.21/24"
	if r := p.patch(group+"?dryRun=true", spec("machines", []object{first})).Want(200); strings.Count(string(r.Body), "10.0.0.21/24") != 2 {
		t.Errorf("the dry run does not show the new address in a diff: %s", r.Body)
	}
	first["hostname"] = "b"
	rejected(p.patch(group, spec("machines", []object{first})), "spec.machines[0].hostname")
	own := object{"targetMachine": id, "patch": "machine: {network: {nameservers: [1.1.1.1]}}"}
	rejected(p.post(tenant+"/patches", object{"metadata": object{"name": "dns"}, "spec": own}), "spec.patch")
}

func TestPatchesOfSingleMachines(t *testing.T) {
	p := newFixture(t)
	const tenant, group = "/api/v1/tenants/prod", "/api/v1/tenants/prod/node-groups/prod-worker"
	const secret, domain = "machine: {env: {TOKEN: hunter2}}", "cluster: {network: {dnsDomain: lan}}"
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	target := func(machine, patch string) *apitest.Response {
		return p.post(tenant+"/patches", object{"metadata": object{"name": "own"}, "spec": object{"targetMachine": machine, "patch": patch}})
	}
	target("10.0.0.5", "debug: true").WantFailure(400, "BadRequest", "spec.targetMachine")
	target("prod-worker-0", domain).WantFailure(400, "BadRequest", "spec.patch")
	target("52:54:00:00:00:01", "debug: true").Want(201)

	p.post(tenant+"/node-groups", groupBody("worker", 1)).Want(201)
	entry := func(label, patch string) *apitest.Response {
		e := object{"match": "10.0.0.5", "labels": object{label: "x"}, "configPatches": []object{{"name": "p", "patch": patch}}}
		return p.patch(group, object{"spec": object{"machines": []object{e}}})
	}
	for _, label := range []string{"a b", "node-role.kubernetes.io/worker"} {
		entry(label, secret).WantFailure(400, "BadRequest", "spec.machines[0].labels["+label+"]")
	}
	entry("a", "[{op: remove, path: /missing}]").WantFailure(400, "BadRequest", "spec.machines[0].configPatches[0].patch")
	entry("a", domain).WantFailure(400, "BadRequest", "spec.machines[0].configPatches")
	entry("topology.kubernetes.io/zone", secret).Want(200)
	if r := entry("a", cloudv1.Redacted).Want(200); !strings.Contains(string(r.Body), "hunter2") {
		t.Errorf("a redacted patch replaced the stored one: %s", r.Body)
	}

	id := p.machine("10.0.0.5")
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, id)
		if err != nil {
			return err
		}
		m.Status.Settings = &cloudv1.ResolvedSettings{Entry: cloudv1.MachineSettings{ConfigPatches: []cloudv1.InlinePatch{{Name: "p", Patch: secret}}}}
		return cloud.Machines.Update(tx, m)
	})
	if r := p.get("/api/v1/machines").Want(200); strings.Contains(string(r.Body), "hunter2") {
		t.Errorf("a machine's status reveals a patch: %s", r.Body)
	}
}

func TestPatchesCannotTakeAddressOfAnotherTenant(t *testing.T) {
	p := newFixture(t)
	const tenant, group = "/api/v1/tenants/prod", "/api/v1/tenants/prod/node-groups/prod-worker"
	for _, name := range []string{"prod", "other"} {
		p.post("/api/v1/tenants", tenantBody(name)).Want(201)
		p.post("/api/v1/tenants/"+name+"/node-groups", groupBody("worker", 1)).Want(201)
	}
	p.patch("/api/v1/tenants/other", object{"spec": object{"controlPlaneVIP": "10.0.0.10"}}).Want(200)
	p.bind(p.machine("10.0.0.11"), "other", "other-worker", "worker")
	p.machine("10.0.0.5")
	assign := func(host string) string {
		return "machine: {network: {interfaces: [{interface: eth0, addresses: [" + host + "/24]}]}}"
	}
	inline := func(host string) []object { return []object{{"name": "p", "patch": assign(host)}} }
	entry := func(host string) *apitest.Response {
		return p.patch(group, object{"spec": object{"machines": []object{{"match": "10.0.0.5", "configPatches": inline(host)}}}})
	}
	for _, host := range []string{"10.0.0.10", "10.0.0.11"} {
		entry(host).WantFailure(400, "BadRequest", "spec")
		p.patch(tenant, object{"spec": object{"configPatches": inline(host)}}).WantFailure(400, "BadRequest", "spec.configPatches")
		own := object{"metadata": object{"name": "own"}, "spec": object{"targetMachine": "prod-worker-0", "patch": assign(host)}}
		p.post(tenant+"/patches", own).WantFailure(400, "BadRequest", "spec.patch")
	}
	entry("10.0.0.5").Want(200)
}
