package controller

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/rollout"
)

func TestPreviewNamesExactlyTheMachinesThatReboot(t *testing.T) {
	patch := func(text string) func(*cloudv1.TenantSpec) {
		return func(s *cloudv1.TenantSpec) {
			s.ConfigPatches = append(s.ConfigPatches, cloudv1.InlinePatch{Name: text, Patch: text})
		}
	}
	inVirtualTime(t, 0, func(r *env) {
		r.register(1)
		r.createTenantAt("prod", "1.12.5", "1.35.0", 1, 0)
		r.until("prod is active", r.settled("prod", 1))
		m := r.snapshot("prod").At("cp-0")
		for _, c := range []struct {
			change  func(*cloudv1.TenantSpec)
			reboots bool
		}{
			{patch(`{machine: {sysctls: {vm.swappiness: "1"}}}`), false},
			{patch(`{machine: {env: {A: b}}}`), true},
			{func(s *cloudv1.TenantSpec) { s.TalosVersion = "1.12.6" }, true},
		} {
			proposed := r.snapshot("prod")
			c.change(&proposed.Tenant.Spec)
			before := r.simulated(m).State()
			reason := (&rollout.Updater{Access: r.access}).Reboots(r.Context(), proposed)[m.Name]

			r.updateSpec("prod", c.change)
			r.until("the change is rolled out", func() bool {
				s := r.snapshot("prod")
				return s.Tenant.Status.ObservedGeneration == s.Tenant.Generation && r.settled("prod", 1)()
			})
			rebooted := r.simulated(m).State().Boots > before.Boots
			if (reason != "") != c.reboots || rebooted != c.reboots {
				r.Errorf("the preview said %q, and the machine rebooted: %t; want a reboot: %t", reason, rebooted, c.reboots)
			}
		}
	})
}
