package api

import (
	"fmt"
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/util/validation/field"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/publishers/publisherstest"
)

func TestCustomizationOfRunningMachines(t *testing.T) {
	v := validator{rules: cloud.Rules{Mirror: publisherstest.Mirror(t)}}
	for name, test := range map[string]struct{ before, after, args, schematic, link, want string }{
		"keeps what runs":      {after: "siderolabs/iscsi-tools zfs"},
		"omits what runs":      {after: "zfs", want: "it runs: iscsi-tools;"},
		"only sets arguments":  {args: "quiet", want: "it runs: iscsi-tools;"},
		"removes a listed one": {before: "iscsi-tools", after: "zfs"},
		"reaches no machine":   {after: "zfs", schematic: "imported", want: "would change no machine"},
		"renames a named link": {after: "iscsi-tools", args: "net.ifnames=0", link: "enp2s0", want: "rename the link enp2s0"},
		"renames another link": {after: "iscsi-tools", args: "net.ifnames=0"},
	} {
		old := &cloud.Tenant{Spec: cloudv1.TenantSpec{TalosVersion: "1.12.6", KubernetesVersion: "1.35.0", Extensions: strings.Fields(test.before)}}
		old.Name = "prod"
		tenant := new(*old)
		tenant.Spec.Extensions, tenant.Spec.KernelArgs = strings.Fields(test.after), strings.Fields(test.args)
		g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{Schematic: test.schematic}}
		g.Name = "prod/w"
		m := &cloud.Machine{Status: cloudv1.MachineStatus{ConfigDigest: "digest"}}
		m.Labels = map[string]string{cloudv1.LabelNodeGroup: "w"}
		m.Status.Schematic.Extensions = []string{"iscsi-tools", "unknown-to-the-factory"}
		m.Status.Network.Links = []cloudv1.Link{{Name: "enp2s0"}}
		m.Status.Settings = &cloudv1.ResolvedSettings{Entry: cloudv1.MachineSettings{Link: test.link}}
		change := cloud.TenantChange{Old: old, New: tenant, Groups: []*cloud.NodeGroup{g}, Machines: []*cloud.Machine{m}}
		errs := v.validateEffect(change, field.NewPath("spec"))
		if (len(errs) > 0) != (test.want != "") || !strings.Contains(fmt.Sprint(errs), test.want) {
			t.Errorf("%s: validateEffect = %v, want %q", name, errs, test.want)
		}
	}
}
