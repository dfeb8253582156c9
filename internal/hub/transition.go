package hub

import (
	"fmt"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/kernel/retry"
)

// Messages from agents can be late, duplicated or reordered, so a transition that does not apply is
// a no-op. Transitions that return a bool report whether they changed the intent.

// Dispatchable reports whether a new attempt is due.
func (i *Intent) Dispatchable(now time.Time) bool {
	if i.AwaitingReportSince != nil || i.Attempt.Active() {
		return false
	}
	switch i.State {
	case hubv1.IntentAccepted:
		return true
	case hubv1.IntentRetrying:
		return i.Retry.NextAt == nil || due(now, *i.Retry.NextAt, RetryMax)
	}
	return false
}

// due reports whether a stored deadline has passed. A deadline more than maxDelay away means that
// the clock was set back; it counts as due so that the wait stays bounded.
func due(now, at time.Time, maxDelay time.Duration) bool {
	return !now.Before(at) || at.Sub(now) > maxDelay
}

// Redeliverable reports whether the unacknowledged attempt should be resent to boot.
func (i *Intent) Redeliverable(now time.Time, boot string) bool {
	a := i.Attempt
	unacknowledged := a != nil && a.State == hubv1.AttemptDispatched
	if !i.InProgress() || !unacknowledged || a.Boot != boot {
		return false
	}
	return now.Before(a.LeaseExpiresAt) && !now.Before(a.DispatchedAt.Add(RedeliverAfter))
}

// Dispatch starts a new attempt. The intent must be [Intent.Dispatchable].
func (i *Intent) Dispatch(now time.Time, attemptID string, boot Boot) {
	i.Attempt = &Attempt{ID: attemptID, State: hubv1.AttemptDispatched, DispatchedAt: &now, LeaseExpiresAt: now.Add(DispatchLease), Boot: boot.ID}
	i.Attempts++
	i.State = hubv1.IntentConverging
	i.Retry.NextAt = nil
	i.UpdatedAt = now
}

// Acknowledge records that the node has stored the command. An ambiguous attempt stays ambiguous.
func (i *Intent) Acknowledge(now time.Time) bool {
	a := i.Attempt
	switch {
	case a == nil:
		return false
	case a.State == hubv1.AttemptDispatched || a.State == hubv1.AttemptAcknowledged:
		a.acknowledge(now)
	case a.State == hubv1.AttemptAmbiguous && a.AcknowledgedAt == nil:
		a.AcknowledgedAt = &now
	default:
		return false
	}
	i.UpdatedAt = now
	return true
}

// Succeed records that the attempt succeeded. Only [Intent.Observe] can make the intent converge,
// so a full report is requested if the node has not yet reported this generation.
func (i *Intent) Succeed(now time.Time) bool {
	if !i.Attempt.inFlight() {
		return false
	}
	i.Attempt.finish(hubv1.AttemptSucceeded, now, nil)
	i.UpdatedAt = now
	if i.InProgress() {
		i.State = hubv1.IntentConverging
		i.Failure = nil
		i.AwaitingReportSince = nil
		i.Retry.NextAt = nil
		if i.Observed == nil || i.Observed.Generation < i.Generation {
			i.AwaitingReportSince = &now
		}
	}
	return true
}

// Fail records that the attempt failed. jitter, in [0, 1), randomizes the retry delay.
func (i *Intent) Fail(now time.Time, f hubv1.Failure, jitter float64) bool {
	if !i.Attempt.inFlight() {
		return false
	}
	if f.Class == hubv1.ClassAmbiguous {
		return i.markAmbiguous(now, f)
	}
	i.Attempt.finish(hubv1.AttemptFailed, now, &f)
	i.UpdatedAt = now
	if i.InProgress() {
		i.AwaitingReportSince = nil
		i.retryOrBlock(now, f, jitter)
	}
	return true
}

// retryOrBlock schedules a retry, or blocks the intent if f needs operator action or the retry budget
// is exhausted. Failures of class NodeUnavailable do not count against the budget.
func (i *Intent) retryOrBlock(now time.Time, f hubv1.Failure, jitter float64) {
	if f.Class.Blocks() {
		i.block(now, f)
		return
	}
	tries := i.Attempts
	if f.Class != hubv1.ClassNodeUnavailable {
		i.Retry.Count++
		tries = i.Retry.Count
		if i.Retry.Count >= i.Retry.Budget {
			i.block(now, hubv1.Failure{
				Class:   f.Class,
				Code:    "retry_budget_exhausted",
				Message: fmt.Sprintf("retry budget exhausted after %d attempts; last error: %s", i.Retry.Count, f.Message),
			})
			return
		}
	}
	next := now.Add(RetryDelay(tries, jitter))
	i.State = hubv1.IntentRetrying
	i.Failure = &f
	i.Retry.NextAt = &next
}

