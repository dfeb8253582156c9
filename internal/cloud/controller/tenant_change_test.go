package controller

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestMachineThatRebootsWhileItIsRemovedLeavesNoMemberBehind(t *testing.T) {
	inVirtualTime(t, 0, machineThatRebootsWhileItIsRemovedLeavesNoMemberBehind)
}

func machineThatRebootsWhileItIsRemovedLeavesNoMemberBehind(r *region) {
	r.register(3)
	r.createTenant("prod", 3, 0)
	r.until("prod is active", r.settled("prod", 3))
	leaving := map[*talosim.Machine]string{} // their members, until they have left once
	for _, m := range r.look("prod").machines[1:] {
		a, err := cloud.ParseMachineAddress(m.Spec.ManagementAddress)
		if err != nil {
			r.Fatal(err)
		}
		sm := r.sim.Machine(netip.MustParseAddr(a.Host))
		leaving[sm] = sm.State().EtcdMember
	}
	r.scale("prod", "cp", 1)
	watching, stop := context.WithCancel(r.Context())
	defer stop()
	go func() {
		for len(leaving) > 0 && watching.Err() == nil {
			for m, member := range leaving {
				if m.State().EtcdMember != member {
					m.PowerCycle()
					delete(leaving, m)
				}
			}
			select {
			case <-watching.Done():
			case <-time.After(r.sampleInterval):
			}
		}
	}()
	most := 0
	r.until("one control-plane machine is left", func() bool {
		if w := r.look("prod"); w != nil {
			most = max(most, len(w.record.Removing))
		}
		return r.settled("prod", 1)()
	})
	if most != 1 {
		r.Errorf("%d control-plane machines were on the list at one time", most)
	}
	members, err := r.members.List(r.Context(), "prod", r.look("prod").machines[0])
	if err != nil || len(members) != 1 {
		r.Errorf("etcd has members %v, %v", members, err)
	}
	if s := r.look("prod").tenant.Status; !s.Ready || !s.APIReady {
		r.Errorf("prod is %+v", s)
	}
}

func TestDeletedMachineIsReplaced(t *testing.T) {
	inVirtualTime(t, 0, deletedMachineIsReplaced)
}

func deletedMachineIsReplaced(r *region) {
	r.register(3)
	r.createTenant("prod", 1, 1)
	r.until("prod is active", r.settled("prod", 2))
	old := r.look("prod").members("w")[0]
	r.delete(cloud.Machines.Kind.Name, old.Name)
	r.until("another machine is in its place", func() bool {
		w := r.look("prod")
		return r.settled("prod", 2)() && w.members("w")[0].Name != old.Name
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
		a, _ := cloud.ParseMachineAddress(old.Spec.ManagementAddress)
		return tx.Claim(cloud.ClaimMachineAddress, a.String(), "somebody else")
	})
}

func TestClusterMovesToAnotherAddressWithItsData(t *testing.T) {
	inVirtualTime(t, 0, clusterMovesToAnotherAddressWithItsData)
}

func clusterMovesToAnotherAddressWithItsData(r *region) {
	addrs := r.register(2)
	config := func(i int) json.RawMessage { return json.RawMessage(fmt.Sprintf(`{"address":%q}`, addrs[i])) }
	r.createTenant("prod", 0, 0)
	r.update(func(tx store.Tx) error { return createGroup(tx, "prod", "one", cloud.RoleControlPlane, 1, config(0)) })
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
		w := r.look("prod")
		return r.settled("prod", 1)() && w.machines[0].Spec.ManagementAddress == addrs[1].String()
	})
	if !both {
		r.Error("the second machine did not join etcd before the first had left: the cluster's data is lost")
	}
	if w := r.look("prod"); w.record.Endpoint != endpointAt(w.machines[0]) || !w.tenant.Status.Available {
		r.Errorf("endpoint %s, %+v", w.record.Endpoint, w.tenant.Status)
	}
	if cluster(1) != name || r.sim.Machine(addrs[0]).Config() != nil {
		r.Error("the first machine was not given back")
	}
}

func TestSilentMachineHoldsUpNobody(t *testing.T) {
	inVirtualTime(t, 0, silentMachineHoldsUpNobody)
}

func silentMachineHoldsUpNobody(r *region) {
	addrs, err := talosim.FreeAddresses(1)
	if err != nil {
		r.Fatal(err)
	}
	silent := addrs[0].String()
	r.register(4)
	r.createTenant("a", 1, 0)
	r.update(func(tx store.Tx) error {
		config := json.RawMessage(fmt.Sprintf(`{"address":%q}`, silent))
		return createGroup(tx, "a", "dead", cloud.RoleWorker, 1, config)
	})
	r.createTenant("b", 1, 2)
	r.until("b is active", r.settled("b", 3))
	r.until("a has its control plane, is forming, and names the silent machine", func() bool {
		w := r.look("a")
		s := w.tenant.Status
		for _, c := range s.Conditions {
			if c.Type == cloud.ConditionMachinesUnreachable && c.Status == cloud.ConditionTrue && strings.Contains(c.Message, silent) {
				return s.Phase == cloud.PhaseForming && s.ControlPlaneReady && s.Available
			}
		}
		return false
	})
	// It answers after all.
	if _, err := r.sim.Add(talosim.MachineSpec{Address: addrs[0]}); err != nil {
		r.Fatal(err)
	}
	r.until("a is active", r.settled("a", 2))
	r.delete(cloud.Tenants.Kind.Name, "a")
	r.until("a is gone", func() bool { return r.look("a") == nil })
	for _, m := range r.unassigned() {
		if m.Spec.ManagementAddress == silent {
			r.Error("a machine that exists only because a node group names its address is still registered")
		}
	}
}

func TestTenantWithoutMachinesWaitsAndGoesAtOnce(t *testing.T) {
	inVirtualTime(t, 0, tenantWithoutMachinesWaitsAndGoesAtOnce)
}

func tenantWithoutMachinesWaitsAndGoesAtOnce(r *region) {
	r.createTenant("prod", 1, 1)
	r.until("prod tells what is missing", func() bool {
		for _, c := range r.look("prod").tenant.Status.Conditions {
			if c.Type == cloud.ConditionMachinesMissing && c.Status == cloud.ConditionTrue {
				return strings.Contains(c.Message, `"cp" has 0 of 1`)
			}
		}
		return false
	})
	r.createTenant("other", 1, 0)
	r.delete(cloud.Tenants.Kind.Name, "other")
	r.until("other is gone", func() bool { return r.look("other") == nil })
	// The control plane does not wait for the workers.
	r.register(1)
	r.until("the control plane is there", func() bool {
		w := r.look("prod")
		return w.tenant.Status.ControlPlaneReady && w.tenant.Status.Phase == cloud.PhaseForming
	})
	r.register(1)
	r.until("prod is active", r.settled("prod", 2))
}

func TestTenTenantsConverge(t *testing.T) {
	inVirtualTime(t, 0, tenTenantsConverge)
}

func tenTenantsConverge(r *region) {
	r.register(30)
	overlap := 0
	for i := range 10 {
		r.createTenant(fmt.Sprintf("t%d", i), 1, 2)
	}
	r.until("ten tenants are active", func() bool {
		done, running := 0, 0
		for i := range 10 {
			name := fmt.Sprintf("t%d", i)
			if r.settled(name, 3)() {
				done++
			}
			if w := r.look(name); w.record.Run != nil {
				running++
			}
		}
		overlap = max(overlap, running)
		return done == 10
	})
	if overlap < 2 {
		r.Error("applies of different tenants did not overlap")
	}
}
