package removal

import (
	"errors"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

func TestUndrainedInstancesShareTheLimit(t *testing.T) {
	slots := []string{"w-0", "w-1", "w-2"}
	want := clustertest.InCloud(clustertest.New().With("cp", cloudv1.RoleControlPlane, 1, 0).With("w", cloudv1.RoleWorker, 0, 0, 1, 2)).Removing(slots...)
	want.Tenant.Spec.Drain.Disabled = true
	r := Remover{Store: testkit.Store(t, cloud.Kinds()...)}
	err := r.Store.Update(t.Context(), func(tx store.Tx) error {
		errs := []error{cloud.Tenants.Create(tx, want.Tenant)}
		for _, g := range want.Groups {
			errs = append(errs, cloud.NodeGroups.Create(tx, g))
		}
		for _, m := range want.Machines {
			errs = append(errs, cloud.Machines.Create(tx, m))
		}
		bootstrap := cluster.Bootstrap{Done: true, Adopted: slots}
		return errors.Join(append(errs, cluster.BootstrapRecord.Write(tx, want.Tenant.UID, bootstrap), save(tx, want.Snapshot))...)
	})
	if err != nil {
		t.Fatal(err)
	}
	s, err := cluster.Load(t.Context(), r.Store, "prod")
	if err != nil {
		t.Fatal(err)
	}
	if blockers, err := r.Prepare(t.Context(), s); err != nil || len(blockers) != 2 {
		t.Errorf("Prepare = %v, %v; want two of the three removals to wait", blockers, err)
	}
}
