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

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/tofu"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
)

// TestScenariosWithOpenTofu repeats the virtual-time scenarios with the real applier.
func TestScenariosWithOpenTofu(t *testing.T) {
	t.Parallel()
	for name, scenario := range map[string]struct {
		run  func(*region)
		with settings
	}{
		"MachineThatRebootsWhileItIsRemovedLeavesNoMemberBehind": {machineThatRebootsWhileItIsRemovedLeavesNoMemberBehind, settings{}},
		"DeletedMachineIsReplaced":                               {deletedMachineIsReplaced, settings{}},
		"ClusterMovesToAnotherAddressWithItsData":                {clusterMovesToAnotherAddressWithItsData, settings{}},
		"SilentMachineHoldsUpNobody":                             {silentMachineHoldsUpNobody, settings{}},
		"TenantWithoutMachinesWaitsAndGoesAtOnce":                {tenantWithoutMachinesWaitsAndGoesAtOnce, settings{}},
		"UpgradeGoesOnWhenThePlaneIsKilled":                      {upgradeGoesOnWhenThePlaneIsKilled, settings{}},
		"MachineThatRefusesStopsTheChangeAndIsNamed":             {machineThatRefusesStopsTheChangeAndIsNamed, settings{}},
		"SilentMachineIsLeftAsItIsUntilItAnswers":                {silentMachineIsLeftAsItIsUntilItAnswers, settings{probe: 6 * time.Second}},
		"RunThatWaitsForAMachineGivesItsPlaceToOthers":           {runThatWaitsForAMachineGivesItsPlaceToOthers, settings{parallel: 1, probe: 6 * time.Second}},
		"ConfigPatchReachesRunningMachinesOfItsRole":             {configPatchReachesRunningMachinesOfItsRole, settings{}},
	} {
		t.Run(name, func(t *testing.T) { scenario.run(newTofuRegion(t, scenario.with).region) })
	}
}

