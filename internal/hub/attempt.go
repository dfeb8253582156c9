package hub

import (
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// RedeliverAfter is how long the hub waits for an acknowledgment before it resends a command.
const RedeliverAfter = 2 * time.Second

// inFlight reports whether the attempt may have reached its node and has no known outcome.
func (a *Attempt) inFlight() bool {
	return a != nil && (a.State == hubv1.AttemptDispatched || a.State == hubv1.AttemptAcknowledged || a.State == hubv1.AttemptAmbiguous)
}

func (a *Attempt) ambiguous() bool { return a != nil && a.State == hubv1.AttemptAmbiguous }

// Expired reports whether the attempt is active and its lease has expired.
func (a *Attempt) Expired(now time.Time) bool {
	return a.Active() && due(now, a.LeaseExpiresAt, AckLease)
}

// acknowledge marks the attempt as acknowledged and renews its lease.
func (a *Attempt) acknowledge(now time.Time) {
	a.State = hubv1.AttemptAcknowledged
	if a.AcknowledgedAt == nil {
		a.AcknowledgedAt = &now
	}
	a.LeaseExpiresAt = now.Add(AckLease)
}

func (a *Attempt) finish(s hubv1.AttemptState, now time.Time, result *hubv1.Failure) {
	a.State = s
	a.Result = result
	a.FinishedAt = &now
}
