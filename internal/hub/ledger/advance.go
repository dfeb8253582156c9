package ledger

import (
	"errors"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// Step describes what a node's open intents need next.
type Step struct {
	// Advance means that the caller must call [Ledger.Advance].
	Advance bool
	// WakeNode means that a command is ready for the node.
	WakeNode bool
	// FullRequired means that the node must send a full report.
	FullRequired bool
	// After is the time until the next deadline, or 0 if there is none.
	After time.Duration
}

// Next returns the next step for a node. It returns the zero Step if the node does not exist.
func (l *Ledger) Next(r store.Reader, node string) (Step, error) {
	nt, err := l.beginByID(r, node)
	if _, ok := errors.AsType[*hub.NotFoundError](err); ok {
		return Step{}, nil
	}
	if err != nil {
		return Step{}, err
	}
	open, err := nt.openIntents()
	if err != nil {
		return Step{}, err
	}
	return nt.next(open), nil
}

func (nt *nodeTxn) next(open []*operation) (all Step) {
	for _, o := range open {
		all = all.merge(nt.step(o))
	}
	return all
}

// merge returns a step that requires everything that s or t requires, with the earlier deadline.
func (s Step) merge(t Step) Step {
	after := max(s.After, t.After)
	if s.After > 0 && t.After > 0 {
		after = min(s.After, t.After)
	}
	return Step{
		Advance: s.Advance || t.Advance, WakeNode: s.WakeNode || t.WakeNode, FullRequired: s.FullRequired || t.FullRequired,
		After: after,
	}
}

func (nt *nodeTxn) step(o *operation) Step {
	i := &o.Status
	now := nt.now
	s := Step{FullRequired: i.AwaitingReportSince != nil}
	switch a := i.Attempt; {
	case a.Active():
		remaining := a.LeaseExpiresAt.Sub(now)
		s.After = max(remaining, 0)
		if a.Expired(now) {
			s.Advance = true
		} else if i.InProgress() && a.State == hubv1.AttemptDispatched {
			if redeliverIn := a.DispatchedAt.Add(hub.RedeliverAfter).Sub(now); redeliverIn > 0 {
				s.After = min(redeliverIn, remaining)
			} else {
				s.WakeNode, s.After = true, min(hub.RedeliverAfter, remaining)
			}
		}
	case i.Dispatchable(now):
		s.WakeNode = true
	case i.State == hubv1.IntentRetrying && i.Retry.NextAt != nil:
		s.After = i.Retry.NextAt.Sub(now)
	}
	return s
}

// Advance expires a node's overdue attempts and returns the next step.
func (l *Ledger) Advance(tx store.Tx, id string) (Step, error) {
	nt, err := l.beginByID(tx, id)
	if err != nil {
		return Step{}, err
	}
	open, err := nt.openIntents()
	if err != nil {
		return Step{}, err
	}
	for _, o := range open {
		if o.Status.Expire(nt.now) {
			if err := nt.intentChanged(o); err != nil {
				return Step{}, err
			}
		}
	}
	return nt.next(open), nt.save(tx)
}
