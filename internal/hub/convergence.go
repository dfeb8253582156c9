package hub

import (
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// Convergence is the result of [Converge].
type Convergence struct {
	State hubv1.ConvergenceState `json:"state"`
	// Reason is empty, a hubv1 Reason constant, a failure code or the observed state.
	Reason string `json:"reason,omitempty"`
	// Since is when State last changed.
	Since time.Time `json:"since"`
}

// Converge compares a stream's observed state with its current intent. Either may be nil. The
// result keeps previous.Since if the state is unchanged.
func Converge(o *hubv1.Observed, intent *Intent, p hubv1.Presence, now time.Time, previous Convergence) Convergence {
	c := Convergence{Since: now}
	c.State, c.Reason = compare(o, intent, p)
	if c.State == previous.State {
		c.Since = previous.Since
	}
	return c
}

func compare(o *hubv1.Observed, intent *Intent, p hubv1.Presence) (hubv1.ConvergenceState, string) {
	switch {
	case intent == nil:
		return hubv1.ConvergenceUnknown, hubv1.ReasonNoDesired
	case Satisfies(&intent.Desired, o, intent.ActionDone):
		if p != hubv1.PresenceOnline {
			return hubv1.ConvergenceUnknown, hubv1.ReasonNodeOffline
		}
		return hubv1.ConvergenceInSync, ""
	case intent.unhealthy(o):
		return hubv1.ConvergenceDegraded, o.Failure.Code
	}
	switch intent.State {
	case hubv1.IntentBlocked:
		return hubv1.ConvergenceBlocked, failureCode(intent.Failure)
	case hubv1.IntentCanceled, hubv1.IntentSuperseded:
		return hubv1.ConvergenceBlocked, hubv1.ReasonCanceled
	case hubv1.IntentRetrying:
		return hubv1.ConvergenceDegraded, failureCode(intent.Failure)
	case hubv1.IntentConverged:
		return hubv1.ConvergenceDegraded, degradedReason(o)
	}
	return compareInProgress(o, intent, p)
}

// compareInProgress handles intents that are accepted or converging.
func compareInProgress(o *hubv1.Observed, intent *Intent, p hubv1.Presence) (hubv1.ConvergenceState, string) {
	offline := p != hubv1.PresenceOnline
	switch {
	case intent.AwaitingReportSince != nil && intent.Attempt.ambiguous():
		return hubv1.ConvergenceDegraded, hubv1.ReasonAmbiguous
	case intent.Attempt.Active() && offline:
		return hubv1.ConvergenceApplying, hubv1.ReasonNodeOffline
	case intent.Attempt.Active():
		return hubv1.ConvergenceApplying, ""
	case offline && o == nil:
		return hubv1.ConvergencePending, hubv1.ReasonNeverObserved
	case offline:
		return hubv1.ConvergencePending, hubv1.ReasonNodeOffline
	case intent.State == hubv1.IntentAccepted:
		return hubv1.ConvergencePending, ""
	case o != nil && o.Generation == intent.Generation && o.Settled() && o.Failure != nil:
		return hubv1.ConvergenceDegraded, degradedReason(o)
	}
	// The node has accepted the generation and is working on it.
	return hubv1.ConvergenceApplying, ""
}

func failureCode(f *hubv1.Failure) string {
	if f == nil {
		return ""
	}
	return f.Code
}

func degradedReason(o *hubv1.Observed) string {
	switch {
	case o == nil:
		return hubv1.ReasonNeverObserved
	case o.Settled() && o.Failure != nil:
		return o.Failure.Code
	}
	return string(o.State)
}
