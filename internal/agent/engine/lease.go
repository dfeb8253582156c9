package engine

import "time"

// LeaseGrace is how long before the end of its lease a run begins to drain.
const LeaseGrace = 5 * time.Second

// LeasedRun is implemented by the runs of engines that support [Spec.Lease]. Times are measured from the
// boot of the machine, and include any time for which it was suspended.
type LeasedRun interface {
	// Lease returns the time by which the run's processes are killed, or 0 if there is none.
	Lease() time.Duration
	// ExtendLease postpones that time, unless the run has no lease or is already draining because of it.
	ExtendLease(until time.Duration)
}
