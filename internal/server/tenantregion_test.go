package server

import (
	"errors"
	"net/netip"
	"strings"
	"testing"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestMaintenanceOf(t *testing.T) {
	for _, tc := range []struct {
		power    atlasv1.PowerState
		state    atlasv1.State
		cordoned bool
		want     string
	}{
		{atlasv1.PowerRunning, atlasv1.StateRunning, false, ""},
		{atlasv1.PowerRunning, atlasv1.StateFailed, false, ""},
		{atlasv1.PowerRunning, atlasv1.StateUnknown, false, ""},
		{atlasv1.PowerRunning, atlasv1.StateUnknown, true, "maintenance"},
		{atlasv1.PowerRunning, atlasv1.StateStopped, false, "stopped"},
		{atlasv1.PowerStopped, atlasv1.StateUnknown, false, "stopped"},
		{atlasv1.PowerPaused, atlasv1.StateUnknown, false, "paused"},
	} {
		vm := &atlas.VM{Spec: atlasv1.VirtualMachineSpec{Power: tc.power}, Status: atlasv1.VirtualMachineStatus{State: tc.state}}
		got := maintenanceOf(vm, &atlas.Host{Spec: atlasv1.HostSpec{Unschedulable: tc.cordoned}}, false)
		if (got == "") != (tc.want == "") || !strings.Contains(got, tc.want) {
			t.Errorf("%+v: got %q", tc, got)
		}
	}
}

func TestRoomForReplacement(t *testing.T) {
	r := atlastest.NewRegion(t)
	r.AddHost("h1", atlastest.Capacity(4096))
	old := r.AddVM("old", "h1", func(vm *atlas.VM) { vm.Status.PublicIPv4 = netip.MustParseAddr("192.0.2.1") })
	r.Update(func(tx store.Tx) error {
		pool := &atlas.AddressPool{Name: "lan"}
		pool.Spec.Ranges = []string{"192.0.2.1"}
		pool.Status.Allocated = 1
		return atlas.AddressPools.Create(tx, pool)
	})
	expect := func(refusal string, hosts cluster.HostCount) {
		t.Helper()
		r.View(func(reader store.Reader) error {
			err := tenantRegion{}.CheckRoom(reader, cluster.Replacement{OldVM: old.Name, Image: "talos", Resources: atlasv1.Resources{MemoryMiB: 4096}})
			if (err == nil) != (refusal == "") || (err != nil && !strings.Contains(err.Error(), refusal)) {
				t.Errorf("got %v, want %q", err, refusal)
			}
			count, err := tenantRegion{}.CountHosts(reader)
			if count != hosts {
				t.Errorf("got %+v, want %+v", count, hosts)
			}
			return err
		})
	}
	expect("is missing", cluster.HostCount{Total: 1})
	r.AddImage("talos")
	expect("", cluster.HostCount{Total: 1}) // The old VM frees its memory and address.

	atlastest.Edit(r, atlas.Hosts, "h1", func(h *atlas.Host) { h.Status.Conditions = nil })
	atlastest.Edit(r, atlas.VMs, old.Name, func(vm *atlas.VM) { vm.Status.State = atlasv1.StateUnknown })
	expect("no host can take", cluster.HostCount{Total: 1, Down: 1})

	r.AddHost("h2", atlastest.Capacity(4096))
	expect("add a range", cluster.HostCount{Total: 2, Down: 1})

	atlastest.Edit(r, atlas.AddressPools, "lan", func(p *atlas.AddressPool) { p.Spec.Ranges = append(p.Spec.Ranges, "192.0.2.2") })
	atlastest.Edit(r, atlas.Hosts, "h1", func(h *atlas.Host) { h.Spec.Unschedulable = true })
	expect("", cluster.HostCount{Total: 1})
}

func TestRoomInAStoragePool(t *testing.T) {
	r := atlastest.NewRegion(t)
	r.AddHost("h1", atlastest.Capacity(4096))
	old := r.AddVM("old", "h1")
	r.Update(func(tx store.Tx) error {
		lan := &atlas.AddressPool{Name: "lan"}
		lan.Spec.Ranges = []string{"192.0.2.1"}
		ceph := &atlas.StoragePool{Name: "ceph", Spec: atlasv1.StoragePoolSpec{Driver: atlasv1.DriverCeph}}
		atlas.SetCondition(&ceph.Status.Readiness, meta.ConditionReady, true, "", "")
		return errors.Join(atlas.AddressPools.Create(tx, lan), atlas.StoragePools.Create(tx, ceph))
	})
	huge := atlasv1.Resources{MemoryMiB: 1024, DiskMiB: 1 << 30}
	r.View(func(reader store.Reader) error {
		for pool, refusal := range map[string]string{"": "insufficient disk space", "ceph": "", "none": "does not exist"} {
			err := tenantRegion{}.CheckRoom(reader, cluster.Replacement{OldVM: old.Name, Resources: huge, StoragePool: pool})
			if (err == nil) != (refusal == "") || (err != nil && !strings.Contains(err.Error(), refusal)) {
				t.Errorf("pool %q: got %v, want %q", pool, err, refusal)
			}
		}
		return nil
	})
}
