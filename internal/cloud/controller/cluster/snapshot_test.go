package cluster_test

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/kernel/store"
)

func TestFreeSlots(t *testing.T) {
	w := cloudv1.RoleWorker
	for name, c := range map[string]struct {
		tenant clustertest.Builder
		want   []string
	}{
		"empty":                  {clustertest.New().With("w", w, 3), []string{"w-0", "w-1", "w-2"}},
		"gap":                    {clustertest.New().With("w", w, 3, 0, 2), []string{"w-1"}},
		"full":                   {clustertest.New().With("w", w, 2, 0, 2), nil},
		"occupied until removed": {clustertest.New().With("w", w, 2, 0, 1).Removing("w-0"), []string{"w-2"}},
	} {
		t.Run(name, func(t *testing.T) {
			if d := cmp.Diff(c.want, c.tenant.FreeSlots(c.tenant.Groups[0])); d != "" {
				t.Errorf("slots (-want +got):\n%s", d)
			}
		})
	}
}

func TestInputs(t *testing.T) {
	s := clustertest.Full()
	seen := map[string]bool{s.Inputs(): true}
	s.Tenant.Revision++
	s.Tenant.Status.Ready = true
	if !seen[s.Inputs()] {
		t.Error("a status update changed the digest")
	}
	for i, change := range []func(){
		func() { s.Tenant.Generation++ },
		func() { s.Groups[0].Generation++ },
		func() { s.Groups[0].Annotations = map[string]string{cloudv1.AnnotationReplaceMachines: "true"} },
		func() { s.Groups[1].DeletionTimestamp = &clustertest.Now },
		func() { s.Groups = s.Groups[:1] },
		func() { s.Patches = []*cloud.ConfigPatch{{}} },
		func() { s.Patches[0].Generation++ },
		func() { s.Patches[0].UID = "recreated" },
		func() { s.Patches[0].DeletionTimestamp = &clustertest.Now },
		func() { s.Restore = &cloud.EtcdRestore{} },
		func() { s.Bootstrap.RestoreUID = "restore" },
		func() { s.Restore = nil },
	} {
		if change(); seen[s.Inputs()] {
			t.Errorf("change %d did not change the digest", i)
		}
		seen[s.Inputs()] = true
	}
}

func TestPopulatedKey(t *testing.T) {
	for name, c := range map[string]struct {
		event  store.EventType
		status cloudv1.TenantStatus
		wakes  bool
	}{
		"empty":         {store.Modified, cloudv1.TenantStatus{}, false},
		"deleted":       {store.Deleted, cloudv1.TenantStatus{}, true},
		"machines":      {store.Modified, cloudv1.TenantStatus{Machines: cloudv1.MachineCounts{Total: 1}}, true},
		"load balancer": {store.Added, cloudv1.TenantStatus{LoadBalancerAddress: "192.0.2.1"}, true},
	} {
		object, err := cloud.Tenants.Encode(&cloud.Tenant{Status: c.status})
		if err != nil {
			t.Fatal(err)
		}
		if keys := cluster.PopulatedKey(store.Event{Type: c.event, Object: object}); (len(keys) > 0) != c.wakes {
			t.Errorf("%s: got keys %q, want a wake: %t", name, keys, c.wakes)
		}
	}
}
