package server

import (
	"crypto/ed25519"
	"net"
	"net/netip"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
	"freehold.dev/freehold/internal/testkit/wait"
)

// testMachineVMs runs test for each way in which a VM can be a machine. Its argument bind makes vm run m.
func testMachineVMs(t *testing.T, test func(t *testing.T, bind func(vm *atlas.VM, m *cloud.Machine))) {
	for name, bind := range map[string]func(*atlas.VM, *cloud.Machine){
		"created": func(vm *atlas.VM, m *cloud.Machine) {
			vm.Labels, vm.Spec.Placement.Group = m.Labels, "prod"
			vm.Status.PublicIPv4 = netip.MustParseAddr(m.Spec.ManagementAddress)
		},
		"registered": func(vm *atlas.VM, m *cloud.Machine) {
			vm.Status.PublicIPv4 = netip.MustParseAddr(m.Spec.ManagementAddress)
		},
		"bridged": func(vm *atlas.VM, m *cloud.Machine) {
			mac := append(net.HardwareAddr{2, 0}, netip.MustParseAddr(m.Spec.ManagementAddress).AsSlice()...).String()
			vm.Status.NICs = []atlasv1.NICStatus{{MAC: mac}}
			m.Status.Hardware.MACAddresses = []string{mac}
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble.Test(t, func(t *testing.T) { test(t, bind) })
		})
	}
}

func TestMoveGuard(t *testing.T) {
	testMachineVMs(t, func(t *testing.T, bind func(*atlas.VM, *cloud.Machine)) {
		r := atlastest.NewRegion(t, cloud.Kinds()...)
		guard := newMoveGuard(r.Store)
		tenant := clustertest.New().With("cp", cloudv1.RoleControlPlane, 2, 0, 1)
		r.Update(func(tx store.Tx) error { return cloud.Tenants.Create(tx, tenant.Tenant) })
		var vms []*atlas.VM
		for _, m := range tenant.Machines {
			vms = append(vms, r.AddVM(m.Name, "", func(vm *atlas.VM) { bind(vm, m) }))
			r.Update(func(tx store.Tx) error { return cloud.Machines.Create(tx, m) })
		}
		reboots := false
		check := func(vm *atlas.VM, want string) {
			t.Helper()
			r.View(func(v store.Reader) error {
				got, err := guard.canDisrupt(v, vm, reboots)
				if (got == "") != (want == "") || !strings.Contains(got, want) {
					t.Errorf("%s waits for %q, want %q", vm.Name, got, want)
				}
				return err
			})
		}
		check(vms[0], "")

		atlastest.Edit(r, atlas.VMs, vms[1].Name, func(vm *atlas.VM) { vm.Status.Migration = "moved" })
		check(vms[0], "is moving")
		atlastest.Edit(r, atlas.VMs, vms[1].Name, func(vm *atlas.VM) { vm.Status.Migration = "" })

		<-time.After(guard.settle)
		moved := &atlas.Migration{Name: "moved", Spec: atlasv1.MigrationSpec{VirtualMachine: vms[1].Name}}
		moved.Status = atlasv1.MigrationStatus{Phase: atlasv1.MigrationCompleted, Mode: atlasv1.MigrationCold, VirtualMachineID: atlas.MetalID(&vms[1].Metadata)}
		r.Update(func(tx store.Tx) error { return atlas.Migrations.Create(tx, moved) })
		check(vms[0], "not known yet")
		check(vms[1], "")
		<-time.After(guard.settle)
		check(vms[0], "")

		atlastest.Edit(r, cloud.Machines, vms[1].Name, func(m *cloud.Machine) { m.Status.Ready = false })
		check(vms[0], "is not healthy")
		check(vms[1], "")
		worker := r.AddVM("worker", "", func(vm *atlas.VM) { vm.Labels = map[string]string{cloudv1.LabelTenant: "prod"} })
		check(worker, "")

		reboots = true
		check(vms[0], "is not healthy")
		check(vms[1], "kubectl drain")
		check(worker, "kubectl drain")
		check(r.AddVM("other", ""), "")
	})
}

func TestUpdateWaitsForAMove(t *testing.T) {
	testMachineVMs(t, func(t *testing.T, bind func(*atlas.VM, *cloud.Machine)) {
		r := atlastest.NewRegion(t, cloud.Kinds()...)
		r.AddHost("h1", atlastest.Capacity(4096))
		r.AddHost("h2", atlastest.Capacity(4096))
		tenant := clustertest.New().With("cp", cloudv1.RoleControlPlane, 3, 0, 1, 2)
		r.Update(func(tx store.Tx) error { return cloud.Tenants.Create(tx, tenant.Tenant) })
		r.AddVM("first", "h1", func(vm *atlas.VM) { bind(vm, tenant.Machines[0]) })
		for _, m := range tenant.Machines {
			r.Update(func(tx store.Tx) error { return cloud.Machines.Create(tx, m) })
		}
		guard := newMoveGuard(r.Store)
		mover := migrations.New(migrations.Config{
			Store: r.Store, Connect: r.Connect, Signer: metal.Signer{KeyID: "key", Key: ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))},
			Started: guard.started, Informed: func() bool { return true }, Hold: func(*atlas.VM) string { return "" },
		})
		r.Run(mover.Add, guard.add)
		check := func(when string, want bool) {
			t.Helper()
			s, err := cluster.Load(t.Context(), r.Store, tenant.Tenant.Name)
			if err != nil {
				t.Fatal(err)
			}
			if blocker := disruption.Blocker(s, s.Machines[1], disruption.Update); strings.Contains(blocker, "VM first is moving") != want {
				t.Errorf("%s, the update waits for %q", when, blocker)
			}
		}
		awaitHost := func(host string, moving bool) {
			t.Helper()
			wait.Until(t, "the VM is on "+host, func() (atlasv1.VirtualMachineStatus, bool) {
				s := atlastest.Get(r, atlas.VMs, "first").Status
				return s, s.Host == host && (s.Migration != "") == moving
			})
		}

		check("before the move", false)
		m := &atlasv1.Migration{Spec: atlasv1.MigrationSpec{VirtualMachine: "first", Mode: atlasv1.MigrationCold}}
		if _, err := migrations.Definition().Create(t.Context(), r.Store, resource.Request{}, m); err != nil {
			t.Fatal(err)
		}
		awaitHost("h1", true)
		check("during the move", true)
		awaitHost("h2", false)
		<-time.After(guard.settle / 2)
		check("before the next probe", true)
		<-time.After(guard.settle)
		check("afterward", false)
	})
}

func TestMoveWithoutMigrationEndsAfterRestart(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r := atlastest.NewRegion(t, cloud.Kinds()...)
		tenant := clustertest.New().Tenant
		r.Update(func(tx store.Tx) error { return cloud.Tenants.Create(tx, tenant) })
		r.Update(func(tx store.Tx) error {
			return disruption.SetMoves(tx, tenant, []cluster.Move{{VM: "gone", Migration: "gone"}})
		})
		r.Run(newMoveGuard(r.Store).add)
		wait.Until(t, "the move has ended", func() (moves []cluster.Move, _ bool) {
			r.View(func(v store.Reader) (err error) {
				moves, err = disruption.Moves(v, tenant)
				return err
			})
			return moves, len(moves) == 0
		})
	})
}
