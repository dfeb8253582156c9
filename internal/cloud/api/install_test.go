package api_test

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/api"
)

func TestPinnedInstallerRejectsNewVersion(t *testing.T) {
	digest := "@sha256:" + strings.Repeat("0", 64)
	for image, rejected := range map[string]bool{
		"installer" + digest: true, "installer:v1.12.5" + digest: true, "installer:mine": true,
		"installer:v1.12.6" + digest: false, "installer:v1.12.5": false,
	} {
		old := &cloud.Tenant{Spec: cloudv1.TenantSpec{
			TalosVersion: "1.12.5", KubernetesVersion: "1.35.0",
			ConfigPatches: []cloudv1.InlinePatch{{Name: "image", Patch: "machine: {install: {image: 'example.com/" + image + "'}}"}},
		}}
		old.Name = "prod"
		next, g, m := *old, &cloud.NodeGroup{}, &cloud.Machine{}
		next.Spec.TalosVersion = "1.12.6"
		g.Name, g.Labels = cloud.SubName("prod", "w"), map[string]string{cloudv1.LabelRole: string(cloudv1.RoleWorker)}
		m.Labels = map[string]string{cloudv1.LabelNodeGroup: "w"}
		change := cloud.TenantChange{New: &next, Old: old, Groups: []*cloud.NodeGroup{g}, Machines: []*cloud.Machine{m}}
		errs := change.Validate(cloud.Rules{Talos: api.TalosRules{}})
		if (len(errs) > 0) != rejected || rejected && !strings.Contains(errs[0].Error(), "pins machine.install.image") {
			t.Errorf("%s: errors = %v, want rejected = %t", image, errs, rejected)
		}
	}
}
