//go:build integration

package controller

import (
	"fmt"
	"slices"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

func (r *env) setMachineSettings(tenant, group string, entries []cloudv1.MachineSettings) {
	r.Helper()
	r.update(func(tx store.Tx) error {
		g, err := cloud.NodeGroups.Get(tx, cloud.SubName(tenant, group))
		if err != nil {
			return err
		}
		g.Spec.Machines = entries
		return cloud.NodeGroups.Update(tx, g)
	})
}

func TestMachineSettingsAndVIP(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		disks := []talosim.DiskSpec{{Name: "sda", GiB: 64}, {Name: "sdb", GiB: 64}}
		sims := r.registerHardware(talosim.MachineSpec{}, talosim.MachineSpec{Disks: disks}, talosim.MachineSpec{}, talosim.MachineSpec{})[1:]
		static := r.freeAddresses(7)
		vip := static[6]
		var entries []cloudv1.MachineSettings
		for i, sim := range sims {
			entries = append(entries, cloudv1.MachineSettings{Match: sim.Address().String(), Hostname: fmt.Sprint("node", i), Address: static[i].String() + "/8"})
		}
		entries[0].InstallDisk = "/dev/sdb"
		r.createTenant("lab", 0, 0)
		r.setMachineSettings("lab", "cp", entries)
		r.scale("lab", "cp", 3)
		check := func(offset, boots int) {
			r.Helper()
			r.untilCurrent("lab", 3)
			for i, sim := range sims {
				m, want := r.snapshot("lab").Machine(fmt.Sprint("m", i+1)), static[offset+i].String()
				if s := sim.State(); s.Hostname != entries[i].Hostname || s.Boots != boots || s.QuorumLosses > 0 {
					r.Errorf("machine %d = %+v, want %s after %d boots", i, s, entries[i].Hostname, boots)
				}
				if cloud.HostOf(m) != want || !slices.Equal(m.Status.Network.Addresses, []string{want}) {
					r.Errorf("machine %d is at %s with addresses %v, want only %s", i, cloud.HostOf(m), m.Status.Network.Addresses, want)
				}
			}
		}
		check(0, 2)
		first := r.snapshot("lab").Tenant.Status
		if first.ServiceAccountIssuer != "" || sims[0].State().SystemDisk != "/dev/sdb" {
			r.Errorf("issuer %q and disk %s, want an endpoint that never moved and /dev/sdb", first.ServiceAccountIssuer, sims[0].State().SystemDisk)
		}

		for i := range entries {
			entries[i].Address = static[3+i].String() + "/8"
		}
		r.setMachineSettings("lab", "cp", entries)
		check(3, 3)

		r.updateSpec("lab", func(s *cloudv1.TenantSpec) { s.ControlPlaneVIP = vip.String() })
		check(3, 3)
		if s := r.snapshot("lab").Tenant.Status; s.ControlPlaneEndpoint != cloud.EndpointAt(vip.String()) || s.ServiceAccountIssuer != first.ControlPlaneEndpoint {
			r.Errorf("endpoint %s and issuer %s, want the VIP and %s", s.ControlPlaneEndpoint, s.ServiceAccountIssuer, first.ControlPlaneEndpoint)
		}
		holder := func() *talosim.Machine {
			return cluster.Find(sims, func(m *talosim.Machine) bool { return m.VIP() == vip })
		}
		lost := holder()
		lost.PowerOff()
		r.until("another machine has the VIP", func() bool {
			s := r.snapshot("lab").Tenant.Status
			return holder() != nil && holder() != lost && s.Machines.Healthy == 2 && s.APIReady
		})
		lost.PowerOn()
		r.untilCurrent("lab", 3)

		r.delete(cloud.Tenants.Kind.Name, "lab")
		r.until("the tenant is deleted", func() bool { return r.snapshot("lab") == nil && r.idle() })
		for _, m := range r.unassigned() {
			if m.Status.Settings != nil {
				r.Errorf("released machine %s keeps %+v", m.Name, m.Status.Settings)
			}
		}
	})
}

func TestMachineWaitsForMistypedEntry(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		sim := r.registerHardware(talosim.MachineSpec{})[0]
		r.createTenant("lab", 0, 0)
		r.setMachineSettings("lab", "cp", []cloudv1.MachineSettings{{Match: "m7", Hostname: "a"}})
		r.scale("lab", "cp", 1)
		r.until("the entry is reported", r.notApplied("lab", "Waiting", "the entry for m7 has no machine"))
		r.setMachineSettings("lab", "cp", []cloudv1.MachineSettings{{Match: "m0", Hostname: "a"}})
		r.untilCurrent("lab", 1)
		if got := sim.State().Hostname; got != "a" {
			r.Errorf("hostname = %s", got)
		}
	})
}
