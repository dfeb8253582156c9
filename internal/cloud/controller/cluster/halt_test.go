package cluster_test

import (
	"testing"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/cluster/clustertest"
)

func TestHealthHalt(t *testing.T) {
	type builder = clustertest.Builder
	for name, c := range map[string]struct {
		change       func(builder) // made after the restart of w-0 has halted
		gated, halts bool
	}{
		"nothing":                {func(builder) {}, true, true},
		"the checks are dropped": {func(s builder) { s.Tenant.Spec.HealthChecks = nil }, false, false},
		"the drain has begun":    {func(s builder) { s.At("w-0").Status.Drain = &cloudv1.Drain{Phase: cloudv1.DrainEvicting} }, false, false},
		"the machine fails":      {func(s builder) { s.At("w-0").Status.Ready = false }, false, false},
		"another restart":        {func(s builder) { s.At("w-0").Spec.Restart.ID = "b" }, true, false},
		"a removal":              {func(s builder) { s.Removing("w-0") }, true, false},
		"a committed removal":    {func(s builder) { s.Removing("w-0").Removals.Entries[0].Committed = true }, false, false},
	} {
		s := clustertest.New().With("cp", cloudv1.RoleControlPlane, 1, 0).With("w", cloudv1.RoleWorker, 1, 0)
		s.Bootstrap.Done = true
		s.Apply.Slots = []string{"cp-0", "w-0"}
		s.Tenant.Spec.HealthChecks = []cloudv1.HealthCheck{{Name: "storage"}}
		m := s.At("w-0")
		m.Spec.Restart = &cloudv1.Restart{ID: "a"}
		failing := &cluster.Hold{Reason: cloudv1.HaltHealthCheckFailed, Subjects: []string{"storage"}}
		first := failing.Continue(nil, clustertest.Now, time.Minute)
		s.HealthHolds = cluster.HealthHolds{s.GatedRequest(m): failing.Continue(first, clustertest.Now.Add(time.Minute), time.Minute)}
		c.change(s)
		if request, halts := s.GatedRequest(m), s.Halts(); (request != "") != c.gated || (len(halts) > 0) != c.halts {
			t.Errorf("%s: request = %q, halts = %v; want it gated: %t, halted: %t", name, request, halts, c.gated, c.halts)
		}
	}
}
