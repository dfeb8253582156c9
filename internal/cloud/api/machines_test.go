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
)

func TestUnassignedMachineLifecycle(t *testing.T) {
	p := newFixture(t)
	created := p.post("/api/v1/machines", object{
		"metadata": object{"labels": object{"rack": "4"}}, "spec": object{"managementAddress": "10.0.0.9:50000"},
	}).want(201)
	id := created.field("metadata.name").(string)
	if !regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`).MatchString(id) {
		t.Errorf("name %q", id)
	}
	path := "/api/v1/machines/" + id
	if created.header.Get("Location") != path || created.field("status.stage") != "initializing" || created.field("spec.connected") != false {
		t.Errorf("%v %s", created.header, created.body)
	}
	p.post("/api/v1/machines", object{"metadata": object{"name": id}, "spec": object{"managementAddress": "10.0.0.10"}}).wantError(409, "Conflict")
	p.post("/api/v1/machines", object{"spec": object{"managementAddress": "10.0.0.9"}}).wantError(409, "Conflict", "spec.managementAddress")

	p.patch(path, object{"metadata": object{"labels": object{"rack": "5"}}, "spec": object{"managementAddress": "10.0.0.11", "connected": true}}).want(200)
	got := p.get(path).want(200)
	if got.field("spec.managementAddress") != "10.0.0.11" || got.field("spec.connected") != false || dig(got.object(), "metadata.labels.rack") != "5" {
		t.Errorf("%s", got.body)
	}
	// The old address is free, the new one is taken.
	other := p.machine("10.0.0.9")
	p.patch("/api/v1/machines/"+other, object{"spec": object{"managementAddress": "10.0.0.11:50000"}}).wantError(409, "Conflict", "spec.managementAddress")

	p.delete(path).want(200)
	p.get(path).wantError(404, "NotFound")
	p.delete(path).wantError(404, "NotFound")
	p.machine("10.0.0.11")
}

func TestAddressHeldUntilRemoval(t *testing.T) {
	p := newFixture(t)
	id := p.machine("10.0.0.9")
	path := "/api/v1/machines/" + id
	p.patch(path, object{"metadata": object{"finalizers": []string{"example.com/inventory"}}}).want(200)
	if a := p.delete(path).want(200); a.field("metadata.deletionTimestamp") == nil {
		t.Errorf("%s", a.body)
	}
	p.post("/api/v1/machines", object{"spec": object{"managementAddress": "10.0.0.9"}}).wantError(409, "Conflict")
	p.patch(path, object{"metadata": object{"finalizers": nil}}).want(200)
	p.get(path).wantError(404, "NotFound")
	p.machine("10.0.0.9")
}

// createCluster creates the tenant "prod" with one control-plane machine and two workers.
func createCluster(p *fixture) (cp string, workers []string) {
	p.t.Helper()
	p.post("/api/v1/tenants", tenantBody("prod")).want(201)
	p.post("/api/v1/tenants/prod/node-groups", groupBody("controlplane", 1)).want(201)
	p.post("/api/v1/tenants/prod/node-groups", groupBody("worker", 2)).want(201)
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
	if moved := p.patch(machines+workers[0], at("10.0.0.20")).want(200); moved.field("metadata.deletionTimestamp") == nil {
		t.Fatalf("the machine is not being deleted: %s", moved.body)
	}
	p.post("/api/v1/machines", at("10.0.0.20")).wantError(409, "Conflict")
	p.machine("10.0.0.2")

	if deleted := p.delete("/api/v1/tenants/prod"); deleted.field("metadata.deletionTimestamp") == nil {
		t.Fatalf("the tenant is not being deleted: %s", deleted.body)
	}
	p.patch(machines+cp, at("10.0.0.21")).want(200)
}

func TestTenantMachines(t *testing.T) {
	p := newFixture(t)
	cp, workers := createCluster(p)
	unassigned := p.machine("10.0.0.9")
	p.post("/api/v1/tenants", tenantBody("dev")).want(201)

	var names []string
	for _, m := range p.get("/api/v1/tenants/prod/machines?labelSelector=rezuscloud.io/role%3Dworker").want(200).field("items").([]any) {
		names = append(names, dig(m, "metadata.name").(string))
	}
	slices.Sort(workers)
	if diff := cmp.Diff(workers, names); diff != "" {
		t.Error(diff)
	}
	if total := p.get("/api/v1/machines").field("total"); total != 4.0 {
		t.Errorf("total %v", total)
	}
	p.get("/api/v1/tenants/prod/machines/" + cp).want(200)
	p.get("/api/v1/tenants/dev/machines/"+cp).wantError(404, "NotFound")
	p.get("/api/v1/tenants/prod/machines/"+unassigned).wantError(404, "NotFound")
	p.get("/api/v1/tenants/none/machines").wantError(404, "NotFound")
	p.get("/api/v1/tenants/none/machines/"+cp).wantError(404, "NotFound")

	path := "/api/v1/tenants/prod/machines/" + workers[0]
	done := p.patch(path, object{"metadata": object{"annotations": object{"rezuscloud.io/delete-machine": "true"}, "labels": object{"rezuscloud.io/tenant": nil}}}).want(200)
	if done.field("metadata.labels").(object)["rezuscloud.io/tenant"] != "prod" || done.field("metadata.annotations").(object)["rezuscloud.io/slot"] != "0" {
		t.Errorf("server-owned metadata: %s", done.body)
	}
	moved := p.patch(path, object{"spec": object{"managementAddress": "10.9.9.9", "formerAddresses": []string{"10.1.1.1"}}}).want(200)
	if former, _ := moved.field("spec.formerAddresses").([]any); len(former) != 1 || former[0] != done.field("spec.managementAddress") {
		t.Errorf("after an address change: %s", moved.body)
	}
	p.patch(path, object{"metadata": object{"annotations": object{"rezuscloud.io/slot": "7"}}}).wantError(400, "BadRequest", "metadata.annotations[rezuscloud.io/slot]")
	p.patch(path, object{"metadata": object{"labels": object{"rezuscloud.io/tenant": "dev"}}}).wantError(400, "BadRequest", "metadata.labels[rezuscloud.io/tenant]")

	body := p.get(path).object()
	body["status"] = object{"connected": true, "stage": "ready", "ready": true, "lastError": ""}
	status := p.send("admin", "PUT", path+"/status", body).want(200)
	if status.field("status.stage") != "ready" || status.field("spec.connected") != true {
		t.Errorf("%s", status.body)
	}
	p.send("admin", "PUT", "/api/v1/tenants/dev/machines/"+cp+"/status", body).wantError(404, "NotFound")
}

func TestDeleteTenantMachine(t *testing.T) {
	p := newFixture(t)
	cp, workers := createCluster(p)
	p.delete("/api/v1/machines/"+workers[0]).wantError(409, "Conflict")
	path := "/api/v1/tenants/prod/machines/" + workers[0]
	gone := p.delete(path).want(200)
	if gone.field("metadata.deletionTimestamp") == nil || !slices.Contains(gone.field("metadata.finalizers").([]any), any("rezuscloud.io/teardown")) {
		t.Errorf("%s", gone.body)
	}
	p.delete(path).want(200)
	count := func() any { return p.get("/api/v1/tenants/prod/node-groups/prod-worker").field("spec.count") }
	if count() != 2.0 {
		t.Errorf("count %v", count())
	}
	gone = p.delete("/api/v1/tenants/prod/machines/" + workers[1] + "?scaleDown=true").want(200)
	if count() != 1.0 || gone.field("metadata.annotations").(object)["rezuscloud.io/delete-machine"] != "true" {
		t.Errorf("count %v, %s", count(), gone.body)
	}
	p.delete("/api/v1/tenants/prod/machines/"+cp).wantError(409, "Conflict")
	p.delete("/api/v1/tenants/prod").want(200)
	p.delete("/api/v1/tenants/prod/machines/" + cp).want(200)
}

func TestForceDeleteMachine(t *testing.T) {
	p := newFixture(t)
	cp, workers := createCluster(p)
	const machines, forced = "/api/v1/tenants/prod/machines/", "rezuscloud.io/force-delete"
	p.send("edit", "DELETE", machines+workers[0]+"?force=true", nil).wantError(403, "Forbidden")
	p.patch(machines+workers[0], object{"metadata": object{"annotations": object{forced: "true"}}}).want(400)
	p.send("admin", "DELETE", machines+cp+"?force=true", nil).wantError(409, "Conflict")
	p.delete(machines + workers[0]).want(200)
	for _, id := range workers[:2] {
		a := p.send("admin", "DELETE", machines+id+"?force=true", nil).want(200)
		if a.field("metadata.deletionTimestamp") == nil || a.field("metadata.annotations").(object)[forced] != "true" {
			t.Errorf("%s", a.body)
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
	a := p.delete("/api/v1/tenants/prod/machines/" + workers[0]).want(200)
	if diff := cmp.Diff([]any{"rezuscloud.io/teardown"}, a.field("metadata.finalizers")); diff != "" {
		t.Error(diff)
	}
}

func TestInvalidScaleDownRollsBack(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", tenantBody("prod")).want(201)
	group := with(groupBody("worker", 2), "spec/providerConfig", object{"addresses": []string{"10.0.0.2", "10.0.0.3"}})
	p.post("/api/v1/tenants/prod/node-groups", group).want(201)
	id := p.machine("10.0.0.2")
	p.bind(id, "prod", "prod-worker", "worker")
	before := p.revision()
	p.delete("/api/v1/tenants/prod/machines/"+id+"?scaleDown=true").wantError(409, "Conflict")
	if p.revision() != before {
		t.Error("the store was modified")
	}
}

func TestAddressOwnership(t *testing.T) {
	p := newFixture(t)
	createCluster(p)
	group := with(groupBody("worker", 1), "spec/providerConfig", object{"address": "10.0.0.2"})
	p.post("/api/v1/tenants/prod/node-groups", group).wantError(400, "BadRequest", "spec.providerConfig.address")
	// The machine's own node group may list its address.
	path := "/api/v1/tenants/prod/node-groups/prod-worker"
	p.patch(path, object{"spec": object{"providerConfig": object{"addresses": []string{"10.0.0.2", "10.0.0.3"}}}}).want(200)
	p.patch(path, object{"metadata": object{"labels": object{"a": "b"}}}).want(200)
}

func TestDeleteLastControlPlane(t *testing.T) {
	p := newFixture(t)
	createCluster(p)
	groups := "/api/v1/tenants/prod/node-groups/"
	p.delete(groups+"prod-control-plane").wantError(409, "Conflict")
	p.delete(groups + "prod-worker").want(200)
	p.delete(groups+"prod-control-plane").wantError(409, "Conflict")
	p.post("/api/v1/tenants/prod/node-groups", groupBody("controlplane", 1)).want(201)
	p.delete(groups + "prod-control-plane").want(200)
	p.delete(groups+"prod-control-plane-2").wantError(409, "Conflict")
	p.delete("/api/v1/tenants/prod").want(200)
	p.delete(groups + "prod-control-plane-2").want(200)
}

func TestProvidersAreListed(t *testing.T) {
	p := newFixture(t)
	list := p.get("/api/v1/providers").want(200)
	if list.field("total") != 4.0 {
		t.Errorf("%s", list.body)
	}
	if oci := p.get("/api/v1/providers/oci").want(200); oci.field("status.experimental") != true {
		t.Errorf("%s", oci.body)
	}
	metal := p.get("/api/v1/providers/metal").want(200)
	if metal.field("spec.type") != "metal" || metal.field("status.mappings") == nil || metal.field("status.configSchema.type") != "object" {
		t.Errorf("%s", metal.body)
	}
	p.get("/api/v1/providers/aws").wantError(404, "NotFound")
	p.send("admin", "PUT", "/api/v1/providers/metal", "{}").wantError(405, "MethodNotAllowed")
}

func TestCloudProviderValidation(t *testing.T) {
	p := newFixture(t)
	p.post("/api/v1/tenants", object{"metadata": object{"name": "prod"}, "spec": object{"kubernetesVersion": "1.35.0", "talosVersion": "1.12.6"}}).want(201)
	declare := func(role, class string, config object) *reply {
		return p.post("/api/v1/tenants/prod/node-groups", object{
			"metadata": object{"labels": object{cloudv1.LabelRole: role}}, "spec": object{"count": 1, "providerClass": class, "providerConfig": config},
		})
	}
	instance := object{"shape": "s", "image": "i", "compartmentId": "ocid1.compartment.oc1..a", "subnetId": "ocid1.subnet.oc1..a"}
	declare("controlplane", "openstack", object{"image": "i", "flavor": 7}).wantError(400, "BadRequest", "spec.providerConfig.flavor", "spec.providerConfig.network")
	declare("controlplane", "oci", instance).wantError(400, "BadRequest", "spec.providerClass") // requires an endpoint
	if w := declare("worker", "oci", instance).want(201).header.Get("Warning"); !strings.Contains(w, "experimental") {
		t.Errorf("warning %q", w)
	}
}