func TestTenantLivesAndDies(t *testing.T) {
	r := newTofuRegion(t, settings{})
	r.register(5)
	r.createTenant("prod", 1, 2)
	r.until("prod is active", r.settled("prod", 3))
	r.scan("prod")
	first := r.look("prod")
	for _, m := range first.machines {
		if !m.Status.ConfigUpToDate {
			t.Errorf("%s: its configuration is not the one that is declared", slotOf(m))
		}
	}

	r.scale("prod", "w", 3)
	r.until("prod has four machines", r.settled("prod", 4))

	r.scale("prod", "w", 1)
	r.until("prod has two machines", r.settled("prod", 2))
	if w := r.look("prod"); slotOf(w.machines[1]) != "w-0" {
		t.Errorf("the highest slots go first, but %s stays", slotOf(w.machines[1]))
	}
	r.until("three machines are unassigned and wait", func() bool {
		free := r.unassigned()
		return len(free) == 3 && !slices.ContainsFunc(free, func(m *cloud.Machine) bool { return rank(m) != waiting })
	})

	boots := r.boots()
	r.update(func(tx store.Tx) error {
		p, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		p.Spec.ControlPlaneEndpoint = fmt.Sprintf("https://%s:6443", strings.TrimSuffix(first.machines[0].Spec.ManagementAddress, ":50000"))
		p.Spec.ConfigPatches = []cloud.InlinePatch{{Name: "sysctl", Patch: "machine:\n  sysctls:\n    vm.overcommit_memory: \"1\"\n"}}
		g, err := cloud.NodeGroups.Get(tx, "prod/w")
		if err != nil {
			return err
		}
		g.Spec.ConfigPatches = []cloud.InlinePatch{{Name: "core", Patch: "machine:\n  sysctls:\n    kernel.core_pattern: \"${a}%{b}\"\n"}}
		return errors.Join(cloud.Tenants.Update(tx, p), cloud.NodeGroups.Update(tx, g))
	})
	r.until("the change is applied", func() bool {
		w := r.look("prod")
		return r.settled("prod", 2)() && w.record.Last.Digest != first.record.Applied && strings.Contains(string(r.sim.Machine(netip.MustParseAddr(w.machines[1].Spec.ManagementAddress)).Config()), "${a}%{b}")
	})
	applies, _, err := r.plane.applier.Applies(t.Context(), "prod", 0, 1)
	if err != nil || len(applies) != 1 || applies[0].Plan.Destroy != 0 || applies[0].Plan.Add != 0 || applies[0].Plan.Change != 2 {
		t.Errorf("the last apply: %+v, %v", applies, err)
	}
	for a, id := range r.boots() {
		if boots[a] != id {
			t.Errorf("%s rebooted for a change that needs no reboot", a)
		}
	}

	r.delete(cloud.Tenants.Kind.Name, "prod")
	r.until("prod is gone", func() bool { return r.look("prod") == nil })
	r.until("all machines are in maintenance mode", r.idle)
	r.until("all machines are unassigned and wait", func() bool {
		free := r.unassigned()
		return len(free) == 5 && !slices.ContainsFunc(free, func(m *cloud.Machine) bool { return rank(m) != waiting })
	})
	if left, _ := filepath.Glob(filepath.Join(r.folder, "tofu", first.tenant.UID)); len(left) > 0 {
		t.Errorf("the tenant's folder is still there")
	}
	err = r.store.View(t.Context(), func(tx store.Reader) error {
		blobs, err := tx.Blobs("cloud/tenants/")
		if len(blobs) > 0 {
			t.Errorf("of the tenant is left: %v", blobs)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

// boots answers the boot id of each machine that has one.
func (r *tofuRegion) boots() map[string]string {
	out := map[string]string{}
	for _, w := range []*world{r.look("prod")} {
		for _, m := range w.machines {
			out[m.Spec.ManagementAddress] = m.Status.BootID
		}
	}
	return out
}

func TestControlPlaneShrinksOneMemberAtATime(t *testing.T) {
	r := newTofuRegion(t, settings{})
	r.register(3)
	r.createTenant("prod", 3, 0)
	r.until("prod is active", r.settled("prod", 3))
	bootstrap := r.look("prod").record.BootstrapNode
	before, _, err := r.plane.applier.Applies(t.Context(), "prod", 0, 100)
	if err != nil {
		t.Fatal(err)
	}

	r.scale("prod", "cp", 1)
	most := 0
	r.until("one control-plane machine is left", func() bool {
		if w := r.look("prod"); w != nil {
			most = max(most, len(w.record.Removing))
		}
		return r.settled("prod", 1)()
	})
	if most != 1 {
		t.Errorf("%d control-plane machines were on the list at one time", most)
	}
	w := r.look("prod")
	if slotOf(w.machines[0]) != "cp-0" || w.machines[0].Spec.ManagementAddress != bootstrap {
		t.Errorf("%s stays", slotOf(w.machines[0]))
	}
	members, err := r.members.List(t.Context(), "prod", w.machines[0])
	if err != nil || len(members) != 1 {
		t.Errorf("etcd has members %v, %v", members, err)
	}
	applies, _, err := r.plane.applier.Applies(t.Context(), "prod", 0, 100)
	if err != nil {
		t.Fatal(err)
	}
	destroyed := 0
	for _, a := range applies[:len(applies)-len(before)] {
		// A machine that stays and was silent for a moment is the reason for one more, which finds nothing to do.
		if again := a.Trigger == "other machines answer now"; a.Plan.Destroy > 1 || a.Plan.Destroy == 0 && !again || a.Plan.Add != 0 || a.Plan.Change != 0 {
			t.Errorf("an apply of the scale-down: %+v", a)
		}
		destroyed += a.Plan.Destroy
	}
	if destroyed != 2 {
		t.Errorf("the scale-down destroyed %d machines", destroyed)
	}
}

// cloudModule is a provider class whose machines are things in a world: a stand-in for a cloud's VMs, beside the
// registered machines that do their work.
type cloudModule struct {
	provider.Metal
	world string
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
	f.Resources = tofutest.Resources(m.world, things)
	return f, err
}

func (cloudModule) Requires() map[string]provider.Required {
	return map[string]provider.Required{"world": {Source: tofutest.Source}}
}

// TestWorldIsKeptAsDeclaredAndNothingGoesUnasked is the whole way, with the real OpenTofu: somebody changes what was made, and it
// is repaired; a declaration would replace a machine, and waits until that is approved.
func TestWorldIsKeptAsDeclaredAndNothingGoesUnasked(t *testing.T) {
	world := t.TempDir()
	r := newTofuRegion(t, settings{resync: 4 * time.Second, module: cloudModule{world: world}})
	r.register(1)
	r.createTenant("prod", 0, 0)
	r.update(func(tx store.Tx) error {
		g := &cloud.NodeGroup{Spec: cloud.NodeGroupSpec{Count: 1, ProviderClass: "cloud", ProviderConfig: json.RawMessage(`{"text":"small"}`)}}
		g.Name, g.Finalizers = cloud.SubName("prod", "vms"), cloud.NodeGroupFinalizers
		g.Labels = map[string]string{cloud.LabelTenant: "prod", cloud.LabelRole: string(cloud.RoleControlPlane)}
		return cloud.NodeGroups.Create(tx, g)
	})
	r.until("prod is active", r.settled("prod", 1))
	vm := filepath.Join(world, "vms-0")
	has := func(text string) func() bool {
		return func() bool {
			raw, err := os.ReadFile(vm)
			return err == nil && string(raw) == text
		}
	}
	condition := func(kind string) cloud.Condition {
		for _, c := range r.look("prod").tenant.Status.Conditions {
			if c.Type == kind {
				return c
			}
		}
		return cloud.Condition{}
	}

	if err := os.WriteFile(vm, []byte("somebody else's"), 0o600); err != nil {
		t.Fatal(err)
	}
	r.until("it is repaired", has("small"))
	r.until("the drift is over", func() bool { return condition(cloud.ConditionDrifted).Status == cloud.ConditionFalse })
	applies, _, err := r.plane.applier.Applies(t.Context(), "prod", 0, 10)
	if err != nil || !slices.ContainsFunc(applies, func(a apply.Apply) bool {
		return strings.HasPrefix(a.Trigger, "repair "+tofutest.AddressOf("vms-0")) && a.Plan == tofu.Summary{Change: 1}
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
	planned, err := r.plane.tenants.Plan(t.Context(), "prod")
	if err != nil || len(planned.Changes) != 1 || planned.Changes[0].Action != "replace" || !planned.Changes[0].Blocked {
		t.Errorf("the plan before it is applied: %+v, %v", planned, err)
	}
	r.until("it is blocked", func() bool { return condition(cloud.ConditionBlocked).Status == cloud.ConditionTrue })
	if c := condition(cloud.ConditionBlocked); !strings.Contains(c.Message, tofutest.AddressOf("vms-0")) || !strings.Contains(c.Message, planned.ID) || !has("small")() {
		t.Errorf("condition %+v", c)
	}
	if _, err := r.plane.applier.Approve(t.Context(), "prod", planned.ID, "alice"); err != nil {
		t.Fatal(err)
	}
	r.until("it is replaced", func() bool { return has("large")() && r.settled("prod", 1)() })
	if c := condition(cloud.ConditionBlocked); c.Status != cloud.ConditionFalse {
		t.Errorf("condition %+v", c)
	}
	r.delete(cloud.Tenants.Kind.Name, "prod")
	r.until("prod is gone", func() bool { return r.look("prod") == nil })
	if _, err := os.Stat(vm); !os.IsNotExist(err) {
		t.Errorf("its VM is still there: %v", fmt.Sprint(err))
	}
}
