package controller

import (
	"fmt"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestConfigPatchTargetsRole(t *testing.T) {
	inVirtualTime(t, 0, configPatchTargetsRole)
}

func configPatchTargetsRole(r *env) {
	r.register(2)
	r.createTenant("prod", 1, 1)
	r.until("prod is active", r.settled("prod", 2))
	boots := map[string]string{}
	for _, m := range r.snapshot("prod").Machines {
		boots[cluster.Slot(m)] = m.Status.BootID
	}

	p := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{
		TargetRole: cloudv1.RoleWorker, Patch: "machine:\n  sysctls:\n    vm.swappiness: \"7\"\n",
	}}
	p.Name = cloud.SubName("prod", "swap")
	r.update(func(tx store.Tx) error { return cloud.ConfigPatches.Create(tx, p) })
	r.until("only the worker has the patch", func() bool { return r.patched() == 1 })
	r.until("every configuration is up to date", func() bool { return r.settled("prod", 2)() && r.upToDate("prod") })
	for _, m := range r.snapshot("prod").Machines {
		if cluster.Slot(m) == "cp-0" && m.Status.BootID != boots["cp-0"] {
			r.Error("a worker patch rebooted the control plane")
		}
		if cluster.Slot(m) == "w-0" && m.Status.BootID != boots["w-0"] {
			r.Error("a sysctl rebooted the worker")
		}
	}

	r.delete(cloud.ConfigPatches.Kind.Name, p.Name)
	r.until("the patch is reverted", func() bool { return r.patched() == 0 })
	r.until("every configuration is up to date", func() bool { return r.settled("prod", 2)() && r.upToDate("prod") })

	r.update(func(tx store.Tx) error {
		p.Metadata = store.Metadata{Name: p.Name}
		return cloud.ConfigPatches.Create(tx, p)
	})
	r.delete(cloud.Tenants.Kind.Name, "prod")
	r.until("the tenant and its patches are gone", func() bool {
		var left []*cloud.ConfigPatch
		err := r.store.View(r.Context(), func(tx store.Reader) (err error) {
			left, _, err = cloud.ConfigPatches.List(tx, store.Query{})
			return err
		})
		return err == nil && len(left) == 0 && r.snapshot("prod") == nil
	})
}

// patched counts the machines whose own configuration has the sysctl.
func (r *env) patched() int {
	n := 0
	for _, m := range r.sim.Machines() {
		if hasSysctl(m) {
			n++
		}
	}
	return n
}

func hasSysctl(m *talosim.Machine) bool { return strings.Contains(string(m.Config()), "vm.swappiness") }

func (r *env) upToDate(tenant string) bool {
	w := r.snapshot(tenant)
	if w == nil {
		return false
	}
	for _, m := range w.Machines {
		if !m.Status.ConfigUpToDate {
			return false
		}
	}
	return true
}

func TestMachinesAreInstalledWithTheirOwnPatches(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		machines, static := r.addHardware(2, ""), r.freeAddresses(3)
		address := func(i int) string {
			return fmt.Sprintf(`{machine: {network: {interfaces: [{interface: eth0, addresses: ["%s/8"]}]}}}`, static[i])
		}
		p := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{TargetMachine: "mistyped", Patch: address(1)}}
		p.Name = "prod/own"
		r.update(func(tx store.Tx) error { return cloud.ConfigPatches.Create(tx, p) })
		setPatch := func(target, text string) {
			r.update(func(tx store.Tx) error {
				p, err := cloud.ConfigPatches.Get(tx, p.Name)
				if err != nil {
					return err
				}
				p.Spec = cloudv1.ConfigPatchSpec{TargetMachine: target, Patch: text}
				return cloud.ConfigPatches.Update(tx, p)
			})
		}
		untilHeld := func(cause string) {
			r.until(cause, func() bool {
				return strings.Contains(cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionApplied).Message, cause)
			})
		}
		r.createListedTenant("prod", machines[:1], machines[1:])
		untilHeld("mistyped matches no machine")
		r.until("the patch reports its target", func() bool {
			return cluster.Condition(r.snapshot("prod").Patches[0].Status.Conditions, "Ready").Reason == "NoMatchingMachine"
		})
		r.update(func(tx store.Tx) error {
			g, err := cloud.NodeGroups.Get(tx, "prod/cp")
			if err != nil {
				return err
			}
			g.Spec.Machines = []cloudv1.MachineSettings{{
				Match: machines[0].Address().String(), Labels: map[string]string{"rack": "r7"},
				ConfigPatches: []cloudv1.InlinePatch{{Name: "address", Patch: address(0)}},
			}}
			return cloud.NodeGroups.Update(tx, g)
		})
		setPatch("w-0", address(0))
		untilHeld("also has the address")
		if machines[0].Config() != nil || machines[1].Config() != nil {
			r.Fatal("a machine was installed although the patches are wrong")
		}

		setPatch(machines[1].State().UUID, address(1))
		r.until("the tenant is ready", r.settled("prod", 2))
		r.untilFollowed("prod", "cp-0", static[0])
		r.untilFollowed("prod", "w-0", static[1])
		if first := r.snapshot("prod").Tenant.Status.ServiceAccountIssuer; first != "" {
			r.Errorf("the cluster started with the endpoint %s", first)
		}
		if !strings.Contains(string(machines[0].Config()), "rack: r7") {
			r.Error("the Node label is missing")
		}
		setPatch("w-0", address(2))
		r.untilFollowed("prod", "w-0", static[2])
	})
}

func TestControlPlaneTakesOverFromTheLastWorker(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(4)
		r.createTenant("prod", 3, 1)
		r.until("prod is active", r.settled("prod", 4))
		schedulable := func() (n int) {
			for _, m := range r.sim.Machines() {
				if strings.Contains(string(m.Config()), "allowSchedulingOnControlPlanes: true") {
					n++
				}
			}
			return n
		}
		if schedulable() != 0 {
			r.Fatal("the control plane runs pods although there is a worker")
		}
		boot := r.snapshot("prod").At("cp-0").Status.BootID
		r.scale("prod", "w", 0)
		r.until("the drain begins", func() bool {
			m := r.snapshot("prod").At("w-0")
			return m == nil || m.Status.Drain != nil
		})
		if n := schedulable(); n != 3 {
			r.Errorf("the worker was drained while %d control-plane machines ran pods", n)
		}
		r.until("the worker is gone", r.settled("prod", 3))
		if r.snapshot("prod").At("cp-0").Status.BootID != boot {
			r.Error("the control plane rebooted")
		}
	})
}
