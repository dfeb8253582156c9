package provision

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

func TestVMImageHasSchematicOfPatchedInstaller(t *testing.T) {
	id := strings.Repeat("a", 64)
	tenant := &cloud.Tenant{Spec: cloudv1.TenantSpec{TalosVersion: "1.12.6", KubernetesVersion: "1.35.0"}}
	tenant.Name = "prod"
	g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{ProviderClass: cloud.ClassAtlas}}
	g.Labels = map[string]string{cloudv1.LabelRole: string(cloudv1.RoleWorker)}
	g.Spec.ConfigPatches = []cloudv1.InlinePatch{{Patch: "machine: {install: {image: 'factory.talos.dev/nocloud-installer/" + id + ":v1.12.6'}}"}}
	if got, err := talosImage(&cluster.Snapshot{Tenant: tenant}, g); got != "talos-1.12.6-"+id {
		t.Errorf("talosImage = %q, %v", got, err)
	}
}
