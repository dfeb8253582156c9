//go:build integration && soak

//soak:part tenant-scenarios

package controller

import (
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestTenantLifecycle(t *testing.T) {
	r := newTofuEnv(t, settings{})
	r.register(5)
	r.createTenant("prod", 1, 2)
	r.until("prod is active", r.settled("prod", 3))
	r.checkNoPlaintextSecrets("prod")
	first := r.snapshot("prod")
	for _, m := range first.Machines {
		if !m.Status.ConfigUpToDate {
			t.Errorf("%s: configuration is not up to date", cluster.Slot(m))
		}
	}

	r.scale("prod", "w", 3)
	r.until("prod has four machines", r.settled("prod", 4))

	r.scale("prod", "w", 1)
	r.until("prod has two machines", r.settled("prod", 2))
	if w := r.snapshot("prod"); cluster.Slot(w.Machines[1]) != "w-0" {
		t.Errorf("remaining worker = %s, want w-0", cluster.Slot(w.Machines[1]))
	}
	r.until("three machines are back in the pool", func() bool {
		free := r.unassigned()
		return len(free) == 3 && !slices.ContainsFunc(free, func(m *cloud.Machine) bool { return !m.Status.Connected || !m.Status.Maintenance })
	})

	boots := r.boots()
	r.update(func(tx store.Tx) error {
		p, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		p.Spec.ControlPlaneEndpoint = fmt.Sprintf("https://%s:6443", strings.TrimSuffix(first.Machines[0].Spec.ManagementAddress, ":50000"))
		p.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "sysctl", Patch: "machine:\n  sysctls:\n    vm.overcommit_memory: \"1\"\n"}}
		g, err := cloud.NodeGroups.Get(tx, "prod/w")
		if err != nil {
			return err
		}
		g.Spec.ConfigPatches = []cloudv1.InlinePatch{{Name: "core", Patch: "machine:\n  sysctls:\n    kernel.core_pattern: \"${a}%{b}\"\n"}}
		return errors.Join(cloud.Tenants.Update(tx, p), cloud.NodeGroups.Update(tx, g))
	})
	r.until("the change is applied", func() bool {
		w := r.snapshot("prod")
		return r.settled("prod", 2)() && w.Apply.Last.Digest != first.Apply.Applied && strings.Contains(string(r.sim.Machine(netip.MustParseAddr(w.Machines[1].Spec.ManagementAddress)).Config()), "${a}%{b}")
	})
	applies, err := listApplies(t, r.server.applier.Store, 1)
	if err != nil || len(applies) != 1 || applies[0].Plan.Destroy != 0 || applies[0].Plan.Add != 0 || applies[0].Plan.Change != 2 {
		t.Errorf("the last apply: %+v, %v", applies, err)
	}
	for a, id := range r.boots() {
		if boots[a] != id {
			t.Errorf("%s rebooted for a change that needs no reboot", a)
		}
	}

	r.delete(cloud.Tenants.Kind.Name, "prod")
	r.until("prod is gone", func() bool { return r.snapshot("prod") == nil })
	r.until("all machines are in maintenance mode", r.idle)
	r.until("all machines are back in the pool", func() bool {
		free := r.unassigned()
		return len(free) == 5 && !slices.ContainsFunc(free, func(m *cloud.Machine) bool { return !m.Status.Connected || !m.Status.Maintenance })
	})
	if left, _ := filepath.Glob(filepath.Join(r.dir, "tofu", first.Tenant.UID)); len(left) > 0 {
		t.Errorf("the tenant's directory still exists")
	}
	err = r.store.View(t.Context(), func(tx store.Reader) error {
		blobs, err := tx.Blobs("cloud/tenants/")
		if len(blobs) > 0 {
			t.Errorf("leftover blobs: %v", blobs)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
