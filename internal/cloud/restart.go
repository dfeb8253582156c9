package cloud

import (
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// RestartQueueTimeout bounds the wait of a restart for the disruption lock, for maxUnavailable, for
// health checks, or for a blocked drain.
const RestartQueueTimeout = time.Hour

// NewRestart returns a request to restart m. The request records the machine's last observed boot ID,
// which identifies the boot that it is meant to end.
func NewRestart(m *Machine, id string, now time.Time) *cloudv1.Restart {
	r := &cloudv1.Restart{ID: id, RequestedAt: now.UTC().Truncate(time.Second), BootID: m.Status.BootID}
	if last := m.Spec.Restart; last != nil && last.FailedAt == nil && last.BootID == r.BootID {
		r.BootID = "" // the status is stale: the previous restart already ended that boot
	}
	return r
}

// CheckRestart returns [ErrRefused] if the machine is unconfigured, or being removed or updated.
func CheckRestart(m *Machine) error {
	switch {
	case m.Deleting() || m.Status.Stage == cloudv1.StageRemoving:
		return Refusedf("machine %s is being removed", DisplayName(m))
	case m.Status.Stage == cloudv1.StageUpdating:
		return Refusedf("machine %s is being updated; wait for the update to finish", DisplayName(m))
	case m.Status.Maintenance || m.Status.Role == "":
		return Refusedf("machine %s cannot be restarted because it has no configuration yet", DisplayName(m))
	}
	return nil
}
