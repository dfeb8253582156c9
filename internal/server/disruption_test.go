package server

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/atlastest"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit/bubble"
)

func TestControlPlaneGuard(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		r, guard := atlastest.NewRegion(t, cloud.Kinds()...), newControlPlaneGuard()
		tenant := clustertest.New().With("cp", cloudv1.RoleControlPlane, 2, 0, 1)
		r.Update(func(tx store.Tx) error { return cloud.Tenants.Create(tx, tenant.Tenant) })
		var vms []*atlas.VM
		for _, m := range tenant.Machines {
			r.Update(func(tx store.Tx) error { return cloud.Machines.Create(tx, m) })
			vms = append(vms, r.AddVM(m.Name, "", func(vm *atlas.VM) {
				vm.Labels, vm.Spec.Placement.Group, vm.Status.PublicIPv4 = m.Labels, "prod", netip.MustParseAddr(m.Spec.ManagementAddress)
			}))
		}
		check := func(vm *atlas.VM, want string) {
			t.Helper()
			r.View(func(v store.Reader) error {
				got, err := guard.canDisrupt(v, vm)
				if (got == "") != (want == "") || !strings.Contains(got, want) {
					t.Errorf("%s waits for %q, want %q", vm.Name, got, want)
				}
				return err
			})
		}
		check(vms[0], "")

		<-time.After(guard.settle)
		moved := &atlas.Migration{Metadata: store.Metadata{Name: "moved"}, Spec: atlasv1.MigrationSpec{VirtualMachine: vms[1].Name}}
		moved.Status = atlasv1.MigrationStatus{Phase: atlasv1.MigrationCompleted, Mode: atlasv1.MigrationCold, VirtualMachineID: atlas.MetalID(&vms[1].Metadata)}
		r.Update(func(tx store.Tx) error { return atlas.Migrations.Create(tx, moved) })
		check(vms[0], "not known yet")
		check(vms[1], "")
		<-time.After(guard.settle)
		check(vms[0], "")

		atlastest.Edit(r, cloud.Machines, vms[1].Name, func(m *cloud.Machine) { m.Status.Ready = false })
		check(vms[0], "is not healthy")
		check(vms[1], "")
		check(r.AddVM("other", ""), "")
	})
}
