package hub

import (
	"fmt"
	"slices"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
)

// ReportInfo describes the report that carried an observation.
type ReportInfo struct {
	// Boot is the ID of the reporting boot.
	Boot string
	// Full is set if the report lists every stream on the node.
	Full bool
	// Foreign is the stream's [StreamSpec.Foreign].
	Foreign bool
	// Jitter, in [0, 1), randomizes any resulting retry delay.
	Jitter float64
}

// Satisfies reports whether o shows that d has been reached and, if d is running, that the stream
// has no failure. actionDone means that an earlier report confirmed the restart.
func Satisfies(d *hubv1.Desired, o *hubv1.Observed, actionDone bool) bool {
	return matches(d, o, actionDone) && (d.State != hubv1.StateRunning || o.Failure == nil)
}

// unhealthy reports whether o matches the intent, but has a failure that can clear by itself.
func (i *Intent) unhealthy(o *hubv1.Observed) bool {
	return matches(&i.Desired, o, i.ActionDone) && o.Failure != nil && !o.Failure.Class.Blocks()
}

// matches is like Satisfies, but ignores failures. Config versions of absent streams are not
// compared.
func matches(d *hubv1.Desired, o *hubv1.Observed, actionDone bool) bool {
	if d == nil || o == nil || o.Generation != d.Generation || hasOtherTarget(d, o) {
		return false
	}
	jobCompleted := d.State == hubv1.StateRunning && o.State == hubv1.StateCompleted
	if o.State != d.State && !jobCompleted {
		return false
	}
	if d.State == hubv1.StateRunning && o.Leased != d.Leased {
		return false
	}
	if d.State != hubv1.StateAbsent && !sameConfig(d, o) {
		return false
	}
	return d.ActionID == "" || actionDone || slices.Contains(o.CompletedActions, d.ActionID)
}

// hasOtherTarget reports whether o names a target other than d. Within one generation, that happens
// if the hub has reused the number, typically after a restore from a backup.
func hasOtherTarget(d *hubv1.Desired, o *hubv1.Observed) bool {
	if d.State == hubv1.StateAbsent && o.Target.State == hubv1.StateAbsent {
		return false
	}
	desired := hubv1.StreamTarget{State: d.State, ConfigVersion: d.ConfigVersion, ConfigDigest: d.ConfigDigest}
	return o.Target != (hubv1.StreamTarget{}) && o.Target != desired
}

// sameConfig reports whether d and o have the same config version. It also compares the digests,
// because a hub restored from a backup reuses version names.
func sameConfig(d *hubv1.Desired, o *hubv1.Observed) bool {
	digestUnknown := d.ConfigDigest == "" || o.ConfigDigest == ""
	return o.ConfigVersion == d.ConfigVersion && (digestUnknown || o.ConfigDigest == d.ConfigDigest)
}

// Observe applies an observation to the stream's current intent and reports whether the intent
// changed. It must not be called on the intents of earlier generations.
func (i *Intent) Observe(now time.Time, o *hubv1.Observed, report ReportInfo) bool {
	previous := i.Observed
	changed := i.recordObserved(now, o)
	switch {
	case i.State == hubv1.IntentSuperseded || i.State == hubv1.IntentCanceled:
		return changed
	case Satisfies(&i.Desired, o, i.ActionDone):
		return i.converge(now) || changed
	case o.Generation > i.Generation || report.Foreign:
		return i.observeAhead(now, o) || changed
	case o.Generation == i.Generation:
		return i.observeCurrent(now, previous, o, report) || changed
	default:
		return i.observeBehind(now, report) || changed
	}
}

func (i *Intent) recordObserved(now time.Time, o *hubv1.Observed) bool {
	changed := false
	if i.Observed == nil || !i.Observed.Same(o) {
		copied := *o
		i.Observed = &copied
		changed = true
	}
	if id := i.Desired.ActionID; id != "" && !i.ActionDone && slices.Contains(o.CompletedActions, id) {
		i.ActionDone = true
		changed = true
	}
	if changed {
		i.UpdatedAt = now
	}
	return changed
}

