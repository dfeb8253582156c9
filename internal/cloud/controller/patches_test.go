package controller

import (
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
