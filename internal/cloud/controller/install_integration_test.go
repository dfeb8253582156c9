//go:build integration

package controller

import (
	"slices"
	"strings"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/talosim"
)

// registerHardware registers a machine for each spec. The machines are bound in that order.
func (r *env) registerHardware(specs ...talosim.MachineSpec) (out []*talosim.Machine) {
	r.Helper()
	addrs, err := talosim.FreeAddresses(len(specs))
	if err != nil {
		r.Fatal(err)
	}
	for i, spec := range specs {
		spec.Address = addrs[i]
		sim, err := r.sim.Add(spec)
		if err != nil {
			r.Fatal(err)
		}
		out = append(out, sim)
		r.update(func(tx store.Tx) error {
			m := &cloud.Machine{Spec: cloudv1.MachineSpec{ManagementAddress: spec.Address.String()}}
			m.Name = "m" + string(rune('0'+i))
			if err := tx.Claim(cloud.ClaimMachineAddress, at(spec.Address), m.Name); err != nil {
				return err
			}
			return cloud.Machines.Create(tx, m)
		})
	}
	r.until("all machines are probed", func() bool {
		return !slices.ContainsFunc(r.unassigned(), func(m *cloud.Machine) bool { return !m.Status.Maintenance })
	})
	return out
}

func (r *env) setInstallDisk(machine, disk string) {
	r.update(func(tx store.Tx) error {
		m, err := cloud.Machines.Get(tx, machine)
		if err != nil {
			return err
		}
		m.Spec.InstallDisk = disk
		return cloud.Machines.Update(tx, m)
	})
}

func TestInstallDiskIsChosenPerMachine(t *testing.T) {
	inVirtualTime(t, 0, installDiskIsChosenPerMachine)
}

func installDiskIsChosenPerMachine(r *env) {
	sims := r.registerHardware(
		talosim.MachineSpec{Disks: []talosim.DiskSpec{{Name: "vda", GiB: 64}, {Name: "vdb", GiB: 64}}},
		talosim.MachineSpec{Disks: []talosim.DiskSpec{{Name: "sda", GiB: 64, Transport: "usb"}, {Name: "nvme0n1", GiB: 32, Transport: "nvme"}}},
		talosim.MachineSpec{},
	)
	r.createTenant("prod", 3, 0)
	r.until("the ambiguity is reported", r.notApplied("prod", "Waiting", "/dev/vdb"))
	r.until("the others form a cluster", func() bool { return sims[1].State().Ready && sims[2].State().Ready })
	r.until("the machine says why it waits", func() bool {
		return cluster.Condition(r.snapshot("prod").Machine("m0").Status.Conditions, meta.ConditionReady).Reason == "NoInstallDisk"
	})
	if s := sims[0].State(); s.Applies > 0 {
		r.Errorf("the ambiguous machine was configured: %+v", s)
	}
	r.setInstallDisk("m0", "/dev/vdb")
	r.until("prod is active", func() bool { return r.settled("prod", 3)() && r.upToDate("prod") })
	r.setInstallDisk("m0", "/dev/vda")
	r.patch("prod", "7")
	r.until("the patch is rolled out", func() bool { return r.settled("prod", 3)() && r.upToDate("prod") && r.patched() == 3 })
	for i, disk := range []string{"/dev/vdb", "/dev/nvme0n1", "/dev/sda"} {
		if s := sims[i].State(); s.SystemDisk != disk || s.Boots != 2 || !strings.Contains(string(sims[i].Config()), "disk: "+disk) {
			r.Errorf("machine %d = %+v, want two boots and %s in use and in its configuration", i, s, disk)
		}
	}
}

func TestMachineWithDataDisksIsNotReinstalledUnasked(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		sim := r.registerHardware(talosim.MachineSpec{Disks: []talosim.DiskSpec{{Name: "sda", GiB: 64}, {Name: "sdb", GiB: 64}}})[0]
		r.createListedTenant("prod", []*talosim.Machine{sim}, nil, cloudv1.InlinePatch{Name: "disk", Patch: "machine: {install: {disk: /dev/sda}}"})
		r.until("prod is active", r.settled("prod", 1))

		// If the system disk had vanished, /dev/sda would now be the data disk.
		sim.BlankDisk()
		r.untilReported("prod", cloudv1.ConditionJoining, "spec.installDisk")
		if sim.State().Applies != 1 {
			r.Error("the machine was reinstalled")
		}
		r.setInstallDisk("m0", "/dev/sda")
		r.until("the machine is reinstalled", func() bool { return sim.Config() != nil })
	})
}

