//go:build integration

package controller

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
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

// boots returns the boot ID of each machine, by address.
func (r *tofuEnv) boots() map[string]string {
	out := map[string]string{}
	for _, w := range []*cluster.Snapshot{r.snapshot("prod")} {
		for _, m := range w.Machines {
			out[m.Spec.ManagementAddress] = m.Status.BootID
		}
	}
	return out
}

func TestControlPlaneShrinksOneMemberAtATime(t *testing.T) {
	r := newTofuEnv(t, settings{})
	r.register(3)
	// The first connected machine hosts the endpoint, and so survives the scale-down. Make that cp-0.
	r.until("all machines are connected", func() bool {
		return !slices.ContainsFunc(r.unassigned(), func(m *cloud.Machine) bool { return !m.Status.Connected })
	})
	r.createTenant("prod", 3, 0)
	r.until("prod is active", r.settled("prod", 3))
	formed := r.snapshot("prod")
	bootstrap := formed.At(formed.Bootstrap.Slot).Spec.ManagementAddress
	before, err := listApplies(t, r.server.applier.Store, 100)
	if err != nil {
		t.Fatal(err)
	}

	r.scale("prod", "cp", 1)
	r.untilOneControlPlaneIsLeft()
	w := r.snapshot("prod")
	if cluster.Slot(w.Machines[0]) != "cp-0" || w.Machines[0].Spec.ManagementAddress != bootstrap {
		t.Errorf("remaining machine = %s at %s, want cp-0 at %s", cluster.Slot(w.Machines[0]), w.Machines[0].Spec.ManagementAddress, bootstrap)
	}
	members := disruption.QueryEtcd(t.Context(), r.access, w.Machines).Members
	if len(members) != 1 {
		t.Errorf("etcd members = %v, want one", members)
	}
	applies, err := listApplies(t, r.server.applier.Store, 100)
	if err != nil {
		t.Fatal(err)
	}
	destroyed := 0
	for _, a := range applies[:len(applies)-len(before)] {
		// A brief disconnect of a remaining machine causes an extra, empty apply.
		if again := a.Trigger == "machine availability changed"; a.Plan.Destroy > 1 || a.Plan.Destroy == 0 && !again || a.Plan.Add != 0 || a.Plan.Change != 0 {
			t.Errorf("unexpected apply during scale-down: %+v", a)
		}
		destroyed += a.Plan.Destroy
	}
	if destroyed != 2 {
		t.Errorf("the scale-down destroyed %d machines", destroyed)
	}
}

// cloudModule is a provider class that binds registered machines, and also creates a file for each
// as a stand-in for a cloud VM.
type cloudModule struct {
	provider.Metal
	dir string
}

func (cloudModule) Type() string { return "cloud" }

func (cloudModule) Validate(json.RawMessage, int, *field.Path) field.ErrorList { return nil }

func (cloudModule) Claim(json.RawMessage) (provider.Claim, error) {
	return provider.Claim{Selector: labels.Everything()}, nil
}

func (m cloudModule) Render(g provider.Group) (provider.Fragment, error) {
	f, err := m.Metal.Render(g)
	var vm tofutest.Thing
	if err == nil {
		err = json.Unmarshal(g.Config, &vm)
	}
	things := map[string]tofutest.Thing{}
	for _, s := range g.Slots {
		things[s.Key] = vm
	}
	f.Resources = tofutest.Resources(m.dir, things)
	return f, err
}

func (cloudModule) Requires() map[string]provider.RequiredProvider {
	return map[string]provider.RequiredProvider{"fake": {Source: tofutest.Source}}
}

