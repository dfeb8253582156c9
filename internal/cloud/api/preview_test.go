package api_test

import (
	"fmt"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/apitest"
)

const workersOfProd = "/api/v1/tenants/prod/node-groups/prod-worker"

func TestDryRunNamesWipedMachines(t *testing.T) {
	p, id := newWorkerFixture(t)
	expect := func(r *apitest.Response, want ...string) {
		t.Helper()
		list, _ := r.Want(200).Field("dryRun.consequences").([]any)
		var got []string
		for _, c := range list {
			got = append(got, fmt.Sprint(c.(object)["effect"], " ", c.(object)["name"]))
		}
		if fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("consequences = %q, want %q", got, want)
		}
	}
	count := func(n int) object { return object{"spec": object{"count": n}} }
	paused := func(paused bool) object { return object{"spec": object{"paused": paused}} }
	expect(p.patch(workersOfProd+"?dryRun=true", count(2)))
	expect(p.patch(workersOfProd+"?dryRun=true", count(0)), "wipe "+id)
	unlisted := object{"spec": object{"providerConfig": object{"addresses": []string{"10.0.0.10"}}}}
	expect(p.patch(workersOfProd+"?dryRun=true", unlisted), "wipe "+id)

	p.patch("/api/v1/tenants/prod", paused(true)).Want(200)
	p.patch(workersOfProd, count(0)).Want(200)
	expect(p.patch(workersOfProd+"?dryRun=true", object{"metadata": object{"labels": object{"a": "b"}}}))
	expect(p.patch("/api/v1/tenants/prod?dryRun=true", paused(false)), "wipe "+id)
}

func TestScaleDownWipesTheMachineThatItNamed(t *testing.T) {
	p, first := newWorkerFixture(t)
	p.patch(workersOfProd, object{"spec": object{"count": 2}}).Want(200)
	second := p.machine("10.0.0.77")
	p.bind(second, "prod", "prod-worker", "worker")
	setHealthy := func(healthy string) {
		p.update(func(tx store.Tx) error {
			for slot, name := range []string{first, second} {
				m, err := cloud.Machines.Get(tx, name)
				if err != nil {
					return err
				}
				m.Annotations[cloudv1.AnnotationSlot] = fmt.Sprint(slot)
				m.Status.Connected = true
				m.Status.Ready = name == healthy
				if err := cloud.Machines.Update(tx, m); err != nil {
					return err
				}
			}
			return nil
		})
	}
	setHealthy(first)
	p.patch("/api/v1/tenants/prod", object{"spec": object{"paused": true}}).Want(200)
	p.patch(workersOfProd, object{"spec": object{"count": 1}}).Want(200)
	setHealthy(second)
	resume := p.patch("/api/v1/tenants/prod?dryRun=true", object{"spec": object{"paused": false}}).Want(200)
	if list, _ := resume.Field("dryRun.consequences").([]any); len(list) != 1 || list[0].(object)["name"] != second {
		t.Errorf("consequences = %v, want only the wipe of %s", list, second)
	}

	mark := object{"metadata": object{"annotations": object{cloudv1.AnnotationDeleteMachine: "true"}}}
	marked := p.patch("/api/v1/machines/"+first+"?dryRun=true", mark).Want(200)
	if list, _ := marked.Field("dryRun.consequences").([]any); len(list) != 1 || list[0].(object)["name"] != first {
		t.Errorf("consequences of marking = %v, want only the wipe of %s", list, first)
	}
}

func TestRolledBackTenantCannotBeResumedByAnEdit(t *testing.T) {
	p, _ := newWorkerFixture(t)
	p.patch("/api/v1/tenants/prod", object{"spec": object{"paused": true}}).Want(200)
	p.update(func(tx store.Tx) error {
		tenant, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		return cluster.SequenceRecord.Write(tx, tenant.UID, cluster.Sequence{Number: 2, RolledBack: true})
	})
	refused := p.patch("/api/v1/tenants/prod", object{"spec": object{"paused": false}}).Want(409)
	if !strings.Contains(string(refused.Body), "tenant-prod") {
		t.Errorf("the response does not name the difference: %s", refused.Body)
	}
}

func TestPatchesCannotRenameAMachine(t *testing.T) {
	p, id := newWorkerFixture(t)
	hostname := func(name string) string {
		return `{apiVersion: v1alpha1, kind: HostnameConfig, auto: "off", hostname: ` + name + `}`
	}
	refused := func(r *apitest.Response, status int) {
		t.Helper()
		if !strings.Contains(string(r.Want(status).Body), "cannot be changed from one") {
			t.Errorf("the response does not explain the refusal: %s", r.Body)
		}
	}
	p.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, id)
		if err != nil {
			return err
		}
		m.Status.ConfigDigest = "digest"
		m.Status.Network.Hostname = "one"
		return cloud.Machines.Update(tx, m)
	})
	refused(p.post(patchesOfProd, patchBody("name", "worker", hostname("two"))), 400)
	refused(p.patch(workersOfProd, object{"spec": object{"configPatches": []object{{"name": "p", "patch": hostname("two")}}}}), 400)
	p.post(patchesOfProd, patchBody("name", "worker", hostname("one"))).Want(201)
	refused(p.As("admin").Do("DELETE", patchesOfProd+"/name", nil), 409)

	p.patch("/api/v1/tenants/prod", object{"spec": object{"paused": true}}).Want(200)
	if r := p.As("admin").Do("DELETE", patchesOfProd+"/name", nil); strings.Contains(string(r.Body), "cannot be changed") {
		t.Errorf("the patch of a paused tenant was not deleted: %s", r.Body)
	}
}