func (i *Intent) converge(now time.Time) bool {
	if i.Attempt.inFlight() {
		i.Attempt.finish(hubv1.AttemptSucceeded, now, nil)
	} else if i.State == hubv1.IntentConverged {
		return false
	}
	if i.State != hubv1.IntentConverged {
		i.State, i.FinishedAt = hubv1.IntentConverged, &now
	}
	i.Failure = nil
	i.AwaitingReportSince = nil
	i.Retry.NextAt = nil
	i.UpdatedAt = now
	return true
}

// observeAhead handles a node at a generation that the hub has no record of, typically after a
// restore from a backup. Only a new write, which skips past that generation, resolves this.
func (i *Intent) observeAhead(now time.Time, o *hubv1.Observed) bool {
	if i.blockedBy(CodeNodeAhead) {
		return false
	}
	cause := "node has the streams of an enrollment that the hub has no record of"
	if o.Generation > i.Generation {
		cause = fmt.Sprintf("node is at generation %d, ahead of the hub's generation %d", o.Generation, i.Generation)
	}
	i.block(now, hubv1.Failure{
		Class: hubv1.ClassIncompatible, Code: CodeNodeAhead,
		Message: cause + `; set the desired state again, or see "freehold get differences"`,
	})
	return true
}

// CodeNodeAhead is the failure code for a node that has a newer generation or enrollment than the hub.
const CodeNodeAhead = "node_ahead"

// NeedsNewGeneration reports whether a failure code means that the node has already used the intent's
// generation, so that declaring the same state again resolves it.
func NeedsNewGeneration(code string) bool {
	return code == CodeNodeAhead || code == hubv1.CodeGenerationConflict
}

// observeCurrent handles a node that has accepted the generation but is not in the desired state.
func (i *Intent) observeCurrent(now time.Time, previous, o *hubv1.Observed, report ReportInfo) bool {
	if f := i.blockingFailure(o); f != nil {
		if i.State == hubv1.IntentBlocked && sameFailure(i.Failure, f) {
			return false
		}
		i.block(now, *f)
		return true
	}
	if i.State == hubv1.IntentConverged {
		if !o.Settled() || o.Failure != nil {
			// The agent restarts or reconnects the stream by itself.
			return false
		}
		// The stream has settled in another state and reports no failure. Send the command again, so
		// that the node either applies it or says why it cannot.
		i.reopen(now)
		return true
	}
	changed := false
	if i.failureCleared(previous, o) {
		// The node carries on by itself, and another attempt would not help.
		i.State = hubv1.IntentConverging
		i.Failure = nil
		i.Retry.NextAt = nil
		changed = true
	}
	// The node has this generation, which counts as an acknowledgment of the attempt.
	switch a := i.Attempt; {
	case a == nil:
	case a.State == hubv1.AttemptDispatched:
		a.acknowledge(now)
		changed = true
	case a.State == hubv1.AttemptAmbiguous && a.AcknowledgedAt == nil:
		a.AcknowledgedAt = &now
		changed = true
	}
	// A full report of a settled stream resolves an ambiguous attempt.
	resolved := i.AwaitingReportSince != nil && i.Attempt.ambiguous() && report.Full && o.Settled()
	if i.AwaitingReportSince != nil && (resolved || !i.Attempt.ambiguous()) {
		i.AwaitingReportSince = nil
		i.Failure = nil
		changed = true
	}
	leftToAgent := i.State == hubv1.IntentConverging && !i.Attempt.Active()
	if leftToAgent && o.Settled() && o.Failure != nil && !sameFailure(i.Failure, o.Failure) {
		i.Failure = new(*o.Failure)
		changed = true
	}
	if resolved && i.State == hubv1.IntentConverging {
		// The result of the attempt was lost. Send the command again to get one.
		const wasAcknowledged = true
		i.requeue(now, wasAcknowledged)
	}
	if changed {
		i.UpdatedAt = now
	}
	return changed
}

// failureCleared reports whether the node got past the failure for which the intent is blocked or
// retrying: it now runs the target, or it no longer reports the failure.
func (i *Intent) failureCleared(previous, o *hubv1.Observed) bool {
	if i.State != hubv1.IntentBlocked {
		return i.State == hubv1.IntentRetrying && i.unhealthy(o)
	}
	if i.unhealthy(o) {
		return true
	}
	wasReported := previous != nil && previous.Generation == i.Generation && sameFailure(previous.Failure, i.Failure)
	return wasReported && blocks(i.Failure) && !blocks(o.Failure)
}

