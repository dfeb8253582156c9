package api_test

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
)

func TestUnassignedMachineLifecycle(t *testing.T) {
	p := newFixture(t)
	created := p.post("/api/v1/machines", object{
		"metadata": object{"labels": object{"rack": "4"}}, "spec": object{"managementAddress": "10.0.0.9:50000"},
	}).Want(201)
	id := created.Field("metadata.name").(string)
	if !regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`).MatchString(id) {
		t.Errorf("name %q", id)
	}
	path := "/api/v1/machines/" + id
	if created.Header.Get("Location") != path || created.Field("status.stage") != "initializing" || created.Field("spec.connected") != false {
		t.Errorf("%v %s", created.Header, created.Body)
	}
	p.post("/api/v1/machines", object{"metadata": object{"name": id}, "spec": object{"managementAddress": "10.0.0.10"}}).WantFailure(409, "Conflict")
	p.post("/api/v1/machines", object{"spec": object{"managementAddress": "10.0.0.9"}}).WantFailure(409, "Conflict", "spec.managementAddress")

	p.patch(path, object{"metadata": object{"labels": object{"rack": "5"}}, "spec": object{"managementAddress": "10.0.0.11", "connected": true}}).Want(200)
	got := p.get(path).Want(200)
	if got.Field("spec.managementAddress") != "10.0.0.11" || got.Field("spec.connected") != false || apitest.Field(got.Object(), "metadata.labels.rack") != "5" {
		t.Errorf("%s", got.Body)
	}
	// The old address is free, the new one is taken.
	other := p.machine("10.0.0.9")
	p.patch("/api/v1/machines/"+other, object{"spec": object{"managementAddress": "10.0.0.11:50000"}}).WantFailure(409, "Conflict", "spec.managementAddress")

	p.delete(path).Want(200)
	p.get(path).WantFailure(404, "NotFound")
	p.delete(path).WantFailure(404, "NotFound")
	p.machine("10.0.0.11")
}

func TestAddressHeldUntilRemoval(t *testing.T) {
	p := newFixture(t)
	id := p.machine("10.0.0.9")
	path := "/api/v1/machines/" + id
	p.patch(path, object{"metadata": object{"finalizers": []string{"example.com/inventory"}}}).Want(200)
	if a := p.delete(path).Want(200); a.Field("metadata.deletionTimestamp") == nil {
		t.Errorf("%s", a.Body)
	}
	p.post("/api/v1/machines", object{"spec": object{"managementAddress": "10.0.0.9"}}).WantFailure(409, "Conflict")
	p.patch(path, object{"metadata": object{"finalizers": nil}}).Want(200)
	p.get(path).WantFailure(404, "NotFound")
	p.machine("10.0.0.9")
}

// createCluster creates the tenant "prod" with one control-plane machine and two workers.
func createCluster(p *fixture) (cp string, workers []string) {
	p.t.Helper()
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	p.post("/api/v1/tenants/prod/node-groups", groupBody("controlplane", 1)).Want(201)
	p.post("/api/v1/tenants/prod/node-groups", groupBody("worker", 2)).Want(201)
	cp = p.machine("10.0.0.1")
	p.bind(cp, "prod", "prod-control-plane", "controlplane")
	for i := range 2 {
		id := p.machine(fmt.Sprintf("10.0.0.%d", i+2))
		p.bind(id, "prod", "prod-worker", "worker")
		workers = append(workers, id)
	}
	return cp, workers
}

func TestAddressIsEditableDuringTeardown(t *testing.T) {
	p := newFixture(t)
	cp, workers := createCluster(p)
	const machines = "/api/v1/tenants/prod/machines/"
	at := func(address string) object { return object{"spec": object{"managementAddress": address}} }
	p.delete(machines + workers[0])
	if moved := p.patch(machines+workers[0], at("10.0.0.20")).Want(200); moved.Field("metadata.deletionTimestamp") == nil {
		t.Fatalf("the machine is not being deleted: %s", moved.Body)
	}
	p.post("/api/v1/machines", at("10.0.0.20")).WantFailure(409, "Conflict")
	p.machine("10.0.0.2")

	if deleted := p.delete("/api/v1/tenants/prod"); deleted.Field("metadata.deletionTimestamp") == nil {
		t.Fatalf("the tenant is not being deleted: %s", deleted.Body)
	}
	p.patch(machines+cp, at("10.0.0.21")).Want(200)
}

func TestTenantMachines(t *testing.T) {
	p := newFixture(t)
	cp, workers := createCluster(p)
	unassigned := p.machine("10.0.0.9")
	p.post("/api/v1/tenants", tenantBody("dev")).Want(201)

	var names []string
	for _, m := range p.get("/api/v1/tenants/prod/machines?labelSelector=rezuscloud.io/role%3Dworker").Want(200).Field("items").([]any) {
		names = append(names, apitest.Field(m, "metadata.name").(string))
	}
	slices.Sort(workers)
	if diff := cmp.Diff(workers, names); diff != "" {
		t.Error(diff)
	}
	if total := p.get("/api/v1/machines").Field("total"); total != 4.0 {
		t.Errorf("total %v", total)
	}
	p.get("/api/v1/tenants/prod/machines/" + cp).Want(200)
	p.get("/api/v1/tenants/dev/machines/"+cp).WantFailure(404, "NotFound")
	p.get("/api/v1/tenants/prod/machines/"+unassigned).WantFailure(404, "NotFound")
	p.get("/api/v1/tenants/none/machines").WantFailure(404, "NotFound")
	p.get("/api/v1/tenants/none/machines/"+cp).WantFailure(404, "NotFound")

	path := "/api/v1/tenants/prod/machines/" + workers[0]
	done := p.patch(path, object{"metadata": object{"annotations": object{"rezuscloud.io/delete-machine": "true"}, "labels": object{"rezuscloud.io/tenant": nil}}}).Want(200)
	if done.Field("metadata.labels").(object)["rezuscloud.io/tenant"] != "prod" || done.Field("metadata.annotations").(object)["rezuscloud.io/slot"] != "0" {
		t.Errorf("server-owned metadata: %s", done.Body)
	}
	moved := p.patch(path, object{"spec": object{"managementAddress": "10.9.9.9", "formerAddresses": []string{"10.1.1.1"}}}).Want(200)
	if former, _ := moved.Field("spec.formerAddresses").([]any); len(former) != 1 || former[0] != done.Field("spec.managementAddress") {
		t.Errorf("after an address change: %s", moved.Body)
	}
	p.patch(path, object{"metadata": object{"annotations": object{"rezuscloud.io/slot": "7"}}}).WantFailure(400, "BadRequest", "metadata.annotations[rezuscloud.io/slot]")
	p.patch(path, object{"metadata": object{"labels": object{"rezuscloud.io/tenant": "dev"}}}).WantFailure(400, "BadRequest", "metadata.labels[rezuscloud.io/tenant]")

	body := p.get(path).Object()
	body["status"] = object{"connected": true, "stage": "ready", "ready": true, "lastError": ""}
	status := p.As("admin").Do("PUT", path+"/status", body).Want(200)
	if status.Field("status.stage") != "ready" || status.Field("spec.connected") != true {
		t.Errorf("%s", status.Body)
	}
	p.As("admin").Do("PUT", "/api/v1/tenants/dev/machines/"+cp+"/status", body).WantFailure(404, "NotFound")
}

func TestDeleteTenantMachine(t *testing.T) {
	p := newFixture(t)
	cp, workers := createCluster(p)
	p.delete("/api/v1/machines/"+workers[0]).WantFailure(409, "Conflict")
	path := "/api/v1/tenants/prod/machines/" + workers[0]
	gone := p.delete(path).Want(200)
	if gone.Field("metadata.deletionTimestamp") == nil || !slices.Contains(gone.Field("metadata.finalizers").([]any), any("rezuscloud.io/teardown")) {
		t.Errorf("%s", gone.Body)
	}
	p.delete(path).Want(200)
	count := func() any { return p.get("/api/v1/tenants/prod/node-groups/prod-worker").Field("spec.count") }
	if count() != 2.0 {
		t.Errorf("count %v", count())
	}
	gone = p.delete("/api/v1/tenants/prod/machines/" + workers[1] + "?scaleDown=true").Want(200)
	if count() != 1.0 || gone.Field("metadata.annotations").(object)["rezuscloud.io/delete-machine"] != "true" {
		t.Errorf("count %v, %s", count(), gone.Body)
	}
	p.delete("/api/v1/tenants/prod/machines/"+cp).WantFailure(409, "Conflict")
	p.delete("/api/v1/tenants/prod").Want(200)
	p.delete("/api/v1/tenants/prod/machines/" + cp).Want(200)
}

func TestForceDeleteMachine(t *testing.T) {
	p := newFixture(t)
	cp, workers := createCluster(p)
	const machines, forced = "/api/v1/tenants/prod/machines/", "rezuscloud.io/force-delete"
	p.As("edit").Do("DELETE", machines+workers[0]+"?force=true", nil).WantFailure(403, "Forbidden")
	p.patch(machines+workers[0], object{"metadata": object{"annotations": object{forced: "true"}}}).Want(400)
	p.As("admin").Do("DELETE", machines+cp+"?force=true", nil).WantFailure(409, "Conflict")
	p.delete(machines + workers[0]).Want(200)
	for _, id := range workers[:2] {
		a := p.As("admin").Do("DELETE", machines+id+"?force=true", nil).Want(200)
		if a.Field("metadata.deletionTimestamp") == nil || a.Field("metadata.annotations").(object)[forced] != "true" {
			t.Errorf("%s", a.Body)
		}
	}
}

func TestDeleteAddsTeardownFinalizer(t *testing.T) {
	p := newFixture(t)
	_, workers := createCluster(p)
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, workers[0])
		if err != nil {
			return err
		}
		m.Finalizers = nil
		return cloud.Machines.Update(tx, m)
	})
	a := p.delete("/api/v1/tenants/prod/machines/" + workers[0]).Want(200)
	if diff := cmp.Diff([]any{"rezuscloud.io/teardown"}, a.Field("metadata.finalizers")); diff != "" {
		t.Error(diff)
	}
}

func TestInvalidScaleDownRollsBack(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
	p.post("/api/v1/tenants/prod/node-groups", groupBody("controlplane", 1)).Want(201)
	id := p.machine("10.0.0.2")
	p.bind(id, "prod", "prod-control-plane", "controlplane")
	p.bind(p.machine("10.0.0.3"), "prod", "prod-control-plane", "controlplane")
	before := p.revision()
	p.delete("/api/v1/tenants/prod/machines/"+id+"?scaleDown=true").WantFailure(409, "Conflict")
	if p.revision() != before {
		t.Error("the store was modified")
	}
}

func TestScaleDownRemovesEntries(t *testing.T) {
	const path = "/api/v1/tenants/prod/node-groups/prod-worker"
	for name, c := range map[string]struct {
		swapLeases bool
		queries    []string
	}{
		"forced":                   {queries: []string{"?force=true&scaleDown=true"}},
		"repeated":                 {queries: []string{"?scaleDown=true", "?force=true&scaleDown=true"}},
		"deleted before":           {queries: []string{"", "?force=true&scaleDown=true"}},
		"after the leases swapped": {swapLeases: true, queries: []string{"?scaleDown=true"}},
	} {
		t.Run(name, func(t *testing.T) {
			p := newFixture(t)
			p.post("/api/v1/tenants", tenantBody("prod")).Want(201)
			listed := []string{"10.0.0.2", "10.0.0.3"}
			group := with(groupBody("worker", 2), "spec/providerConfig", object{"addresses": listed})
			group = with(group, "spec/machines", []object{{"match": listed[0], "hostname": "drop"}, {"match": listed[1], "hostname": "keep"}})
			p.post("/api/v1/tenants/prod/node-groups", group).Want(201)
			drop, keep := p.machine(listed[0]), p.machine(listed[1])
			if c.swapLeases {
				drop, keep = keep, drop
			}
			for i, id := range []string{drop, keep} {
				p.bind(id, "prod", "prod-worker", "worker")
				p.setStatus(id, func(s *cloudv1.MachineStatus) { s.ListedAddress = listed[i] })
			}
			for _, query := range c.queries {
				p.As("admin").Do("DELETE", "/api/v1/tenants/prod/machines/"+drop+query, nil).Want(200)
			}
			got := p.get(path).Want(200)
			if spec := fmt.Sprint(got.Field("spec.count"), got.Field("spec.providerConfig.addresses"), got.Field("spec.machines")); spec != "1 [10.0.0.3] [map[hostname:keep match:10.0.0.3]]" {
				t.Errorf("count, addresses and entries: %s", spec)
			}

			p.delete("/api/v1/tenants/prod/machines/" + keep + "?scaleDown=true").Want(200)
			if count := p.get(path).Number("spec.count"); count != 0 {
				t.Errorf("after the last machine, count = %d", count)
			}
		})
	}
}

func TestAddressOwnership(t *testing.T) {
	p := newFixture(t)
	createCluster(p)
	group := with(groupBody("worker", 1), "spec/providerConfig", object{"address": "10.0.0.2"})
	p.post("/api/v1/tenants/prod/node-groups", group).WantFailure(400, "BadRequest", "spec.providerConfig.address")
	// The machine's own node group may list its address.
	path := "/api/v1/tenants/prod/node-groups/prod-worker"
	p.patch(path, object{"spec": object{"providerConfig": object{"addresses": []string{"10.0.0.2", "10.0.0.3"}}}}).Want(200)
	p.patch(path, object{"metadata": object{"labels": object{"a": "b"}}}).Want(200)
}

func TestDeleteLastControlPlane(t *testing.T) {
	p := newFixture(t)
	createCluster(p)
	groups := "/api/v1/tenants/prod/node-groups/"
	p.delete(groups+"prod-control-plane").WantFailure(409, "Conflict")
	p.delete(groups + "prod-worker").Want(200)
	p.delete(groups+"prod-control-plane").WantFailure(409, "Conflict")
	p.post("/api/v1/tenants/prod/node-groups", groupBody("controlplane", 1)).Want(201)
	p.delete(groups + "prod-control-plane").Want(200)
	p.delete(groups+"prod-control-plane-2").WantFailure(409, "Conflict")
	p.delete("/api/v1/tenants/prod").Want(200)
	p.delete(groups + "prod-control-plane-2").Want(200)
}

func TestProvidersAreListed(t *testing.T) {
	p := newFixture(t)
	list := p.get("/api/v1/providers").Want(200)
	if list.Field("total") != 4.0 {
		t.Errorf("%s", list.Body)
	}
	if oci := p.get("/api/v1/providers/oci").Want(200); oci.Field("status.experimental") != true {
		t.Errorf("%s", oci.Body)
	}
	metal := p.get("/api/v1/providers/metal").Want(200)
	if metal.Field("spec.type") != "metal" || metal.Field("status.mappings") == nil || metal.Field("status.configSchema.type") != "object" {
		t.Errorf("%s", metal.Body)
	}
	p.get("/api/v1/providers/aws").WantFailure(404, "NotFound")
	p.As("admin").Do("PUT", "/api/v1/providers/metal", "{}").WantFailure(405, "MethodNotAllowed")
}

func TestCloudProviderValidation(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", object{"metadata": object{"name": "prod"}, "spec": object{"kubernetesVersion": "1.35.0", "talosVersion": "1.12.6"}}).Want(201)
	declare := func(role, class string, config object) *apitest.Response {
		return p.post("/api/v1/tenants/prod/node-groups", object{
			"metadata": object{"labels": object{cloudv1.LabelRole: role}}, "spec": object{"count": 1, "providerClass": class, "providerConfig": config},
		})
	}
	instance := object{"shape": "s", "image": "i", "compartmentId": "ocid1.compartment.oc1..a", "subnetId": "ocid1.subnet.oc1..a"}
	declare("controlplane", "openstack", object{"image": "i", "flavor": 7}).WantFailure(400, "BadRequest", "spec.providerConfig.flavor", "spec.providerConfig.network")
	declare("controlplane", "oci", instance).WantFailure(400, "BadRequest", "spec.providerClass") // requires an endpoint
	if w := declare("worker", "oci", instance).Want(201).Header.Get("Warning"); !strings.Contains(w, "experimental") {
		t.Errorf("warning %q", w)
	}
}
