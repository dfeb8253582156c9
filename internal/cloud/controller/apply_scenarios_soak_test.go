//go:build integration && soak

//soak:part tenant-scenarios

package controller

import (
	"encoding/json"
	"net/netip"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestGroupAwaitsProviderSettings(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenant("prod", 1, 1)
		r.update(func(tx store.Tx) error {
			g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{Count: 1, ProviderClass: "oci", ProviderConfig: json.RawMessage(`{"shape":"s","image":"i"}`)}}
			g.Name, g.Finalizers = "prod/oci", cloud.NodeGroupFinalizers
			g.Labels = map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelRole: "worker"}
			return cloud.NodeGroups.Create(tx, g)
		})
		r.until("the other groups run, and a condition names the settings", func() bool {
			s := r.snapshot("prod").Tenant.Status
			return s.Machines.Healthy == 2 && strings.Contains(cluster.Condition(s.Conditions, cloudv1.ConditionMachinesMissing).Message, "compartmentId and subnetId")
		})
		r.delete(cloud.NodeGroups.Kind.Name, "prod/oci")
		r.until("prod is active", r.settled("prod", 2))
	})
}

func TestDeleteGroupWithUninstallableProvider(t *testing.T) {
	openstack, _ := provider.Default().Provisioner("openstack")
	r := newTofuEnv(t, settings{module: uninstallableModule{openstack}})
	r.activeProd(1, 0, 0)
	addGroup := func() {
		r.update(func(tx store.Tx) error {
			g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{Count: 1, ProviderClass: "openstack", ProviderConfig: json.RawMessage(`{"image":"i","flavor":"f","network":"n"}`)}}
			g.Name, g.Finalizers = cloud.SubName("prod", "vms"), cloud.NodeGroupFinalizers
			g.Labels = map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelRole: string(cloudv1.RoleWorker)}
			return cloud.NodeGroups.Create(tx, g)
		})
		r.until("the apply fails", func() bool { return r.snapshot("prod").Apply.Failures > 0 })
	}
	addGroup()
	r.delete(cloud.NodeGroups.Kind.Name, "prod/vms")
	r.until("the group is gone", func() bool { return r.snapshot("prod").Group("vms") == nil && r.settled("prod", 1)() })
	addGroup()
	// A retry that the deletion interrupts might have created something, as far as the server knows.
	r.setPaused(true)
	r.until("the tenant is paused", func() bool {
		s := r.snapshot("prod")
		return isTrue(s.Tenant.Status.Conditions, cloudv1.ConditionPaused) && s.Apply.Run == nil
	})
	r.delete(cloud.Tenants.Kind.Name, "prod")
	r.until("prod is gone", func() bool { return r.snapshot("prod") == nil })
}

func TestUnreachableMachineIsDeferred(t *testing.T) {
	inVirtualTime(t, 0, unreachableMachineIsDeferred)
}

func unreachableMachineIsDeferred(r *env) {
	r.register(3)
	r.createTenant("prod", 1, 2)
	r.until("prod is active", r.settled("prod", 3))
	first := r.snapshot("prod")
	cp, unreachable := first.Machines[0], first.Machines[2]

	r.inject(unreachable, talosim.Fault{Kind: talosim.NetworkHang})
	r.patch("prod", "7")
	halt := r.untilHalted(cloudv1.HaltMachinesUnavailable, cluster.Slot(unreachable))
	if r.has(first.Machines[1], "7") {
		r.Error("a worker was changed while another was down")
	}
	r.override(halt)
	r.until("reachable machines have the change, and the other is reported", func() bool {
		return r.has(cp, "7") && r.has(first.Machines[1], "7") && r.notApplied("prod", "Waiting", cluster.Slot(unreachable))()
	})
	if r.snapshot("prod").Apply.Failures > 0 {
		r.Error("the apply waited for the unreachable machine, and failed")
	}
	r.clear(unreachable)
	r.until("the change is everywhere", func() bool { return r.settled("prod", 3)() && r.has(unreachable, "7") })

	r.inject(unreachable, talosim.Fault{Kind: talosim.NetworkRefuse})
	r.scale("prod", "w", 1)
	r.until("the removal waits for the unreachable machine", r.notApplied("prod", "RemovalBlocked", unreachable.Name))
	if len(r.snapshot("prod").Machines) != 3 {
		r.Error("a machine was released without a reset")
	}
	r.clear(unreachable)
	r.until("it is removed", func() bool { return r.settled("prod", 2)() && r.simulated(unreachable).Config() == nil })

	worker := first.Machines[1]
	r.inject(worker, talosim.Fault{Kind: talosim.NetworkHang})
	r.delete(cloud.Tenants.Kind.Name, "prod")
	r.until("the unreachable worker is named", r.notApplied("prod", "TeardownBlocked", worker.Name))
	if r.simulated(cp).Config() == nil {
		r.Error("the control plane was reset before the worker")
	}
	r.simulated(worker).PowerCycle() // It now needs the control plane to start its API.
	r.clear(worker)
	r.until("prod is gone", func() bool { return r.snapshot("prod") == nil })
	r.until("all machines are in maintenance mode", r.idle)
}

func TestStalledRunYields(t *testing.T) {
	inVirtualTime(t, 1, stalledRunYields)
}

func stalledRunYields(r *env) {
	addrs := r.register(2)
	slow := r.sim.Machine(addrs[0])
	group := func(tenant string, a netip.Addr) {
		r.createTenant(tenant, 0, 0)
		r.update(func(tx store.Tx) error {
			return createGroup(tx, tenant, "fixed", cloudv1.RoleControlPlane, 1, []byte(`{"address":"`+a.String()+`"}`))
		})
	}
	group("slow", addrs[0])
	r.until("slow occupies the only run slot", func() bool { return r.snapshot("slow").Apply.Run != nil })
	if err := slow.Inject(talosim.Fault{Kind: talosim.NetworkHang}); err != nil {
		r.Fatal(err)
	}
	group("fast", addrs[1])
	r.until("fast is active", r.settled("fast", 1))
	if err := slow.Clear(""); err != nil {
		r.Fatal(err)
	}
	r.until("slow is active", r.settled("slow", 1))
}