func TestSchematicIsKeptUntilChanged(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		a, b, c := strings.Repeat("a", 64), strings.Repeat("b", 64), strings.Repeat("c", 64)
		sim := r.registerHardware(talosim.MachineSpec{Schematic: a})[0]
		r.createTenantAt("prod", "1.12.5", "1.35.0", 1, 0)
		runs := func(version, schematic string, boots int) {
			r.Helper()
			r.until("prod is ready", func() bool {
				return r.snapshot("prod").Tenant.Status.ObservedInputs == r.snapshot("prod").Inputs() && r.settled("prod", 1)()
			})
			if s := sim.State(); s.TalosVersion != version || s.Schematic != schematic || s.Boots != boots {
				r.Fatalf("machine = %+v, want %s with schematic %s after %d boots", s, version, schematic, boots)
			}
		}
		runs("v1.12.5", a, 2)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.TalosVersion = "1.12.6" })
		runs("v1.12.6", a, 3)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.Schematic = b })
		r.until("the schematic changes", func() bool { return r.snapshot("prod").Machines[0].Status.Schematic.ID == b })
		runs("v1.12.6", b, 4)
		r.updateSpec("prod", func(s *cloudv1.TenantSpec) {
			s.ConfigPatches = []cloudv1.InlinePatch{{Name: "image", Patch: "machine: {install: {image: 'factory.talos.dev/installer/" + c + ":v1.12.6'}}"}}
		})
		runs("v1.12.6", c, 5)
	})
}

func TestMachineWithOlderMediaWaitsForNewOnes(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		sims := r.registerHardware(talosim.MachineSpec{TalosVersion: "1.13.7"}, talosim.MachineSpec{TalosVersion: "1.11.5"})
		r.createTenant("prod", 1, 1)
		r.until("the media are named", r.notApplied("prod", "Waiting", "freehold boot-media prod"))
		r.until("only the older machine waits", func() bool {
			ready := cluster.Condition(r.snapshot("prod").Machine("m1").Status.Conditions, meta.ConditionReady)
			return sims[0].State().Ready && ready.Reason == "WrongBootMedia"
		})
		old := sims[1].State()
		r.sim.Remove(old.Address)
		if _, err := r.sim.Add(talosim.MachineSpec{Address: old.Address, UUID: old.UUID, MAC: old.MAC}); err != nil {
			r.Fatal(err)
		}
		r.until("prod is active", r.runs("prod", "1.12.6", "1.35.0", 2))
	})
}

func TestInstallerSeesNewKernelArguments(t *testing.T) {
	inVirtualTime(t, 0, func(r *env) {
		media := talosim.MachineSpec{TalosVersion: "1.11.5"}
		sims := r.registerHardware(media, media, media)
		r.createTenantAt("prod", "1.11.5", "1.34.0", 1, 1)
		r.until("prod is active", r.settled("prod", 2))
		runs := func(sim *talosim.Machine) bool {
			return sim.State().Schematic == cloud.TenantSchematic(r.snapshot("prod").Tenant)
		}
		for _, arg := range []string{"iommu=pt", "iommu=off"} {
			r.updateSpec("prod", func(s *cloudv1.TenantSpec) { s.KernelArgs = []string{arg} })
			r.until("the installer has run", func() bool { return runs(sims[0]) })
			if config := string(sims[0].Config()); !strings.Contains(config, arg) || strings.Count(config, "iommu") != 1 {
				r.Errorf("the installer did not get exactly %s", arg)
			}
			r.until("prod is upgraded", func() bool { return runs(sims[1]) && r.settled("prod", 2)() })
		}
		r.scale("prod", "w", 2)
		r.until("a worker has joined", r.settled("prod", 3))
		if !runs(sims[2]) || sims[2].State().Boots != 2 || sims[0].State().Boots != 4 {
			r.Errorf("want no needless reboots, got %+v and %+v", sims[0].State(), sims[2].State())
		}
	})
}