// Drift is repaired automatically, but a spec change that would replace a machine needs approval.
func TestDriftRepairAndPlanApproval(t *testing.T) {
	dir := t.TempDir()
	r := newTofuEnv(t, settings{resync: 4 * time.Second, module: cloudModule{dir: dir}})
	r.register(1)
	r.createTenant("prod", 0, 0)
	r.update(func(tx store.Tx) error {
		g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{Count: 1, ProviderClass: "cloud", ProviderConfig: json.RawMessage(`{"text":"small"}`)}}
		g.Name, g.Finalizers = cloud.SubName("prod", "vms"), cloud.NodeGroupFinalizers
		g.Labels = map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}
		return cloud.NodeGroups.Create(tx, g)
	})
	r.until("prod is active", r.settled("prod", 1))
	vm := filepath.Join(dir, "vms-0")
	has := func(text string) func() bool {
		return func() bool {
			raw, err := os.ReadFile(vm)
			return err == nil && string(raw) == text
		}
	}
	condition := func(kind string) meta.Condition {
		for _, c := range r.snapshot("prod").Tenant.Status.Conditions {
			if c.Type == kind {
				return c
			}
		}
		return meta.Condition{}
	}

	if err := os.WriteFile(vm, []byte("modified"), 0o600); err != nil {
		t.Fatal(err)
	}
	r.until("the drift is repaired", has("small"))
	r.until("Drifted is False", func() bool { return condition(cloudv1.ConditionDrifted).Status == meta.ConditionFalse })
	applies, err := listApplies(t, r.server.applier.Store, 10)
	if err != nil || !slices.ContainsFunc(applies, func(a cloudv1.Apply) bool {
		return strings.HasPrefix(a.Trigger, "repair "+tofutest.AddressOf("vms-0")) && a.Plan == cloudv1.PlanSummary{Change: 1}
	}) {
		t.Errorf("no repair among %+v, %v", applies, err)
	}

	r.update(func(tx store.Tx) error {
		g, err := cloud.NodeGroups.Get(tx, cloud.SubName("prod", "vms"))
		if err != nil {
			return err
		}
		g.Spec.ProviderConfig = json.RawMessage(`{"text":"large","kind":"other"}`)
		return cloud.NodeGroups.Update(tx, g)
	})
	planned, err := r.server.tenants.Plan(t.Context(), "prod")
	if err != nil || len(planned.Changes) != 1 || planned.Changes[0].Action != "replace" || !planned.Changes[0].Blocked {
		t.Errorf("the plan before it is applied: %+v, %v", planned, err)
	}
	r.until("the plan is blocked", func() bool { return condition(cloudv1.ConditionBlocked).Status == meta.ConditionTrue })
	if c := condition(cloudv1.ConditionBlocked); !strings.Contains(c.Message, tofutest.AddressOf("vms-0")) || !strings.Contains(c.Message, planned.ID) || !has("small")() {
		t.Errorf("condition %+v", c)
	}
	if _, err := r.server.applier.Approve(t.Context(), "prod", planned.ID, "alice"); err != nil {
		t.Fatal(err)
	}
	r.until("the VM is replaced", func() bool { return has("large")() && r.settled("prod", 1)() })
	if c := condition(cloudv1.ConditionBlocked); c.Status != meta.ConditionFalse {
		t.Errorf("condition %+v", c)
	}
	r.delete(cloud.Tenants.Kind.Name, "prod")
	r.until("prod is gone", func() bool { return r.snapshot("prod") == nil })
	if _, err := os.Stat(vm); !os.IsNotExist(err) {
		t.Errorf("the VM still exists: %v", fmt.Sprint(err))
	}
}

// uninstallableModule needs an OpenTofu provider from a registry that refuses connections.
type uninstallableModule struct{ provider.Provisioner }

func (uninstallableModule) Requires() map[string]provider.RequiredProvider {
	return map[string]provider.RequiredProvider{"openstack": {Source: "127.0.0.1:1/missing/openstack"}}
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

// listApplies returns the newest applies of the tenant "prod".
func listApplies(t *testing.T, s store.Store, limit int) (applies []cloudv1.Apply, err error) {
	err = s.View(t.Context(), func(r store.Reader) error {
		objects, _, err := cloud.Applies.List(r, store.Query{Prefix: "prod/", NewestFirst: true, Limit: limit})
		for _, o := range objects {
			applies = append(applies, o.Status)
		}
		return err
	})
	return applies, err
}
