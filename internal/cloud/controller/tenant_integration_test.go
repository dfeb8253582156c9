//go:build integration

package controller

import (
	"encoding/json"
	"fmt"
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
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/tofu/tofutest"
	"freehold.dev/freehold/internal/kernel/store"
)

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
