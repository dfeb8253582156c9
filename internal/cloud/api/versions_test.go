package api_test

import (
	"fmt"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	cloudapi "freehold.dev/freehold/internal/cloud/api"
)

func TestListedVersionsAreAccepted(t *testing.T) {
	p := newFixture(t)
	items := p.As("view").Do("GET", "/api/v1/tenant-versions", nil).Want(200).Field("items").([]any)
	if len(items) < 2 {
		t.Fatalf("items: %v", items)
	}
	for _, item := range items {
		choice := item.(object)
		spec := object{"talosVersion": choice["talosVersion"], "kubernetesVersion": choice["kubernetesVersions"].([]any)[0]}
		p.post("/api/v1/tenants?dryRun=true", object{"metadata": object{"name": "new"}, "spec": spec}).Want(201)
	}
}

func TestVersionChoices(t *testing.T) {
	talos := []string{"1.10.0", "1.11.0", "1.12.6", "1.13.7"}
	kubernetes := []string{"1.33.0", "1.34.0", "1.35.0", "1.36.2"}
	running := func(talos, kubernetes string) []*cloud.Machine {
		return []*cloud.Machine{{Status: cloudv1.MachineStatus{TalosVersion: talos, KubernetesVersion: kubernetes}}}
	}
	tenant := &cloud.Tenant{Spec: cloudv1.TenantSpec{TalosVersion: "1.11.3", KubernetesVersion: "1.34.2"}}
	pinned := []*cloud.NodeGroup{{Spec: cloudv1.NodeGroupSpec{TalosVersion: "1.11.1"}}}
	pinned[0].Name = cloud.SubName("prod", "old")
	for name, x := range map[string]struct {
		change cloud.TenantChange
		want   string
	}{
		"new tenant": {
			want: "[{1.13.7 [1.36.2 1.35.0 1.34.0 1.33.0]} {1.12.6 [1.35.0 1.34.0 1.33.0]} {1.11.0 [1.34.0 1.33.0]} {1.10.0 [1.33.0]}]",
		},
		"one minor version at a time": {
			cloud.TenantChange{Old: tenant, Machines: running("1.11.3", "1.34.2")},
			"[{1.12.6 [1.35.0 1.34.2]} {1.11.3 [1.34.2]}]",
		},
		"unfinished upgrade": {
			cloud.TenantChange{Old: tenant, Machines: running("1.11.3", "1.33.4")},
			"[{1.12.6 [1.34.2 1.33.4]} {1.11.3 [1.34.2 1.33.4]}]",
		},
		"node group with an older Talos": {
			cloud.TenantChange{Old: tenant, Groups: pinned, Machines: running("1.11.3", "1.34.2")},
			"[{1.12.6 [1.34.2]} {1.11.3 [1.34.2]}]",
		},
	} {
		choices := x.change.VersionChoices(cloud.Rules{Talos: cloudapi.TalosRules{}}, talos, kubernetes)
		if got := fmt.Sprint(choices.Items); got != x.want {
			t.Errorf("%s: got %s, want %s", name, got, x.want)
		}
	}
}
