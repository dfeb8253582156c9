//go:build integration && soak

//soak:part tenant-scenarios

package controller

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestEndpointMachineBootsLastAndStays(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		untilWaiting := func(text string) {
			r.Helper()
			r.until("Applied reports: "+text, func() bool {
				return strings.Contains(cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionApplied).Message, text)
			})
		}
		r.register(2)
		last := r.addHardware(1, "")[0]
		r.createTenant("prod", 3, 0)
		// The test's resolver knows this name, but its dialer does not, so the tenant does not become ready.
		name := "https://" + last.Address().String() + ".test:6443"
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ControlPlaneEndpoint = name })
		untilWaiting("the machine at the endpoint")

		host := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: last.Address().String()}}
		host.Name = "last"
		r.update(func(tx store.Tx) error { return cloud.Machines.Create(tx, host) })
		r.until("etcd has three members", func() bool { return len(last.EtcdVoters()) == 3 })
		if s := r.snapshot("prod"); s.At(s.Bootstrap.Slot).Name != host.Name {
			r.Errorf("etcd was bootstrapped on %s, which the endpoint does not lead to", s.Bootstrap.Slot)
		}

		// The machine has the highest slot, which a scale-down would otherwise choose.
		r.until("all machines are ready", func() bool {
			return !slices.ContainsFunc(r.snapshot("prod").Machines, func(m *cloud.Machine) bool { return !m.Status.Ready })
		})
		r.scale("prod", "cp", 2)
		r.until("a machine is removed", func() bool { return len(r.snapshot("prod").Machines) == 2 })
		if last.State().Resets > 0 {
			r.Fatal("the scale-down removed the machine at the endpoint")
		}

		r.editAndDelete(r.snapshot("prod").Machine(host.Name), func(*cloud.Machine) {})
		untilWaiting("leads only to it")
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ControlPlaneEndpoint = "" })
		r.until("the machine is removed", func() bool { return r.snapshot("prod").Machine(host.Name) == nil })
	})
}

func TestImportedEndpointOutlivesItsMachine(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(3, 0, 0)
		endpoint := cloud.EndpointOf(s.Tenant)
		hostsEndpoint := func(m *cloud.Machine) bool { return cloud.EndpointAt(cloud.HostOf(m)) == endpoint }
		importProd := r.prepareImport("prod", cloud.HostOf(s.Machines[0]))
		r.deleteKeepingCluster("prod")
		importProd()
		r.untilCurrent("prod", 3)
		if got := cloud.EndpointOf(r.snapshot("prod").Tenant); got != endpoint {
			r.Fatalf("the import changed the endpoint from %s to %s", endpoint, got)
		}
		r.editStored(cluster.Find(r.snapshot("prod").Machines, hostsEndpoint), func(m *cloud.Machine) {
			m.Annotations[cloudv1.AnnotationDeleteMachine] = "true"
		})
		r.scale("prod", "prod-control-plane", 2)
		r.until("the endpoint has moved", func() bool { return cloud.EndpointOf(r.snapshot("prod").Tenant) != endpoint })
		r.untilCurrent("prod", 2)
	})
}

func TestOnlyControlPlaneLeavesDHCPAndReturns(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		sim, static := r.registerHardware(talosim.MachineSpec{})[0], r.freeAddresses(1)[0]
		r.createTenant("lab", 1, 0)
		r.untilCurrent("lab", 1)
		r.setMachineSettings("lab", "cp", []cloudv1.MachineSettings{{Match: "m0", Address: static.String() + "/8"}})
		r.untilFollowed("lab", "cp-0", static)
		r.untilCurrent("lab", 1)
		r.setMachineSettings("lab", "cp", []cloudv1.MachineSettings{{Match: "m0"}})
		r.untilFollowed("lab", "cp-0", sim.Lease())
		r.untilCurrent("lab", 1)
		if boots := sim.State().Boots; boots != 4 {
			r.Errorf("%d boots, want one more for each move", boots)
		}
	})
}

func TestMachineBehindVIPIsMovedAndReplaced(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		sims, static := r.addHardware(4, ""), r.freeAddresses(5)
		var entries []cloudv1.MachineSettings
		for i, sim := range sims[:3] {
			entries = append(entries, cloudv1.MachineSettings{Match: sim.Lease().String(), Hostname: fmt.Sprint("node", i), Address: static[i].String() + "/8"})
		}
		declare := func() {
			r.update(func(tx store.Tx) error {
				g, err := cloud.NodeGroups.Get(tx, cloud.SubName("lab", "cp"))
				if err != nil {
					return err
				}
				g.Spec.Count, g.Spec.Machines = 3, entries
				g.Spec.ProviderConfig = fmt.Appendf(nil, `{"addresses":[%q,%q,%q]}`, entries[0].Match, entries[1].Match, entries[2].Match)
				return cloud.NodeGroups.Update(tx, g)
			})
			r.untilCurrent("lab", 3)
		}
		r.createTenant("lab", 0, 0)
		r.updateSpec("lab", func(s *cloudv1.TenantSpec) { s.ControlPlaneVIP = static[4].String() })
		declare()
		entries[0].Address = static[3].String() + "/8"
		declare()
		entries[0].Match = sims[3].Lease().String()
		declare()
		r.until("the successor has taken over", func() bool {
			return sims[0].Config() == nil && sims[3].Address() == static[3] && sims[3].State().Hostname == "node0" && r.settled("lab", 3)()
		})
	})
}
