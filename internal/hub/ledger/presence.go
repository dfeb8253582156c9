package ledger

import (
	"errors"
	"slices"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// SetPresence marks a node online or offline, updates its streams, and reports whether anything
// changed. It ignores nodes that are missing or pending.
func (l *Ledger) SetPresence(tx store.Tx, id string, p hubv1.Presence) (bool, error) {
	node, err := hub.Nodes.Get(tx, id)
	if errors.Is(err, store.ErrNotFound) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	if node.Status.Presence == p || node.Status.Presence == hubv1.PresencePending {
		return false, nil
	}
	nt, err := l.begin(tx, node)
	if err != nil {
		return false, err
	}
	if err := nt.setPresence(tx, node, p); err != nil {
		return false, err
	}
	return true, nt.save(tx)
}

func (nt *nodeTxn) setPresence(tx store.Tx, node *hub.Node, p hubv1.Presence) error {
	node.Status.Presence, node.Status.Since = p, nt.now
	if p != hubv1.PresenceOffline {
		node.Status.Connecting = false
	}
	nt.presence = p
	if err := hub.Nodes.Update(tx, node); err != nil {
		return err
	}
	return nt.updateAllStatuses()
}

// RecordConflict sets or refreshes the IdentityConflict condition and reports whether it is new.
func (l *Ledger) RecordConflict(tx store.Tx, id, message string) (bool, error) {
	node, err := hub.Nodes.Get(tx, id)
	if errors.Is(err, store.ErrNotFound) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	now := l.now()
	idx := conflictIndex(node)
	added := idx < 0
	if added {
		node.Status.Conditions = append(node.Status.Conditions, hubv1.NodeCondition{Type: hubv1.ConditionIdentityConflict, Since: now})
		idx = len(node.Status.Conditions) - 1
	}
	c := &node.Status.Conditions[idx]
	c.Message, c.LastSeen = message, now
	return added, hub.Nodes.Update(tx, node)
}

// ClearConflict removes the IdentityConflict condition if it was last seen at least minAge ago. It
// reports whether it did.
func (l *Ledger) ClearConflict(tx store.Tx, id string, minAge time.Duration) (bool, error) {
	node, err := hub.Nodes.Get(tx, id)
	if errors.Is(err, store.ErrNotFound) {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	idx := conflictIndex(node)
	if idx < 0 || l.now().Sub(node.Status.Conditions[idx].LastSeen) < minAge {
		return false, nil
	}
	node.Status.Conditions = slices.Delete(node.Status.Conditions, idx, idx+1)
	return true, hub.Nodes.Update(tx, node)
}

// conflictIndex returns the index of the IdentityConflict condition, or -1.
func conflictIndex(node *hub.Node) int {
	return slices.IndexFunc(node.Status.Conditions, func(c hubv1.NodeCondition) bool { return c.Type == hubv1.ConditionIdentityConflict })
}
