package hub

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/cli/ui"
)

// convergence is the [ui.Model] of an operation and its stream.
type convergence struct {
	subject  string // "stream local/orders"
	accepted hubv1.StreamAccepted
	started  time.Time
	stream   *hubv1.Stream
	op       *hubv1.Operation
	// untilHealthy extends the wait until the config version has proved healthy.
	untilHealthy bool
	// lastFailure is the failure that was printed last. It is kept to suppress repeats, because the
	// stream, the operation and each retry all report the same failure.
	lastFailure string
}

func newConvergence(subject string, accepted *hubv1.StreamAccepted, started time.Time) *convergence {
	return &convergence{subject: subject, accepted: *accepted, started: started}
}

// observeStream records the stream, unless it predates the operation.
func (p *convergence) observeStream(s *hubv1.Stream) []ui.Note {
	if s.Desired == nil || s.Desired.Generation < p.accepted.Generation {
		return nil
	}
	old := p.stream
	p.stream = s
	if old == nil {
		old = &hubv1.Stream{}
	}
	var notes []ui.Note
	if previous, current := observedText(old.Observed), observedText(s.Observed); current != previous && s.Observed != nil {
		notes = append(notes, ui.Note{Text: "observed: " + current})
	}
	if p.isOutcome(s.Observed) {
		notes = append(notes, p.failed(failureOf(s.Observed))...)
		for _, c := range s.Observed.Conditions {
			if !p.isOutcome(old.Observed) || !slices.Contains(old.Observed.Conditions, c) {
				notes = append(notes, ui.Warning(c.Type+": "+c.Message))
			}
		}
	}
	if s.Convergence != old.Convergence || s.ConvergenceReason != old.ConvergenceReason {
		notes = append(notes, ui.Note{Text: p.state()})
	}
	return notes
}

// isOutcome reports whether o describes the outcome of the operation, and not the run that it replaces.
func (p *convergence) isOutcome(o *hubv1.Observed) bool {
	return o != nil && o.Generation == p.accepted.Generation && o.State != hubv1.StateStopping && o.ConfigVersion == p.accepted.ConfigVersion
}

func (p *convergence) observeOperation(o *hubv1.Operation) []ui.Note {
	old := p.op
	p.op = o
	if old == nil {
		old = &hubv1.Operation{}
	}
	var notes []ui.Note
	if text := attemptText(o); text != "" && text != attemptText(old) {
		notes = append(notes, ui.Note{Text: text})
	}
	endsWait := o.State == hubv1.IntentConverged && !p.untilHealthy
	shownInSync := p.stream != nil && p.stream.Convergence == hubv1.ConvergenceInSync
	if endsWait && !shownInSync {
		// Report in_sync now, because the stream's own event would arrive after the wait ends.
		notes = append(notes, ui.Note{Text: string(hubv1.ConvergenceInSync)})
	}
	if o.Failure != nil && o.State != hubv1.IntentConverged {
		notes = append(notes, p.failed(failureText(o.Failure))...)
	}
	if o.Retry.NextAt != nil && o.State == hubv1.IntentRetrying && o.Retry.Count != old.Retry.Count {
		notes = append(notes, ui.Notef("retrying (attempt %d of %d)", o.Retry.Count+1, o.Retry.Budget))
	}
	return notes
}

func (p *convergence) failed(text string) []ui.Note {
	if text == "" || text == p.lastFailure {
		return nil
	}
	p.lastFailure = text
	return []ui.Note{ui.Warning(text)}
}

func (p *convergence) Done() (bool, error) {
	if s := p.stream; s != nil && s.IntentID == p.accepted.IntentID && s.Convergence == hubv1.ConvergenceInSync {
		return !p.untilHealthy || provedHealthy(s), nil
	}
	o := p.op
	if o == nil {
		return false, nil
	}
	state := o.State
	streamMovedOn := p.stream != nil && p.stream.IntentID != o.IntentID
	if state == hubv1.IntentConverged && p.untilHealthy && streamMovedOn {
		state = hubv1.IntentSuperseded
	}
	switch state {
	case hubv1.IntentConverged:
		return !p.untilHealthy, nil
	case hubv1.IntentBlocked:
		reason := cmp.Or(o.ConvergenceReason, "unknown reason")
		if o.Failure != nil {
			reason = failureText(o.Failure)
		}
		return true, fmt.Errorf("%s is blocked: %s\n  change it or repeat the command to retry; for details: freehold describe operation %s",
			p.subject, reason, o.IntentID)
	case hubv1.IntentSuperseded:
		return true, fmt.Errorf("%s: operation %s was superseded by a later change", p.subject, o.IntentID)
	case hubv1.IntentCanceled:
		return true, fmt.Errorf("%s: operation %s was canceled", p.subject, o.IntentID)
	}
	return false, nil
}

