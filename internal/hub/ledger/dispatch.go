package ledger

import (
	"cmp"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// Dispatch returns up to limit commands for the node: new attempts that are due, and redeliveries
// of unacknowledged ones. It returns none while the node is offline or before the boot's first full
// report. fullRequired means that the node must send a full report.
//
// Errors: [hub.ErrNotEnrolled], [hub.ErrSessionSuperseded].
func (l *Ledger) Dispatch(tx store.Tx, node string, boot hub.Boot, limit int) (commands []agentv1.Command, fullRequired bool, err error) {
	nt, fullRequired, err := l.beginDispatch(tx, node, boot)
	if err != nil || nt == nil {
		return nil, fullRequired, err
	}
	due, fullRequired, err := nt.due(boot)
	if err != nil || len(due) == 0 {
		return nil, fullRequired, err
	}
	slices.SortFunc(due, dispatchOrder)
	for _, o := range due[:min(limit, len(due))] {
		if !o.Status.Attempt.Active() {
			o.Status.Dispatch(nt.now, attemptID(o.Name, l.cfg.NewID()), boot)
			if err := nt.intentChanged(o); err != nil {
				return nil, false, err
			}
		}
		s, err := nt.stream(o.Status.Resource)
		if err != nil {
			return nil, false, err
		}
		c := command(&o.Status, nt.now)
		if s != nil {
			c.Completed, c.RolledBackFrom = s.Spec.Job.Completed, s.Spec.RolledBackFrom
		}
		commands = append(commands, c)
	}
	return commands, fullRequired, nt.save(tx)
}

// HasCommands is the read-only form of [Ledger.Dispatch]. It reports whether any command is due.
func (l *Ledger) HasCommands(r store.Reader, node string, boot hub.Boot) (ok, fullRequired bool, err error) {
	nt, fullRequired, err := l.beginDispatch(r, node, boot)
	if err != nil || nt == nil {
		return false, fullRequired, err
	}
	due, fullRequired, err := nt.due(boot)
	return len(due) > 0, fullRequired, err
}

// beginDispatch returns a nil nodeTxn if the node must send a full report first.
func (l *Ledger) beginDispatch(r store.Reader, id string, boot hub.Boot) (nt *nodeTxn, fullRequired bool, err error) {
	node, err := agentNode(r, id)
	switch {
	case err != nil:
		return nil, false, err
	case boot.Seq < node.Status.Boot.Seq || (boot.Seq == node.Status.Boot.Seq && boot != node.Status.Boot):
		return nil, false, hub.ErrSessionSuperseded
	}
	if nt, err = l.begin(r, node); err != nil {
		return nil, false, err
	}
	if nt.cursor.Boot != boot || node.Status.Presence != hubv1.PresenceOnline {
		return nil, true, nil
	}
	return nt, false, nil
}

// due returns the intents that have a command for boot.
func (nt *nodeTxn) due(boot hub.Boot) (due []*operation, fullRequired bool, err error) {
	open, err := nt.openIntents()
	if err != nil {
		return nil, false, err
	}
	for _, o := range open {
		i := &o.Status
		fullRequired = fullRequired || i.AwaitingReportSince != nil
		if i.Dispatchable(nt.now) || i.Redeliverable(nt.now, boot.ID) {
			due = append(due, o)
		}
	}
	return due, fullRequired, nil
}

// dispatchOrder sorts the node configuration first, since streams may depend on it, then oldest
// first.
func dispatchOrder(a, b *operation) int {
	aFirst := a.Status.Resource == hubv1.NodeConfig
	bFirst := b.Status.Resource == hubv1.NodeConfig
	if aFirst != bFirst {
		if aFirst {
			return -1
		}
		return 1
	}
	return cmp.Compare(a.Status.Sequence, b.Status.Sequence)
}

func command(i *hub.Intent, now time.Time) agentv1.Command {
	c := agentv1.Command{
		AttemptID: i.Attempt.ID, IntentID: i.ID, StreamID: i.Resource, Generation: i.Generation, Leased: i.Desired.Leased,
		State: i.Desired.State, ConfigVersion: i.Desired.ConfigVersion, Digest: i.Desired.ConfigDigest,
		ExpiresAt: i.Attempt.LeaseExpiresAt, ExpiresInMS: i.Attempt.LeaseExpiresAt.Sub(now).Milliseconds(),
	}
	if !i.ActionDone {
		c.ActionID = i.Desired.ActionID
	}
	return c
}
