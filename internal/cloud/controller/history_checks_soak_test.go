//go:build integration && soak

//soak:part tenants

package controller

import (
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/talosim"
	"freehold.dev/freehold/internal/testkit/bubble"
)

// Each case changes the tenant behind the back of the history's user, which a check must notice.
func TestHistoryChecksCanFail(t *testing.T) {
	for want, misbehave := range map[string]func(*history){
		"no preview named it":    func(h *history) { h.scale("prod", "w", 1) },
		"downgraded from 1.12.6": func(h *history) { h.setTalosVersion("1.12.5") },
		"downgraded from 1.35.0": func(h *history) {
			h.editByHand(h.snapshot("prod").At("w-0"), "kubelet:v1.35.0", "kubelet:v1.34.9")
		},
		"violates a budget": func(h *history) {
			h.addBudget(h.snapshot("prod").At("w-0"))
			h.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Drain.Disabled = true })
			h.upgradeTalos()
		},
		"exceeds maxUnavailable": func(h *history) {
			h.editGroupOf(h.snapshot("prod").At("w-0"), func(s *cloudv1.NodeGroupSpec) { s.MaxUnavailable = 2 })
			h.upgradeTalos()
		},
		"no remedy that works": func(h *history) {
			h.must(h.hosts[0].Inject(talosim.Fault{Kind: talosim.RefuseConfig, Reason: "never"}))
			h.patchValue = "x"
			h.addInlinePatch("label", "machine: {nodeLabels: {history: x}}")
			h.pass(5 * time.Second)
			h.recover(h.dice(0))
		},
	} {
		t.Run(want, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) {
				h := newHistory(t, 0, map[string]int{})
				h.count = map[cloudv1.Role]int{cloudv1.RoleControlPlane: 1, cloudv1.RoleWorker: 2}
				h.addHosts(h.size())
				h.createTenant("prod", 1, 2)
				got := h.violationOf(func() {
					h.await(time.Minute, h.isSettled)
					misbehave(h)
					h.pass(2 * time.Minute)
				})
				if !strings.Contains(string(got), want) {
					t.Errorf("violation = %q", got)
				}
			})
		})
	}
}
