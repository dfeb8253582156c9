//go:build integration

package controller

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
)

func TestTalosIsDowngradedOnlyOnRequest(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(2)
		r.createTenantAt("prod", "1.12.4", "1.35.0", 1, 1)
		r.until("prod is active", r.settled("prod", 2))
		cp, worker := r.snapshot("prod").At("cp-0"), r.snapshot("prod").At("w-0")
		request := func(version string) {
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = version })
		}
		expect := func(cpVersion, workerVersion string) {
			r.Helper()
			r.until("the machines run "+cpVersion+" and "+workerVersion, func() bool {
				s := r.snapshot("prod")
				ahead := cluster.Condition(s.Tenant.Status.Conditions, cloudv1.ConditionTalosVersionAhead).Message
				return r.settled("prod", 2)() && strings.Contains(ahead, cluster.Slot(worker)) == (cpVersion != workerVersion) &&
					s.At("cp-0").Status.TalosVersion == cpVersion && s.At("w-0").Status.TalosVersion == workerVersion
			})
		}
		err := r.access.Call(r.Context(), worker, func(c *machineapi.Client) error {
			return c.Upgrade(r.Context(), "ghcr.io/siderolabs/installer:v1.12.6")
		})
		if err != nil {
			r.Fatal(err)
		}
		expect("1.12.4", "1.12.6")
		request("1.12.5")
		expect("1.12.5", "1.12.6")
		request("1.12.4")
		expect("1.12.4", "1.12.4")

		// An upgrade that is reverted while it runs is undone.
		boots := r.simulated(cp).State().Boots
		request("1.12.5")
		r.until("the upgrade was sent", func() bool {
			step := r.snapshot("prod").Rollout.StepOf(cp.Name)
			return step != nil && !step.Sent.IsZero()
		})
		request("1.12.4")
		r.until("cp-0 has rebooted twice", func() bool { return r.simulated(cp).State().Boots >= boots+2 })
		expect("1.12.4", "1.12.4")
	})
}