// timeoutReason describes what the operation is waiting for.
func (p *convergence) timeoutReason() string {
	text := "convergence is " + p.state()
	if p.op != nil && p.op.Failure != nil {
		text += "; " + failureText(p.op.Failure)
	} else if p.stream != nil && failureOf(p.stream.Observed) != "" {
		text += "; " + failureOf(p.stream.Observed)
	}
	return text
}

func (p *convergence) state() string {
	if p.stream == nil {
		return string(p.accepted.Convergence)
	}
	text := convergenceText(p.stream.Convergence, p.stream.ConvergenceReason)
	if p.untilHealthy && p.stream.Convergence == hubv1.ConvergenceInSync && !provedHealthy(p.stream) {
		text += ", but " + p.accepted.ConfigVersion + " has not proved healthy yet"
	}
	return text
}

var reasons = map[string]string{
	hubv1.ReasonNodeOffline:   "the node is offline",
	hubv1.ReasonNeverObserved: "waiting for the node to connect and receive the stream",
	hubv1.ReasonNoDesired:     "no desired state",
	hubv1.ReasonCanceled:      "the operation was canceled",
	hubv1.ReasonAmbiguous:     "outcome unknown until the node's next report",
}

func convergenceText(c hubv1.ConvergenceState, reason string) string {
	if reason == "" {
		return string(c)
	}
	return fmt.Sprintf("%s: %s", c, cmp.Or(reasons[reason], reason))
}

func observedText(o *hubv1.Observed) string {
	if o == nil {
		return ""
	}
	text := fmt.Sprintf("%s, generation %d", o.State, o.Generation)
	if o.ConfigVersion != "" {
		text += ", " + o.ConfigVersion
	}
	return text
}

func desiredText(d *hubv1.StreamAccepted) string {
	text := fmt.Sprintf("%s, generation %d", d.DesiredState, d.Generation)
	if d.ConfigVersion != "" {
		text += ", " + d.ConfigVersion
	}
	if d.ActionID != "" {
		text += ", restart " + d.ActionID
	}
	return text
}

func failureOf(o *hubv1.Observed) string {
	if o == nil || o.Failure == nil {
		return ""
	}
	return failureText(o.Failure)
}

func failureText(f *hubv1.Failure) string {
	return fmt.Sprintf("%s (%s, %s)", cmp.Or(f.Message, "no message"), f.Code, f.Class)
}

var attemptStates = map[hubv1.AttemptState]string{
	hubv1.AttemptDispatched:   "sent to the node",
	hubv1.AttemptAcknowledged: "accepted by the node",
	hubv1.AttemptSucceeded:    "completed by the node",
	hubv1.AttemptFailed:       "failed on the node",
	hubv1.AttemptAmbiguous:    "no response; waiting for the node's next report",
}

func attemptText(o *hubv1.Operation) string {
	if o.Attempt == nil || attemptStates[o.Attempt.State] == "" {
		return ""
	}
	text := attemptStates[o.Attempt.State]
	if o.Attempts > 1 {
		text += fmt.Sprintf(" (attempt %d)", o.Attempts)
	}
	return text
}

func (p *convergence) Lines(screen *ui.Screen, now time.Time) []string {
	mark := screen.Spinner(now.Sub(p.started))
	state := p.state()
	done, err := p.Done()
	succeeded := done && err == nil
	switch {
	case succeeded:
		mark = screen.Paint(ui.Green, "✓")
		state = string(hubv1.ConvergenceInSync)
	case done:
		mark = screen.Paint(ui.Red, "✗")
	}
	out := []string{
		fmt.Sprintf("%s %s  %s  %s", mark, screen.Paint(ui.Bold, p.subject), state, screen.Paint(ui.Dim, ui.Elapsed(now.Sub(p.started)))),
		"    desired    " + desiredText(&p.accepted),
	}
	if p.stream != nil && p.stream.Observed != nil {
		out = append(out, "    observed   "+observedText(p.stream.Observed))
	}
	if p.op != nil && attemptText(p.op) != "" && !succeeded {
		text := attemptText(p.op)
		if at := p.op.Retry.NextAt; at != nil && at.After(now) && p.op.State == hubv1.IntentRetrying {
			text += fmt.Sprintf("; retrying in %s, attempt %d of %d", ui.Elapsed(at.Sub(now)), p.op.Retry.Count+1, p.op.Retry.Budget)
		}
		out = append(out, "    attempt    "+text)
	}
	return out
}
