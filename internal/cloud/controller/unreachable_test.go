package controller

import (
	"net/netip"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

// patch replaces the tenant's inline patches with one that sets a sysctl.
func (r *env) patch(tenant, value string) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, tenant)
		if err != nil {
			return err
		}
		t.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "sysctl", Patch: "machine:\n  sysctls:\n    vm.swappiness: \"" + value + "\"\n"}}
		return cloud.Tenants.Update(tx, t)
	})
}

// simulated returns the simulator for m.
func (r *env) simulated(m *cloud.Machine) *talosim.Machine {
	return r.sim.Machine(netip.MustParseAddr(cloud.HostOf(m)))
}

func (r *env) has(m *cloud.Machine, value string) bool {
	return strings.Contains(string(r.simulated(m).Config()), "vm.swappiness: \""+value+"\"")
}

// notApplied returns a check that Applied is False with the reason, and mentions name.
func (r *env) notApplied(tenant, reason, name string) func() bool {
	return func() bool {
		for _, c := range r.snapshot(tenant).Tenant.Status.Conditions {
			if c.Type == cloudv1.ConditionApplied {
				return c.Status == meta.ConditionFalse && c.Reason == reason && strings.Contains(c.Message, name)
			}
		}
		return false
	}
}

func (r *env) inject(m *cloud.Machine, f talosim.Fault) {
	r.Helper()
	if err := r.simulated(m).Inject(f); err != nil {
		r.Fatal(err)
	}
	r.until(m.Spec.ManagementAddress+" is disconnected", func() bool {
		for _, now := range r.snapshot(m.Labels[cloudv1.LabelTenant]).Machines {
			if now.Name == m.Name {
				return cluster.Disconnected(now)
			}
		}
		return false
	})
}

func (r *env) clear(m *cloud.Machine) {
	r.Helper()
	if err := r.simulated(m).Clear(""); err != nil {
		r.Fatal(err)
	}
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
	halt := r.untilHalted(cloudv1.HaltMachinesUnavailable, unreachable.Name)
	if r.has(first.Machines[1], "7") {
		r.Error("a worker was changed while another was down")
	}
	r.override(halt)
	r.until("reachable machines have the change, and the other is reported", func() bool {
		return r.has(cp, "7") && r.has(first.Machines[1], "7") && r.notApplied("prod", "Waiting", unreachable.Name)()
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
