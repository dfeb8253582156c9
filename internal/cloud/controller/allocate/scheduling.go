package allocate

import (
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
)

// nextScheduling decides which machines run pods by default.
func nextScheduling(s *cluster.Snapshot) cloudv1.Scheduling {
	current := s.Tenant.Status.Scheduling
	running := s.Bootstrap.Done || s.Restore != nil
	hasWorkers := len(s.Machines) > len(s.ControlPlane())
	switch {
	case s.Desired(cloudv1.RoleControlPlane) == 0:
		return current
	case running && current == cloudv1.SchedulingAll:
		// A taint would strand the pods that have volumes on the control plane at their next restart.
		return current
	case s.Desired(cloudv1.RoleWorker) > 0:
		return cloudv1.SchedulingWorkers
	case running && current == "" && !hasWorkers:
		return current // It was imported without workers, and an import changes nothing.
	}
	return cloudv1.SchedulingAll
}