// RetryDelay returns the delay after the nth failure, between [RetryMin] and [RetryMax]. The base
// delay doubles with each failure, and jitter, in [0, 1), adds that fraction of it.
func RetryDelay(n int, jitter float64) time.Duration {
	base := retry.Delay(n, RetryMin, RetryMax/2)
	fraction := max(0, min(jitter, 1))
	return base + time.Duration(fraction*float64(base))
}

// Expire marks the attempt as ambiguous if its lease has expired.
func (i *Intent) Expire(now time.Time) bool {
	if !i.Attempt.Expired(now) {
		return false
	}
	return i.markAmbiguous(now, hubv1.Failure{
		Class:   hubv1.ClassAmbiguous,
		Code:    "lease_expired",
		Message: "timed out waiting for the node; its next full report will determine the outcome",
	})
}

func (i *Intent) markAmbiguous(now time.Time, f hubv1.Failure) bool {
	if i.Attempt.State == hubv1.AttemptAmbiguous {
		return false
	}
	i.Attempt.finish(hubv1.AttemptAmbiguous, now, &f)
	i.UpdatedAt = now
	if i.InProgress() {
		i.State = hubv1.IntentConverging
		i.Failure = &f
		i.AwaitingReportSince = &now
	}
	return true
}

// Cancel cancels the intent. It returns a [TerminalError] if the intent has already ended.
func (i *Intent) Cancel(now time.Time) error {
	if i.Ended() {
		return &TerminalError{IntentID: i.ID, State: i.State}
	}
	i.end(hubv1.IntentCanceled, now)
	return nil
}

// Supersede ends the intent because a newer generation was declared.
func (i *Intent) Supersede(now time.Time) bool {
	if i.Ended() {
		return false
	}
	i.end(hubv1.IntentSuperseded, now)
	return true
}

// end moves the intent to a final state. A dispatched attempt keeps its lease and may still finish.
func (i *Intent) end(s hubv1.IntentState, now time.Time) {
	i.State = s
	i.FinishedAt = &now
	i.UpdatedAt = now
	i.AwaitingReportSince = nil
	i.Retry.NextAt = nil
}

// Abandon ends the intent and its attempt because the node was deleted.
func (i *Intent) Abandon(now time.Time) bool {
	changed := false
	if i.Attempt.Active() {
		i.Attempt.finish(hubv1.AttemptAmbiguous, now, &hubv1.Failure{
			Class:   hubv1.ClassNodeUnavailable,
			Code:    "node_deleted",
			Message: "the node was deleted",
		})
		changed = true
	}
	if !i.Ended() {
		i.end(hubv1.IntentCanceled, now)
		changed = true
	}
	if changed {
		i.UpdatedAt = now
	}
	return changed
}

// HandleReenrollment blocks an unconfirmed restart when the node enrolls with a new key. The
// previous agent may have run it, and it must not run twice.
func (i *Intent) HandleReenrollment(now time.Time) bool {
	if !i.InProgress() || i.Desired.ActionID == "" || i.ActionDone || i.Attempts == 0 {
		return false
	}
	if i.Attempt.Active() {
		i.Attempt.finish(hubv1.AttemptAmbiguous, now, &hubv1.Failure{
			Class:   hubv1.ClassAmbiguous,
			Code:    "node_reenrolled",
			Message: "node was re-enrolled with a different key",
		})
	}
	i.block(now, failureInterrupted)
	return true
}

func (i *Intent) block(now time.Time, f hubv1.Failure) {
	i.State = hubv1.IntentBlocked
	i.Failure = &f
	i.UpdatedAt = now
	i.AwaitingReportSince = nil
	i.Retry.NextAt = nil
	i.FinishedAt = nil
}

// CodeActionInterrupted is the failure code for a restart whose outcome is unknown.
const CodeActionInterrupted = "action_interrupted"

var failureInterrupted = hubv1.Failure{
	Class:   hubv1.ClassPermanent,
	Code:    CodeActionInterrupted,
	Message: "the outcome of the restart is unknown and it will not be retried; request a new restart",
}
