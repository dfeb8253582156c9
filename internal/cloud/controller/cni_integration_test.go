//go:build integration

package controller

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

func TestTenantWithoutCNI(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(3)
		r.createTenant("prod", 1, 1)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Plugins.CNI.Type = cloud.CNINone })
		r.until("the tenant is ready", r.settled("prod", 2))
		if !cluster.CNIMissing(r.snapshot("prod").Tenant) {
			r.Fatalf("the missing CNI is not reported: %s", r)
		}

		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = "1.12.7" })
		r.scale("prod", "w", 2)
		r.until("the tenant is upgraded and scaled", func() bool {
			return r.settled("prod", 3)() && r.snapshot("prod").Tenant.Status.TalosVersion == "1.12.7"
		})

		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Plugins.CNI.Type = cloud.CNIFlannel })
		r.until("flannel is installed", func() bool {
			for _, m := range r.sim.Machines() {
				if !m.State().Ready {
					return false
				}
			}
			return r.settled("prod", 3)() && !cluster.CNIMissing(r.snapshot("prod").Tenant)
		})
	})
}
