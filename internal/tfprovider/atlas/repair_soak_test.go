//go:build integration && soak

//soak:part tenant-scenarios

package atlas_test

import (
	"slices"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/talosim"
)

func TestMachinesOnDeadHostAreReplaced(t *testing.T) {
	c := newCloud(t)
	c.region.AddHost("h3", atlastest.Capacity(4096))
	c.createTenantOf(cloudv1.NodeGroupSpec{Count: 3, Repair: cloudv1.RepairPolicy{Enabled: true, AfterSeconds: 120}})
	c.awaitCondition(meta.ConditionReady, meta.ConditionTrue, "")
	host := c.vm("prod-cp-0").Status.Host
	dead := slices.DeleteFunc(atlastest.List(c.region, atlas.VMs), func(vm *atlas.VM) bool { return vm.Status.Host != host })
	if len(dead) != 2 || dead[1].Labels[cloudv1.LabelNodeGroup] != "prod-w" {
		t.Fatalf("host %s has %d VMs, want one of each role", host, len(dead))
	}
	must(client.Volumes(c.Admin).Create(t.Context(), &atlasv1.Volume{Metadata: meta.Metadata{Name: "data"}, Spec: atlasv1.VolumeSpec{SizeMiB: 64}}))
	must(client.VirtualMachines(c.Admin).Patch(t.Context(), dead[1].Name, []byte(`{"spec":{"volumes":[{"name":"data"}]}}`)))
	awaitVolume := func(state atlasv1.VolumeState) {
		c.until("the volume to be "+string(state), func() (any, bool) {
			s := atlastest.Get(c.region, atlas.Volumes, "data").Status
			return s, s.State == state && s.Host == host
		})
	}
	awaitVolume(atlasv1.VolumeAttached)
	allocated := func() int { return int(atlastest.Get(c.region, atlas.AddressPools, "lan").Status.Allocated) }
	before := allocated()
	endpoint := "https://" + apiAddress(atlastest.Get(c.region, atlas.LoadBalancers, "prod-api").Spec.Address)

	t.Log("the host dies")
	c.region.Host(host).SetDown(true)
	for _, vm := range dead {
		c.sim.Machine(vm.Status.PublicIPv4).PowerOff()
	}
	c.awaitUnknown(dead[0].Name)
	for _, vm := range dead {
		c.until(vm.Name+" to be deleted", func() (any, bool) {
			return must(client.Tenants(c.Admin).Get(t.Context(), "prod")).Status.Conditions, c.vm(vm.Name).Deleting()
		})
	}
	if replacement := must(client.TenantMachines(c.Admin, "prod").Get(t.Context(), c.vm("prod-cp-3").UID)); !replacement.Status.Ready {
		t.Error("the second repair did not wait for the first")
	}
	c.awaitCondition(meta.ConditionReady, meta.ConditionTrue, "")
	c.awaitCondition(cloudv1.ConditionQuorumAtRisk, meta.ConditionTrue, "2 of the 3")
	if got := must(client.Tenants(c.Admin).Get(t.Context(), "prod")).Status.ControlPlaneEndpoint; got != endpoint {
		t.Errorf("the endpoint is %s, want %s", got, endpoint)
	}
	if got := allocated(); got != before+len(dead) {
		t.Errorf("%d addresses are allocated, want %d: the dead VMs must keep theirs", got, before+len(dead))
	}

	t.Log("the host returns")
	c.region.Host(host).SetDown(false)
	c.until("the dead VMs and their addresses to be released", func() (any, bool) {
		left := c.region.Host(host).VMs()
		return left, len(left) == 0 && allocated() == before
	})
	awaitVolume(atlasv1.VolumeDetached)
}

func (c *cloud) awaitUnknown(vm string) {
	c.t.Helper()
	c.until("the host of "+vm+" to be unreachable", func() (any, bool) {
		s := c.vm(vm).Status
		return s, s.State == atlasv1.StateUnknown
	})
}

func TestTenantIsDeletedWithoutItsDeadHost(t *testing.T) {
	c := newCloud(t)
	c.createTenant()
	c.awaitReady("prod-cp-0", "prod-w-0")
	host := c.vm("prod-w-0").Status.Host
	c.region.Host(host).SetDown(true)
	c.awaitUnknown("prod-w-0")
	c.deleteTenant()
	c.until("the tenant to be deleted", func() (any, bool) {
		tenant, err := client.Tenants(c.Admin).Get(t.Context(), "prod")
		return tenant, client.IsNotFound(err)
	})
	c.createTenant()
	c.awaitCondition(cloudv1.ConditionApplied, meta.ConditionFalse, "freehold describe vm prod-")
	if ready := atlas.ReadyCondition(c.vm("prod-w-0").Status.Readiness); !strings.Contains(ready.Message, "delete host "+host+" --force") {
		t.Errorf("the VM does not name the remedy: %+v", ready)
	}
}

func TestEndpointAvoidsAHungAPIServer(t *testing.T) {
	c := newCloud(t)
	c.region.AddHost("h3", atlastest.Capacity(4096))
	c.createTenantOf(cloudv1.NodeGroupSpec{Count: 3})
	c.awaitCondition(meta.ConditionReady, meta.ConditionTrue, "")
	awaitBackends := func(want ...string) {
		c.until("the endpoint's VMs to change", func() (any, bool) {
			var got []string
			for _, backend := range atlastest.Get(c.region, atlas.LoadBalancers, "prod-api").Status.Backends {
				got = append(got, backend.VirtualMachine)
			}
			return got, slices.Equal(got, want)
		})
	}
	machine := c.sim.Machine(c.vm("prod-cp-0").Status.PublicIPv4)
	if err := machine.Inject(talosim.Fault{Kind: talosim.HangAPIServer}); err != nil {
		t.Fatal(err)
	}
	machine.PowerCycle() // The fault affects only an API server that starts.
	awaitBackends("prod-cp-1", "prod-cp-2")
	if err := machine.Clear(talosim.HangAPIServer); err != nil {
		t.Fatal(err)
	}
	awaitBackends("prod-cp-0", "prod-cp-1", "prod-cp-2")
}
