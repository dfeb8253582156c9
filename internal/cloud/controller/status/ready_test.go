package status

import (
	"errors"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

func TestReadyReasons(t *testing.T) {
	const machines = "MachinesNotReady"
	for name, c := range map[string]struct {
		change func(v *view, worker *cloud.Machine)
		want   [3]string // for the tenant, the worker group and the worker
	}{
		"ready": {func(*view, *cloud.Machine) {}, [3]string{"Ready", "Ready", "Ready"}},
		"inputs not observed": {
			func(v *view, _ *cloud.Machine) { v.Groups[1].Generation++ },
			[3]string{"Reconciling", "Ready", "Ready"},
		},
		"provider config not applied": {
			func(v *view, m *cloud.Machine) {
				v.Groups[1].Generation++
				m.Annotations = map[string]string{cluster.AnnotationOrigin: cluster.OriginProvider}
			},
			[3]string{"Reconciling", machines, "Reconciling"},
		},
		"apply failed": {
			func(v *view, _ *cloud.Machine) {
				v.Tenant.Status.Conditions = cluster.NotApplied("Failed", "boom", 0).Conditions
			},
			[3]string{"Failed", "Ready", "Ready"},
		},
		"old configuration": {
			func(_ *view, m *cloud.Machine) { m.Status.ConfigDigest = "old" },
			[3]string{machines, machines, "Outdated"},
		},
		"another group outdated": {
			func(v *view, _ *cloud.Machine) { v.Machines[0].Status.ConfigDigest = "old" },
			[3]string{machines, "Ready", "Ready"},
		},
		"address listed": {
			func(v *view, _ *cloud.Machine) { v.Groups[1].Spec.ProviderConfig = []byte(`{"address":"10.0.0.20"}`) },
			[3]string{"Ready", "Ready", "Ready"},
		},
		"address changed": {
			func(v *view, _ *cloud.Machine) { v.Groups[1].Spec.ProviderConfig = []byte(`{"address":"10.9.9.9"}`) },
			[3]string{machines, machines, "Removing"},
		},
		"old Talos version": {
			func(_ *view, m *cloud.Machine) { m.Status.TalosVersion = "1.12.5" },
			[3]string{machines, machines, "Outdated"},
		},
		"step in progress": {
			func(v *view, m *cloud.Machine) { v.Rollout.Steps = []cluster.Step{{Machine: m.Name}} },
			[3]string{machines, machines, "Updating"},
		},
		"restart pending": {
			func(_ *view, m *cloud.Machine) { m.Spec.Restart = &cloudv1.Restart{} },
			[3]string{machines, machines, "Restarting"},
		},
		"secrets loading": {
			func(v *view, _ *cloud.Machine) { v.desired = nil },
			[3]string{machines, machines, "Reconciling"},
		},
		"secrets loading after a server restart": {
			func(v *view, _ *cloud.Machine) {
				for _, m := range v.Machines {
					m.Status = v.machineStatus(m)
				}
				v.desired = nil
			},
			[3]string{"Ready", "Ready", "Ready"},
		},
		"too few machines": {
			func(v *view, _ *cloud.Machine) { v.Groups[1].Spec.Count++ },
			[3]string{"Scaling", "Scaling", "Ready"},
		},
		"API not ready": {
			func(v *view, _ *cloud.Machine) { v.probe.api.Ready = false },
			[3]string{"APINotReady", "Ready", "Ready"},
		},
		"tenant deleted": {
			func(v *view, _ *cloud.Machine) { v.Tenant.DeletionTimestamp = &clustertest.Now },
			[3]string{"Removing", "Removing", "Removing"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			v := serving(newView("CP 1 r", "w 1 r"))
			v.desired = map[string]access.Desired{"CP": {}, "w": {TalosVersion: "1.12.6"}}
			v.Tenant.Status.ObservedInputs = v.Inputs()
			v.Tenant.Status.Conditions = []meta.Condition{{Type: cloudv1.ConditionApplied, Status: meta.ConditionTrue}}
			c.change(v, v.Machines[1])
			patch := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{TargetRole: cloudv1.RoleWorker}}
			if got := v.patchStatus(patch).Conditions[0]; got.Reason != c.want[1] {
				t.Errorf("condition of a worker patch = %+v, want reason %s", got, c.want[1])
			}
			for i, conditions := range [][]meta.Condition{
				v.tenantStatus().Conditions, v.groupStatus(v.Groups[1]).Conditions, v.machineStatus(v.Machines[1]).Conditions,
			} {
				got, ready := cluster.Condition(conditions, meta.ConditionReady), c.want[i] == "Ready"
				if got.Reason != c.want[i] || (got.Status == meta.ConditionTrue) != ready || (got.Message == "") != ready {
					t.Errorf("condition %d = %+v, want reason %s", i, got, c.want[i])
				}
			}
		})
	}
}

func TestNotAppliedBetweenReplacements(t *testing.T) {
	for replace, want := range map[string]string{"true": "Reconciling", "false": ""} {
		v := newView()
		v.Snapshot = clustertest.InCloud(clustertest.New().With("w", cloudv1.RoleWorker, 1, 0)).Snapshot
		v.Apply.Provisioned[0].Fingerprint = "outdated"
		v.Groups[0].Annotations = map[string]string{cloudv1.AnnotationReplaceMachines: replace}
		v.Tenant.Status.ObservedInputs = v.Inputs()
		v.Tenant.Status.Conditions = []meta.Condition{{Type: cloudv1.ConditionApplied, Status: meta.ConditionTrue}}
		if got := v.applied().reason; got != want {
			t.Errorf("with replace-machines=%s, the reason is %q, want %q", replace, got, want)
		}
	}
}

func TestWriteDiscardsStaleView(t *testing.T) {
	db, v := testkit.Store(t, cloud.Kinds()...), newView()
	err := db.Update(t.Context(), func(tx store.Tx) error {
		patch := &cloud.ConfigPatch{} // not in v
		patch.Name = "prod/new"
		return errors.Join(cloud.Tenants.Create(tx, v.Tenant), cloud.ConfigPatches.Create(tx, patch))
	})
	if err := errors.Join(err, (&Reconciler{Store: db}).write(t.Context(), *v)); err != nil {
		t.Fatal(err)
	}
	if s, err := cluster.Load(t.Context(), db, "prod"); err != nil || s.Tenant.Revision != v.Tenant.Revision {
		t.Errorf("status was written from stale inputs (load error: %v)", err)
	}
}
