package removal

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/apply"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
	"freehold.dev/freehold/internal/cloud/provider"
)

func TestUntrackedInstanceKeepsGroup(t *testing.T) {
	s := clustertest.InCloud(clustertest.New().With("w", cloudv1.RoleWorker, 1))
	s.Groups[0].DeletionTimestamp, s.Groups[0].Finalizers = &clustertest.Now, []string{cloudv1.FinalizerMachines}
	r := Remover{Modules: provider.Default()}
	if len(r.drainedGroups(s.Snapshot)) != 1 {
		t.Error("an empty group is not drained")
	}
	s.Apply.State = &apply.StateInfo{Version: 1}
	s.Apply.DirtySlots = []string{"w-0"}
	if len(r.drainedGroups(s.Snapshot)) != 0 {
		t.Error("a group that may have an untracked instance is drained")
	}
}

func TestOnlyDestroyedTenantAbandonsAllVMs(t *testing.T) {
	s := clustertest.New().Snapshot
	vms := cluster.VMs{{Name: "up"}, {Name: "down", Unobserved: true}}
	if got := strandedVMs(s, vms); len(got) != 0 {
		t.Errorf("a running tenant abandons %v", got)
	}
	s.Tenant.DeletionTimestamp = &clustertest.Now
	if got := strandedVMs(s, vms); len(got) != 1 || got[0].VM != "down" {
		t.Errorf("a deleted tenant abandons %v", got)
	}
	s.Tenant.Annotations = map[string]string{cloudv1.AnnotationKeepCluster: "true"}
	if got := strandedVMs(s, vms); len(got) != 0 {
		t.Errorf("a tenant that keeps its cluster abandons %v", got)
	}
}
