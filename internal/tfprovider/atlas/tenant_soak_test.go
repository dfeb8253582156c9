//go:build integration && soak

//soak:part tenant-scenarios

package atlas_test

import (
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/loadbalancers"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestTenantOnVMs(t *testing.T) {
	c := newCloud(t)
	c.createTenant()
	c.awaitReady("prod-cp-0", "prod-w-0")
	cp, worker := c.vm("prod-cp-0"), c.vm("prod-w-0")
	if l := cp.Labels; l[cloudv1.LabelTenant] != "prod" || l[cloudv1.LabelNodeGroup] != "prod-cp" || l[cloudv1.LabelRole] != "controlplane" {
		t.Errorf("labels: %v", l)
	}
	if cp.Spec.Network.Name != worker.Spec.Network.Name || cp.Spec.Placement.Group == "" || worker.Spec.Placement.Group == cp.Spec.Placement.Group {
		t.Errorf("control plane: %+v %+v, worker: %+v %+v", cp.Spec.Network, cp.Spec.Placement, worker.Spec.Network, worker.Spec.Placement)
	}
	for _, vm := range []*atlas.VM{cp, worker} {
		if config := string(c.sim.Machine(vm.Status.PublicIPv4).Config()); config != vm.Spec.UserData {
			t.Errorf("%s was reconfigured after its first boot", vm.Name)
		}
		if !strings.Contains(vm.Spec.UserData, "- "+vm.Status.PublicIPv4.String()+"\n") {
			t.Errorf("the certificates of %s lack its public address", vm.Name)
		}
	}

	t.Log("a migration and a foreign label are not drift")
	must(client.Migrations(c.Admin).Create(t.Context(), &atlasv1.Migration{Metadata: meta.Metadata{Name: "m"}, Spec: atlasv1.MigrationSpec{VirtualMachine: cp.Name}}))
	must(client.VirtualMachines(c.Admin).Patch(t.Context(), cp.Name, []byte(`{"metadata":{"labels":{"a":"b"}}}`)))
	c.until("the migration", func() (any, bool) { s := c.vm(cp.Name).Status; return s, s.Host != cp.Status.Host })
	if plan := must(c.Admin.Plan(t.Context(), "prod")); len(plan.Changes) > 0 {
		t.Errorf("plan: %+v", plan.Changes)
	}

	t.Log("changes do not replace the VM")
	c.editWorkers(`{"providerConfig":{"hostSelector":"!broken"},"configPatches":[{"name":"l","patch":"{\"machine\":{\"nodeLabels\":{\"a\":\"b\"}}}"}]}`)
	c.awaitReady("prod-cp-0", "prod-w-0")
	if now := c.vm(worker.Name); now.UID != worker.UID || now.Spec.Placement.HostSelector != "!broken" {
		t.Errorf("worker: %+v %+v", now.Metadata, now.Spec.Placement)
	}

	t.Log("a lost VM is replaced by deleting its machine")
	c.region.Host(worker.Status.Host).Forget(worker.Status.ID)
	c.until("the VM to be lost", func() (any, bool) { s := c.vm(worker.Name).Status; return s, s.State == atlasv1.StateLost })
	c.sim.Machine(worker.Status.PublicIPv4).PowerOff()
	must(client.TenantMachines(c.Admin, "prod").Delete(t.Context(), worker.UID, client.DeleteOptions{Force: true}))
	c.until("the lost VM to be deleted", func() (any, bool) {
		vm, err := client.VirtualMachines(c.Admin).Get(t.Context(), worker.Name)
		return err, client.IsNotFound(err) || vm.Metadata.UID != worker.UID
	})
	c.awaitCondition(meta.ConditionReady, meta.ConditionTrue, "")

	t.Log("a VM that fits nowhere says why")
	c.editWorkers(`{"count":2,"providerConfig":{"memoryMiB":8192}}`)
	c.awaitCondition(cloudv1.ConditionApplied, meta.ConditionFalse, "h2")
	c.editWorkers(`{"count":0}`)
	c.awaitReady("prod-cp-0")
	c.deleteTenant()
	c.awaitDeletion()
	c.awaitObjects()
}

func TestTenantDependsOnItsLoadBalancer(t *testing.T) {
	c := newCloud(t)
	c.createTenant()
	c.awaitReady("prod-cp-0", "prod-w-0")
	lb := atlastest.Get(c.region, atlas.LoadBalancers, "prod-api")

	t.Log("the tenant is not ready while its endpoint does not serve")
	atlastest.Edit(c.region, atlas.LoadBalancers, lb.Name, func(lb *atlas.LoadBalancer) { lb.Spec.Selector = "nothing" })
	c.awaitCondition(cloudv1.ConditionAPINotReady, meta.ConditionTrue, "describe load-balancer prod-api")
	c.awaitCondition(meta.ConditionReady, meta.ConditionFalse, "")

	t.Log("a lost load balancer returns at the same address")
	c.region.Update(func(tx store.Tx) error { return loadbalancers.Delete(tx, lb.Name) })
	c.awaitCondition(meta.ConditionReady, meta.ConditionTrue, "")
	if now := atlastest.Get(c.region, atlas.LoadBalancers, lb.Name); now.Spec.Address != lb.Spec.Address {
		t.Errorf("the address changed from %s to %s", lb.Spec.Address, now.Spec.Address)
	}

	t.Log("a missing pool is reported")
	c.deleteTenant()
	c.awaitDeletion()
	must(client.AddressPools(c.Admin).Delete(t.Context(), "lan", client.DeleteOptions{}))
	c.createTenant()
	c.awaitCondition(cloudv1.ConditionApplied, meta.ConditionFalse, "no default address pool")
}

func TestDefaultImageFollowsTenantWithoutReplacingVMs(t *testing.T) {
	const schematic = "613e1592b2da41ae5e265e8789429f22e121aab91cb4deb6bc3c0b6262961245"
	c := newCloud(t)
	c.createTenant()
	c.awaitReady("prod-cp-0", "prod-w-0")
	before := c.vm("prod-w-0")
	must(client.NodeGroups(c.Admin, "prod").Patch(t.Context(), "prod-w", []byte(`{"metadata":{"annotations":{"rezuscloud.io/replace-machines":"true"}}}`)))
	must(client.Tenants(c.Admin).Patch(t.Context(), "prod", []byte(`{"spec":{"talosVersion":"1.12.7","extensions":["iscsi-tools","util-linux-tools"]}}`)))
	c.until("the worker to be upgraded", func() (any, bool) {
		s := c.sim.Machine(before.Status.PublicIPv4).State()
		return s, s.TalosVersion == "v1.12.7" && s.Schematic == schematic
	})
	c.editWorkers(`{"count":2}`)
	c.awaitReady("prod-cp-0", "prod-w-0", "prod-w-1")
	if after := c.vm("prod-w-0"); after.UID != before.UID || after.Spec.Image != "talos-1.12.6" {
		t.Errorf("the first worker is now %s with the image %s", after.UID, after.Spec.Image)
	}
	if image := c.vm("prod-w-1").Spec.Image; image != "talos-1.12.7-"+schematic {
		t.Errorf("the new worker has the image %s", image)
	}
}
