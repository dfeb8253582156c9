package cloud

import "time"

// Restart is a request to reboot a machine, and its progress. A machine whose boot ID differs from
// BootID has already rebooted, which makes the request idempotent.
type Restart struct {
	ID          string     `json:"id" doc:"Identifies the request."`
	RequestedAt time.Time  `json:"requestedAt" doc:"When the restart was requested."`
	BootID      string     `json:"bootId,omitempty" doc:"The boot ID before the restart; empty until it is known."`
	StartedAt   *time.Time `json:"startedAt,omitempty" doc:"When the reboot was initiated; unset while the restart is queued."`
	FinishedAt  *time.Time `json:"finishedAt,omitempty" doc:"When the machine became ready again."`
	FailedAt    *time.Time `json:"failedAt,omitempty" doc:"When the restart failed. Failed restarts are not retried."`
	Message     string     `json:"message,omitempty" doc:"What the restart is waiting for, or why it failed."`
}

// Pending reports whether the restart has neither finished nor failed. r may be nil.
func (r *Restart) Pending() bool { return r != nil && r.FinishedAt == nil && r.FailedAt == nil }

// InProgress reports whether the restart is pending and the reboot command may have been sent.
func (r *Restart) InProgress() bool { return r.Pending() && r.StartedAt != nil }

// EndsBoot reports whether the restart is pending and will reboot a machine whose current boot ID is
// bootID, in which case another request would be redundant. An unknown (empty) boot ID on either side
// counts as a match.
func (r *Restart) EndsBoot(bootID string) bool {
	return r.Pending() && (r.BootID == "" || bootID == "" || r.BootID == bootID)
}
