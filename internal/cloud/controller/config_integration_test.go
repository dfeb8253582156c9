//go:build integration

package controller

import (
	"encoding/json"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/status"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestNewestTalosForms(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenantAt("prod", "1.13.7", "1.36.0", 1, 1)
		r.until("prod is active", r.runs("prod", "1.13.7", "1.36.0", 2))
	})
}

func (r *env) runs(tenant, talosVersion, kubernetesVersion string, machines int) func() bool {
	return func() bool {
		s := r.snapshot(tenant).Tenant.Status
		return s.TalosVersion == talosVersion && s.KubernetesVersion == kubernetesVersion && r.settled(tenant, machines)() && r.upToDate(tenant)
	}
}

func TestMinorUpgradeKeepsContract(t *testing.T) { inVirtualTime(t, 0, minorUpgradeKeepsContract) }

func minorUpgradeKeepsContract(r *env) {
	r.register(2)
	r.createTenant("prod", 1, 1)
	r.until("prod is active", r.settled("prod", 2))
	r.update(func(tx store.Tx) error {
		t, err := cloud.Tenants.Get(tx, "prod")
		if err != nil {
			return err
		}
		old := *t
		t.Spec.TalosVersion, t.Spec.KubernetesVersion = "1.13.7", "1.36.0"
		cloud.KeepTenantContract(t, &old)
		return cloud.Tenants.Update(tx, t)
	})
	r.until("prod is upgraded", r.runs("prod", "1.13.7", "1.36.0", 2))
	for _, m := range r.snapshot("prod").Machines {
		// The 1.13 contract omits the empty network section.
		if config := string(r.simulated(m).Config()); !strings.Contains(config, "network: {}") || !strings.Contains(config, "installer:v1.13.7") {
			r.Errorf("machine %s has the wrong contract or installer", m.Name)
		}
	}
}

func TestGroupAwaitsProviderSettings(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenant("prod", 1, 1)
		r.update(func(tx store.Tx) error {
			g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{Count: 1, ProviderClass: "oci", ProviderConfig: json.RawMessage(`{"shape":"s","image":"i"}`)}}
			g.Name, g.Finalizers = "prod/oci", cloud.NodeGroupFinalizers
			g.Labels = map[string]string{cloudv1.LabelTenant: "prod", cloudv1.LabelRole: "worker"}
			return cloud.NodeGroups.Create(tx, g)
		})
		r.until("the other groups run, and a condition names the settings", func() bool {
			s := r.snapshot("prod").Tenant.Status
			return s.Machines.Healthy == 2 && strings.Contains(cluster.Condition(s.Conditions, cloudv1.ConditionMachinesMissing).Message, "compartmentId and subnetId")
		})
		r.delete(cloud.NodeGroups.Kind.Name, "prod/oci")
		r.until("prod is active", r.settled("prod", 2))
	})
}

func TestPanicShowsInCondition(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(1)
		r.createTenant("prod", 1, 0)
		r.until("prod is active", r.settled("prod", 1))
		// Both lack the dependencies that they are about to use.
		for condition, broken := range map[string]reconcile.Reconciler{
			cloudv1.ConditionApplied: &tenantReconciler{Config: Config{Store: r.store}},
			meta.ConditionReady:      &status.Reconciler{Store: r.store},
		} {
			if _, err := broken.Reconcile(r.Context(), "prod"); panics.From(err) == nil {
				r.Fatalf("Reconcile = %v, want a panic", err)
			}
			if c := cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, condition); c.Reason != cloudv1.ReasonInternalError {
				r.Errorf("%s = %+v", condition, c)
			}
			r.until("prod recovers", func() bool {
				return isTrue(r.snapshot("prod").Tenant.Status.Conditions, condition)
			})
		}
	})
}