// sameFailure reports whether a and b are both set and are equal.
func sameFailure(a, b *hubv1.Failure) bool { return a != nil && b != nil && *a == *b }

// blocks reports whether f is set and needs operator action.
func blocks(f *hubv1.Failure) bool { return f != nil && f.Class.Blocks() }

// blockedBy reports whether the intent is blocked by a failure with the given code.
func (i *Intent) blockedBy(code string) bool {
	return i.State == hubv1.IntentBlocked && failureCode(i.Failure) == code
}

// blockingFailure returns the failure that should block the intent, or nil. o must be an observation
// of the current generation. An observed failure may predate an active attempt, so it counts only
// after the attempt has ended.
func (i *Intent) blockingFailure(o *hubv1.Observed) *hubv1.Failure {
	if conflict := i.generationConflict(o); conflict != nil {
		return conflict
	}
	// A fallback counts even while the old version is still starting, because a retry would undo it.
	final := o.Settled() || failureCode(o.Failure) == hubv1.CodeFellBack
	if blocks(o.Failure) && final && !i.Attempt.Active() {
		return o.Failure
	}
	if i.actionPending() && slices.Contains(o.InterruptedActions, i.Desired.ActionID) {
		return &failureInterrupted
	}
	return nil
}

// generationConflict returns a failure if the node has accepted a different command under the
// intent's generation. In that case, o describes that command and not the intent.
func (i *Intent) generationConflict(o *hubv1.Observed) *hubv1.Failure {
	if hasOtherTarget(&i.Desired, o) {
		return &hubv1.Failure{Class: hubv1.ClassIncompatible, Code: hubv1.CodeGenerationConflict, Message: fmt.Sprintf(
			"node has already accepted generation %d with a different spec; set the desired state again", o.Generation)}
	}
	// The reported target omits the action ID. If only that differs, the conflict shows when the node
	// rejects the command.
	if a := i.Attempt; a != nil && failureCode(a.Result) == hubv1.CodeGenerationConflict {
		return a.Result
	}
	return nil
}

// observeBehind handles a node that does not have the generation.
func (i *Intent) observeBehind(now time.Time, report ReportInfo) bool {
	a := i.Attempt
	switch {
	case i.State == hubv1.IntentConverged:
		// The node lost its state. Start over with a fresh retry budget.
		i.Retry.Count = 0
		i.reopen(now)
	case i.blockedBy(CodeNodeAhead) || (i.blockedBy(hubv1.CodeGenerationConflict) && report.Full):
		// The node lost its state, so the generation is free again. After a conflict, only a full
		// report proves that: the stored observation may be older than the rejected command.
		i.reopen(now)
	case i.State != hubv1.IntentConverging:
		return false
	case a.Active():
		if !report.Full || a.Boot == report.Boot {
			// The report may predate the command.
			return false
		}
		a.finish(hubv1.AttemptFailed, now, &hubv1.Failure{
			Class:   hubv1.ClassNodeUnavailable,
			Code:    "node_restarted",
			Message: "agent restarted before it accepted the command",
		})
		i.requeue(now, a.AcknowledgedAt != nil)
	case !report.Full:
		return false
	case a != nil && a.State == hubv1.AttemptSucceeded:
		i.AwaitingReportSince = nil
		if i.actionPending() {
			i.block(now, failureInterrupted)
			break
		}
		i.retryOrBlock(now, hubv1.Failure{
			Class:   hubv1.ClassTransient,
			Code:    "generation_lost",
			Message: "node reported success, but its next full report did not include this generation",
		}, report.Jitter)
	default:
		i.requeue(now, a != nil && a.AcknowledgedAt != nil)
	}
	i.UpdatedAt = now
	return true
}

// requeue schedules another attempt. If that could run an acknowledged restart twice, it blocks the
// intent instead.
func (i *Intent) requeue(now time.Time, wasAcknowledged bool) {
	if wasAcknowledged && i.actionPending() {
		i.block(now, failureInterrupted)
		return
	}
	i.reopen(now)
}

func (i *Intent) reopen(now time.Time) {
	i.State, i.UpdatedAt = hubv1.IntentAccepted, now
	i.Failure = nil
	i.AwaitingReportSince = nil
	i.FinishedAt = nil
	i.Retry.NextAt = nil
}

func (i *Intent) actionPending() bool { return i.Desired.ActionID != "" && !i.ActionDone }
