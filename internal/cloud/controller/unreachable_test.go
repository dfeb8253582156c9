package controller

import (
	"net/netip"
	"strings"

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
