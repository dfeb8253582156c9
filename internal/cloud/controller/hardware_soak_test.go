//go:build integration && soak

//soak:part tenant-faults

package controller

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/talosim"
)

func TestPowerLossAtEachStage(t *testing.T) {
	for _, stage := range []string{"installing", "booting", "running", "upgrading", "rebooting", "resetting"} {
		t.Run(stage, func(t *testing.T) {
			inVirtualTime(t, 0, func(r *env) {
				m := r.sim.Machine(r.register(1)[0])
				if err := m.Inject(talosim.Fault{Kind: talosim.PowerLoss, Stage: stage}); err != nil {
					r.Fatal(err)
				}
				r.createTenant("prod", 1, 0)
				r.until("prod is active", r.settled("prod", 1))
				r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = "1.12.7" })
				if stage == "upgrading" {
					r.untilHalted(cloudv1.HaltUpdateFailed, "rebooted without the change")
					r.retryUpdates()
				}
				r.until("it is upgraded", r.runs("prod", "1.12.7", "1.35.0", 1))
				r.delete(cloud.Tenants.Kind.Name, "prod")
				r.until("prod is gone", func() bool { return r.snapshot("prod") == nil && r.idle() })
				if len(m.Faults()) > 0 {
					r.Error("the power never failed")
				}
			})
		})
	}
}
