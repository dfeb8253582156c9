//go:build integration

package controller

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestRemovalWaitsForLastMachineWithPatchedVIP(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		s := r.activeProd(3, 0, 0)
		vip := r.freeAddresses(1)[0].String()
		giveVIP := func(m *cloud.Machine) {
			p := &cloud.ConfigPatch{Spec: cloudv1.ConfigPatchSpec{
				TargetMachine: m.Name,
				Patch:         "machine: {network: {interfaces: [{interface: eth0, dhcp: true, vip: {ip: " + vip + "}}]}}",
			}}
			p.Name = cloud.SubName("prod", "vip-"+m.Name)
			p.Labels = map[string]string{cloudv1.LabelTenant: "prod"}
			r.update(func(tx store.Tx) error { return cloud.ConfigPatches.Create(tx, p) })
		}
		holder := s.At("cp-2")
		giveVIP(holder)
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
		giveVIP(s.At("cp-0"))
		r.until("the machine is removed", func() bool { return r.snapshot("prod").Machine(holder.Name) == nil })
	})
}
