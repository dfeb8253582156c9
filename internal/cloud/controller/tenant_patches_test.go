package controller

import (
	"strings"
	"testing"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func TestConfigPatchReachesRunningMachinesOfItsRole(t *testing.T) {
	inVirtualTime(t, 0, configPatchReachesRunningMachinesOfItsRole)
}

func configPatchReachesRunningMachinesOfItsRole(r *region) {
	r.register(2)
	r.createTenant("prod", 1, 1)
	r.until("prod is active", r.settled("prod", 2))
	boots := map[string]string{}
	for _, m := range r.look("prod").machines {
		boots[slotOf(m)] = m.Status.BootID
	}

	p := &cloud.ConfigPatch{Spec: cloud.ConfigPatchSpec{
		TargetRole: cloud.RoleWorker, Patch: "machine:\n  sysctls:\n    vm.swappiness: \"7\"\n",
	}}
	p.Name = cloud.SubName("prod", "swap")
	r.update(func(tx store.Tx) error { return cloud.ConfigPatches.Create(tx, p) })
	r.until("the worker has the patch, and nobody else", func() bool { return r.patched() == 1 })
	r.until("every configuration is up to date", func() bool { return r.settled("prod", 2)() && r.upToDate("prod") })
	for _, m := range r.look("prod").machines {
		if slotOf(m) == "cp-0" && m.Status.BootID != boots["cp-0"] {
			r.Error("a control-plane machine was started again for a patch of the workers")
		}
		if slotOf(m) == "w-0" && m.Status.BootID != boots["w-0"] {
			r.Error("the worker was started again for a sysctl")
		}
	}

	r.delete(cloud.ConfigPatches.Kind.Name, p.Name)
	r.until("the patch is taken out again", func() bool { return r.patched() == 0 })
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
		return err == nil && len(left) == 0 && r.look("prod") == nil
	})
}

// patched counts the machines whose own configuration has the sysctl.
func (r *region) patched() int {
	n := 0
	for _, m := range r.sim.Machines() {
		if hasSysctl(m) {
			n++
		}
	}
	return n
}

func hasSysctl(m *talosim.Machine) bool { return strings.Contains(string(m.Config()), "vm.swappiness") }

func (r *region) upToDate(tenant string) bool {
	w := r.look(tenant)
	if w == nil {
		return false
	}
	for _, m := range w.machines {
		if !m.Status.ConfigUpToDate {
			return false
		}
	}
	return true
}
