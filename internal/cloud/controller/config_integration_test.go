//go:build integration

package controller

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/status"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/talosim"
)

func TestNewestTalosForms(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		media := talosim.MachineSpec{TalosVersion: "1.13.7"}
		r.registerHardware(media, media)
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

func TestPanicShowsInCondition(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(1)
		r.createTenant("prod", 1, 0)
		r.until("prod is active", r.settled("prod", 1))
		// Both lack the dependencies that they are about to use.
		for condition, broken := range map[string]reconcile.Reconciler{
			cloudv1.ConditionApplied: &tenantReconciler{Store: r.store},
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
