//go:build integration

package controller

import (
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/talosim"
)

// untilCurrent waits until the tenant's current inputs are in effect on n machines.
func (r *env) untilCurrent(tenant string, n int) {
	r.Helper()
	r.until(tenant+" is up to date", func() bool {
		s := r.snapshot(tenant)
		return s.Tenant.Status.ObservedInputs == s.Inputs() && r.settled(tenant, n)() && r.upToDate(tenant)
	})
}

func TestIssuerSurvivesEndpointChanges(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		r.register(4)
		r.createTenant("prod", 3, 0)
		r.untilCurrent("prod", 3)
		r.untilReported("prod", cloudv1.ConditionEndpointNotRedundant, "spec.controlPlaneVIP")
		first := cloud.EndpointOf(r.snapshot("prod").Tenant)
		check := func(want int) {
			r.Helper()
			r.untilCurrent("prod", 3)
			for _, m := range r.snapshot("prod").Machines {
				config := string(r.simulated(m).Config())
				if got := strings.Count(config, "service-account-issuer: "+first) + strings.Count(config, "api-audiences: "+first); got != want {
					r.Errorf("%s has %d arguments with the first endpoint, want %d", cluster.Slot(m), got, want)
				}
			}
		}
		check(0)

		host := cluster.Find(r.snapshot("prod").Machines, func(m *cloud.Machine) bool {
			return first == "https://"+r.simulated(m).Address().String()+":6443"
		})
		r.delete(cloud.Machines.Kind.Name, host.Name)
		r.until("the machine is gone", func() bool { return r.snapshot("prod").Machine(host.Name) == nil })
		check(2)

		explicit := "https://" + r.simulated(r.snapshot("prod").Machines[2]).Address().String() + ":6443"
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.ControlPlaneEndpoint = explicit })
		check(2)
		if isTrue(r.snapshot("prod").Tenant.Status.Conditions, cloudv1.ConditionEndpointNotRedundant) {
			r.Error("the warning remains although the endpoint is set")
		}
	})
}

func TestEncryptionAppliesOnlyToLaterInstallations(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		sims := r.registerHardware(talosim.MachineSpec{}, talosim.MachineSpec{})
		r.createTenant("prod", 1, 0)
		r.untilCurrent("prod", 1)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.DiskEncryption = cloudv1.DiskEncryptionLUKS2 })
		r.scale("prod", "w", 1)
		r.untilCurrent("prod", 2)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.DiskEncryption = cloudv1.DiskEncryptionNone })
		r.untilCurrent("prod", 2)
		for i, want := range []int{0, 2} {
			if got, boots := strings.Count(string(sims[i].Config()), "provider: luks2"), sims[i].State().Boots; got != want || boots != 2 {
				r.Errorf("machine %d has %d encrypted volumes after %d boots, want %d after 2", i, got, boots, want)
			}
		}

		sims[1].BlankDisk()
		r.until("the worker is configured again", func() bool { return sims[1].State().Ready && sims[1].State().Boots > 3 })
		r.untilCurrent("prod", 2)
		if !strings.Contains(string(sims[1].Config()), "provider: luks2") {
			r.Error("the configuration no longer matches the encrypted volumes")
		}
	})
}
