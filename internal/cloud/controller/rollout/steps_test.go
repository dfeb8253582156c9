package rollout

import (
	"errors"
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/apply/applytest"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/testkit"
)

func TestStepRequiresCurrentInputs(t *testing.T) {
	u := &Updater{Store: testkit.Store(t, cloud.Kinds()...)}
	s := clustertest.New().With("w", cloudv1.RoleWorker, 1, 0).Snapshot
	s.Apply.Slots = []string{"w-0"}
	err := u.Store.Update(t.Context(), func(tx store.Tx) error {
		return errors.Join(cloud.Tenants.Create(tx, s.Tenant), cloud.NodeGroups.Create(tx, s.Groups[0]),
			cloud.Machines.Create(tx, s.Machines[0]), applytest.WriteRecord(tx, s.Apply))
	})
	if err != nil {
		t.Fatal(err)
	}
	r := u.newState(s, s.Machines, nil)

	s.Patches = []*cloud.ConfigPatch{{}} // deleted since the snapshot was read
	if started, err := u.record(t.Context(), s, r, decision{start: r.nodes}); err != nil || len(started) != 0 {
		t.Errorf("stale inputs: started %d steps, error %v; want 0", len(started), err)
	}
	s.Patches = nil
	if started, err := u.record(t.Context(), s, r, decision{start: r.nodes}); err != nil || len(started) != 1 {
		t.Errorf("current inputs: started %d steps, error %v; want 1", len(started), err)
	}
}
