package allocate

import (
	"testing"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

func TestNextScheduling(t *testing.T) {
	const all, workers = cloudv1.SchedulingAll, cloudv1.SchedulingWorkers
	for name, test := range map[string]struct {
		running    bool
		workers    int
		from, want cloudv1.Scheduling
	}{
		"new without workers":          {want: all},
		"workers before the bootstrap": {workers: 1, from: all, want: workers},
		"first worker":                 {running: true, workers: 1, from: all, want: all},
		"last worker":                  {running: true, from: workers, want: all},
		"imported without workers":     {running: true},
		"imported with workers":        {running: true, workers: 1, want: workers},
	} {
		s := &cluster.Snapshot{Tenant: &cloud.Tenant{}, Bootstrap: cluster.Bootstrap{Done: test.running}}
		s.Tenant.Status.Scheduling = test.from
		for role, count := range map[cloudv1.Role]int{cloudv1.RoleControlPlane: 1, cloudv1.RoleWorker: test.workers} {
			g := &cloud.NodeGroup{Spec: cloudv1.NodeGroupSpec{Count: count}}
			g.Labels = map[string]string{cloudv1.LabelRole: string(role)}
			s.Groups = append(s.Groups, g)
		}
		if got := nextScheduling(s); got != test.want {
			t.Errorf("%s: got %q, want %q", name, got, test.want)
		}
	}
}
