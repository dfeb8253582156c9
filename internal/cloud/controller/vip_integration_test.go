//go:build integration

package controller

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/status"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/store"
)

// patchMachine creates a config patch for m, and returns its name.
func (r *env) patchMachine(m *cloud.Machine, patch string) string {
	p := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{TargetMachine: m.Name, Patch: patch}}
	p.Name = cloud.SubName("prod", "own-"+m.Name)
	p.Labels = map[string]string{cloudv1.LabelTenant: "prod"}
	r.update(func(tx store.Tx) error { return cloud.ConfigPatches.Create(tx, p) })
	return p.Name
}

func (r *env) giveVIP(m *cloud.Machine, vip string) (patchName string) {
	return r.patchMachine(m, "machine: {network: {interfaces: [{interface: eth0, dhcp: true, vip: {ip: "+vip+"}}]}}")
}

func TestRemovalWaitsForLastMachineWithPatchedVIP(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(3, 0, 0)
		vip := r.freeAddresses(1)[0].String()
		holder := s.At("cp-2")
		r.giveVIP(holder, vip)
		r.untilCurrent("prod", 3)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ControlPlaneEndpoint = cloud.EndpointAt(vip) })
		r.untilCurrent("prod", 3)

		r.editAndDelete(holder, func(*cloud.Machine) {})
		r.until("the removal waits", func() bool {
			if r.simulated(holder).State().Resets > 0 {
				r.Fatal("the only machine with the virtual IP was reset")
			}
			applied := cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionApplied)
			return strings.Contains(applied.Message, "virtual IP "+vip)
		})
		r.giveVIP(s.At("cp-0"), vip)
		r.until("the machine is removed", func() bool { return r.snapshot("prod").Machine(holder.Name) == nil })
	})
}

func TestRolloutKeepsTheEndpoint(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(3, 0, 0)
		vip := r.freeAddresses(1)[0].String()
		hasVIP := func(slot string) bool { return strings.Contains(string(r.simulated(s.At(slot)).Config()), "ip: "+vip) }
		patch := r.giveVIP(s.At("cp-0"), vip)
		r.untilCurrent("prod", 3)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ControlPlaneEndpoint = cloud.EndpointAt(vip) })
		r.untilCurrent("prod", 3)

		r.delete(cloud.ConfigPatches.Kind.Name, patch)
		r.untilHalted(cloudv1.HaltEndpointAtRisk, vip)
		patch = r.giveVIP(s.At("cp-2"), vip)
		r.until("the virtual IP has moved", func() bool {
			if !hasVIP("cp-0") && !hasVIP("cp-2") {
				r.Fatal("no machine has the virtual IP")
			}
			return !hasVIP("cp-0")
		})
		r.untilCurrent("prod", 3)

		// The probe of this reconciler would outlast the rollout.
		slow := &status.Reconciler{
			Store: r.store, Access: r.access, Modules: provider.Default(), Logger: slog.New(slog.DiscardHandler),
			Timing: cluster.Timing{ProbeInterval: time.Hour}.WithDefaults(),
		}
		apiReady := func() bool {
			if _, err := slow.Reconcile(r.Context(), "prod"); err != nil {
				r.Fatal(err)
			}
			return r.snapshot("prod").Tenant.Status.APIReady
		}
		r.until("the API is ready", apiReady)
		r.delete(cloud.ConfigPatches.Kind.Name, patch)
		r.override(r.untilHalted(cloudv1.HaltEndpointAtRisk, vip))
		r.until("the loss of the endpoint is reported", func() bool {
			return cluster.Condition(r.snapshot("prod").Tenant.Status.Conditions, meta.ConditionReady).Reason == cloudv1.ConditionAPINotReady
		})
		if apiReady() {
			r.Error("a probe from before the rollout still counts")
		}
	})
}
