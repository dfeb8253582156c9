package api

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/publishers/publisherstest"
)

func TestCustomizationOfRunningMachines(t *testing.T) {
	v := validator{rules: cloud.Rules{Mirror: publisherstest.Mirror(t)}}
	// override takes precedence over the tenant's fields before the change.
	for name, test := range map[string]struct{ before, after, args, override, link, platform, want string }{
		"keeps what runs":          {after: "siderolabs/iscsi-tools zfs"},
		"omits what runs":          {after: "zfs", want: "it runs: iscsi-tools;"},
		"only sets arguments":      {args: "quiet", want: "it runs: iscsi-tools;"},
		"removes a listed one":     {before: "iscsi-tools", after: "zfs"},
		"renames a named link":     {after: "iscsi-tools", args: "net.ifnames=0", link: "enp2s0", want: "rename the link enp2s0"},
		"renames another link":     {after: "iscsi-tools", args: "net.ifnames=0"},
		"drops a schematic":        {before: "zfs", after: "zfs", override: "schematic", want: "it runs: iscsi-tools;"},
		"drops a patch object":     {before: "zfs", after: "zfs", override: "object", want: "it runs: iscsi-tools;"},
		"drops a group's patch":    {before: "zfs", after: "zfs", override: "group", want: "it runs: iscsi-tools;"},
		"drops a tenant's patch":   {before: "zfs", after: "zfs", override: "tenant", want: "it runs: iscsi-tools;"},
		"drops an image's names":   {before: "iscsi-tools", after: "iscsi-tools", override: "schematic", link: "eth0", want: "rename the link eth0"},
		"keeps an image's names":   {after: "iscsi-tools", args: "net.ifnames=0", link: "eth0"},
		"keeps a platform's names": {after: "iscsi-tools", link: "eth0", platform: "nocloud"},
	} {
		old := &cloud.Tenant{Spec: cloudv1.TenantSpec{TalosVersion: "1.12.6", KubernetesVersion: "1.35.0", Extensions: strings.Fields(test.before)}}
		old.Name = "prod"
		tenant := new(*old)
		tenant.Spec.Extensions, tenant.Spec.KernelArgs = strings.Fields(test.after), strings.Fields(test.args)
		g := &cloud.NodeGroup{}
		g.Labels = map[string]string{cloudv1.LabelRole: string(cloudv1.RoleWorker)}
		g.Name = "prod/w"
		m := &cloud.Machine{Status: cloudv1.MachineStatus{ConfigDigest: "digest", Platform: test.platform}}
		m.Labels = map[string]string{cloudv1.LabelNodeGroup: "w"}
		m.Status.Schematic.Extensions = []string{"iscsi-tools", "unknown-to-the-factory"}
		m.Status.Network.Links = []cloudv1.Link{{Name: cmp.Or(test.link, "enp2s0")}}
		m.Status.Settings = &cloudv1.ResolvedSettings{Entry: cloudv1.MachineSettings{Link: test.link}}
		before := tenantSnapshot{tenant: old, groups: []*cloud.NodeGroup{new(*g)}, machines: []*cloud.Machine{m}}
		after := tenantSnapshot{tenant: tenant, groups: []*cloud.NodeGroup{g}, machines: before.machines}
		const installer = "machine: {install: {image: 'example.com/installer:v1.12.6'}}"
		switch test.override {
		case "schematic":
			before.groups[0].Spec.Schematic = "imported"
		case "object":
			before.patches = []*cloud.ConfigPatch{{Spec: cloudv1.ConfigPatchSpec{Patch: installer}}}
		case "group":
			before.groups[0].Spec.ConfigPatches = []cloudv1.InlinePatch{{Patch: installer}}
		case "tenant":
			old.Spec.ConfigPatches = []cloudv1.InlinePatch{{Patch: installer}}
		}
		err := v.checkNewImages(before, after)
		if (err != nil) != (test.want != "") || !strings.Contains(fmt.Sprint(err), test.want) {
			t.Errorf("%s: checkNewImages = %v, want %q", name, err, test.want)
		}
	}
}
