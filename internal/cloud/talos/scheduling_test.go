package talos

import (
	"testing"

	"github.com/siderolabs/talos/pkg/machinery/constants"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
)

func TestControlPlaneScheduling(t *testing.T) {
	const (
		all    = cloudv1.SchedulingAll
		drop   = "machine: {nodeLabels: {" + constants.LabelExcludeFromExternalLB + ": {$patch: delete}}}"
		forbid = "cluster: {allowSchedulingOnControlPlanes: false}"
		label  = "[{op: add, path: /machine/nodeLabels/rack, value: a}]"
	)
	for name, test := range map[string]struct {
		scheduling              cloudv1.Scheduling
		contract, shared, own   string
		runsPods, loadBalancers bool
	}{
		"with workers":          {},
		"without workers":       {scheduling: all, runsPods: true, loadBalancers: true},
		"before the label":      {scheduling: all, contract: "1.7", own: "machine: {nodeLabels: {a: b}}", runsPods: true, loadBalancers: true},
		"allowed":               {shared: allowScheduling, runsPods: true, loadBalancers: true},
		"allowed on one":        {own: allowScheduling, runsPods: true, loadBalancers: true},
		"forbidden":             {scheduling: all, shared: forbid},
		"forbidden by old name": {scheduling: all, shared: "cluster: {allowSchedulingOnMasters: false}"},
		"forbidden on one":      {scheduling: all, own: forbid},
		"label kept":            {scheduling: all, shared: addExclusion, runsPods: true},
		"label kept on one":     {scheduling: all, own: addExclusion, runsPods: true},
		"label removed":         {scheduling: all, shared: drop, runsPods: true, loadBalancers: true},
		"label removed on one":  {scheduling: all, own: drop, runsPods: true, loadBalancers: true},
		"another label":         {scheduling: all, own: label, runsPods: true, loadBalancers: true},
	} {
		t.Run(name, func(t *testing.T) {
			tenant, g, m := &cloud.Tenant{}, &cloud.NodeGroup{}, &cloud.Machine{}
			tenant.Name, m.Name = "lab", "m"
			tenant.Spec = cloudv1.TenantSpec{TalosVersion: "1.12.6", KubernetesVersion: "1.35.0"}
			tenant.Status = cloudv1.TenantStatus{Scheduling: test.scheduling, ConfigContract: test.contract}
			g.Labels = map[string]string{cloudv1.LabelRole: string(cloudv1.RoleControlPlane)}
			var objects []*cloud.ConfigPatch
			for target, patch := range map[string]string{"": test.shared, "m": test.own} {
				if patch != "" {
					objects = append(objects, &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{TargetMachine: target, Patch: patch}})
				}
			}
			in := InputOf(tenant, objects, g)
			in.Patches = append(in.Patches, in.MachinePatches(objects, m)...)
			if err := CheckConfig(in); err != nil {
				t.Fatal(err)
			}
			cfg, _ := preview(in, nil)
			_, excluded := cfg.Machine().NodeLabels()[constants.LabelExcludeFromExternalLB]
			if runsPods := cfg.Cluster().ScheduleOnControlPlanes(); runsPods != test.runsPods || excluded == test.loadBalancers {
				t.Errorf("runs pods: %t, serves load balancers: %t", runsPods, !excluded)
			}
		})
	}
}
