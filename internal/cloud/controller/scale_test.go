package controller

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestDeletedMachineIsReplaced(t *testing.T) {
	inVirtualTime(t, 0, deletedMachineIsReplaced)
}

func deletedMachineIsReplaced(r *env) {
	r.register(3)
	r.createTenant("prod", 1, 1)
	r.until("prod is active", r.settled("prod", 2))
	old := r.snapshot("prod").Members("w")[0]
	r.delete(cloud.Machines.Kind.Name, old.Name)
	r.until("the machine is replaced", func() bool {
		w := r.snapshot("prod")
		return r.settled("prod", 2)() && w.Members("w")[0].Name != old.Name
	})
	if m := r.sim.Machine(netip.MustParseAddr(old.Spec.ManagementAddress)); m.Config() != nil {
		r.Error("the deleted machine was not reset")
	}
	for _, m := range r.unassigned() {
		if m.Name == old.Name {
			r.Error("the deleted machine is still registered")
		}
	}
	r.update(func(tx store.Tx) error {
		a, _ := cloudv1.ParseMachineAddress(old.Spec.ManagementAddress)
		return tx.Claim(cloud.ClaimMachineAddress, a.String(), "another-machine")
	})
}

func TestMoveControlPlaneAddress(t *testing.T) {
	inVirtualTime(t, 0, moveControlPlaneAddress)
}

func moveControlPlaneAddress(r *env) {
	addrs := r.register(2)
	config := func(i int) json.RawMessage { return json.RawMessage(fmt.Sprintf(`{"address":%q}`, addrs[i])) }
	r.createTenant("prod", 0, 0)
	r.update(func(tx store.Tx) error { return createGroup(tx, "prod", "one", cloudv1.RoleControlPlane, 1, config(0)) })
	r.until("prod is active", r.settled("prod", 1))
	cluster := func(i int) string { return r.sim.Machine(addrs[i]).State().ClusterName }
	name := cluster(0)
	r.update(func(tx store.Tx) error {
		g, err := cloud.NodeGroups.Get(tx, cloud.SubName("prod", "one"))
		if err != nil {
			return err
		}
		g.Spec.ProviderConfig = config(1)
		return cloud.NodeGroups.Update(tx, g)
	})
	both := false
	r.until("prod is at the other address", func() bool {
		a, b := r.sim.Machine(addrs[0]).State().EtcdMember, r.sim.Machine(addrs[1]).State().EtcdMember
		both = both || a != "" && b != ""
		w := r.snapshot("prod")
		return r.settled("prod", 1)() && w.Machines[0].Spec.ManagementAddress == addrs[1].String()
	})
	if !both {
		r.Error("the second machine did not join etcd before the first had left: the cluster's data is lost")
	}
	if w := r.snapshot("prod"); w.Endpoint.URL != fmt.Sprintf("https://%s:6443", addrs[1]) || !w.Tenant.Status.Available {
		r.Errorf("endpoint %s, %+v", w.Endpoint.URL, w.Tenant.Status)
	}
	if cluster(1) != name || r.sim.Machine(addrs[0]).Config() != nil {
		r.Error("the first machine was not released")
	}
}

func TestUnreachableMachineJoinsLater(t *testing.T) {
	inVirtualTime(t, 0, unreachableMachineJoinsLater)
}

func unreachableMachineJoinsLater(r *env) {
	addrs, err := talosim.FreeAddresses(1)
	if err != nil {
		r.Fatal(err)
	}
	unreachable := addrs[0].String()
	r.register(4)
	r.createTenant("a", 1, 0)
	r.update(func(tx store.Tx) error {
		config := json.RawMessage(fmt.Sprintf(`{"address":%q}`, unreachable))
		return createGroup(tx, "a", "dead", cloudv1.RoleWorker, 1, config)
	})
	r.createTenant("b", 1, 2)
	r.until("b is active", r.settled("b", 3))
	r.until("a has a control plane and reports the unreachable machine", func() bool {
		w := r.snapshot("a")
		s := w.Tenant.Status
		for _, c := range s.Conditions {
			if c.Type == cloudv1.ConditionMachinesUnreachable && c.Status == meta.ConditionTrue && strings.Contains(c.Message, unreachable) {
				return s.Phase == cloudv1.PhaseForming && s.ControlPlaneReady && s.Available
			}
		}
		return false
	})
	// The machine comes online.
	if _, err := r.sim.Add(talosim.MachineSpec{Address: addrs[0]}); err != nil {
		r.Fatal(err)
	}
	r.until("a is active", r.settled("a", 2))
	r.delete(cloud.Tenants.Kind.Name, "a")
	r.until("a is gone", func() bool { return r.snapshot("a") == nil })
	for _, m := range r.unassigned() {
		if m.Spec.ManagementAddress == unreachable {
			r.Error("a machine that exists only because a node group names its address is still registered")
		}
	}
}

func TestTenantWithoutMachines(t *testing.T) {
	inVirtualTime(t, 0, tenantWithoutMachines)
}

func tenantWithoutMachines(r *env) {
	r.createTenant("prod", 1, 1)
	r.until("prod reports missing machines", func() bool {
		for _, c := range r.snapshot("prod").Tenant.Status.Conditions {
			if c.Type == cloudv1.ConditionMachinesMissing && c.Status == meta.ConditionTrue {
				return strings.Contains(c.Message, `"cp" has 0 of 1`)
			}
		}
		return false
	})
	r.createTenant("other", 1, 0)
	r.delete(cloud.Tenants.Kind.Name, "other")
	r.until("other is gone", func() bool { return r.snapshot("other") == nil })
	// The control plane does not wait for the workers.
	r.register(1)
	r.until("the control plane is ready", func() bool {
		w := r.snapshot("prod")
		return w.Tenant.Status.ControlPlaneReady && w.Tenant.Status.Phase == cloudv1.PhaseForming
	})
	r.register(1)
	r.until("prod is active", r.settled("prod", 2))
}

func TestTenantsConvergeConcurrently(t *testing.T) {
	tenants := 10
	if testing.Short() {
		tenants = 3
	}
	inVirtualTime(t, 0, func(r *env) { tenantsConverge(r, tenants) })
}

func tenantsConverge(r *env, tenants int) {
	r.register(3 * tenants)
	overlap := 0
	for i := range tenants {
		r.createTenant(fmt.Sprintf("t%d", i), 1, 2)
	}
	r.until("all tenants are active", func() bool {
		done, running := 0, 0
		for i := range tenants {
			name := fmt.Sprintf("t%d", i)
			if r.settled(name, 3)() {
				done++
			}
			if w := r.snapshot(name); w.Apply.Run != nil {
				running++
			}
		}
		overlap = max(overlap, running)
		return done == tenants
	})
	if overlap < 2 {
		r.Error("applies of different tenants did not overlap")
	}
}

// untilOneControlPlaneIsLeft waits for prod to shrink, and checks that it removes one machine at a time.
func (r *env) untilOneControlPlaneIsLeft() {
	r.Helper()
	most := 0
	r.until("one control-plane machine is left", func() bool {
		if w := r.snapshot("prod"); w != nil {
			most = max(most, startedRemovals(w))
		}
		return r.settled("prod", 1)()
	})
	if most != 1 {
		r.Errorf("%d concurrent control-plane removals, want 1", most)
	}
}
