package ledger

import (
	"errors"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// Deletion is a request to delete a node.
type Deletion struct {
	Node                     string
	Force                    bool
	Principal, CorrelationID string
}

// DeleteNode marks a node as deleting and declares its streams absent. It removes the node
// immediately, and returns true, if Force is set or the node has never enrolled or has nothing to
// stop. It may be called again while deletion is pending. Errors: [hub.NotFoundError].
func (l *Ledger) DeleteNode(tx store.Tx, d Deletion) (gone bool, err error) {
	node, err := l.Node(tx, d.Node)
	if err != nil {
		return false, err
	}
	if d.Force || node.Status.Credential == nil {
		return true, l.removeNode(tx, node)
	}
	if _, err := tx.Delete(hub.Nodes.Kind.Name, node.Name, node.Revision); err != nil {
		return false, err
	}
	return l.finalize(tx, d)
}

// FinalizeNode removes a deleting node once its streams are absent, and reports whether it is gone.
// It declares absent any stream that has appeared or whose removal was canceled in the meantime.
func (l *Ledger) FinalizeNode(tx store.Tx, id string) (gone bool, err error) {
	node, err := hub.Nodes.Get(tx, id)
	if errors.Is(err, store.ErrNotFound) {
		return true, nil
	}
	if err != nil || !node.Deleting() {
		return false, err
	}
	return l.finalize(tx, Deletion{Node: id, Principal: "freehold"})
}

func (l *Ledger) finalize(tx store.Tx, d Deletion) (gone bool, err error) {
	node, err := l.Node(tx, d.Node)
	if err != nil {
		return false, err
	}
	nt, err := l.begin(tx, node)
	if err != nil {
		return false, err
	}
	all, err := nt.allStreams()
	if err != nil {
		return false, err
	}
	remaining := false
	for _, s := range all {
		if s.absent() {
			// Without the node, nothing would show the messages that the stream left behind.
			remaining = remaining || s.Status.Observed.HoldsMessages()
			continue
		}
		remaining = true
		if s.removalPending() {
			continue
		}
		m := Mutation{Node: d.Node, Resource: s.resource, Verb: hubv1.VerbSetState, Principal: d.Principal, CorrelationID: d.CorrelationID}
		target := hubv1.Desired{State: hubv1.StateAbsent}
		if prev := s.Spec.Desired; prev != nil {
			target.ConfigVersion = prev.ConfigVersion
			target.ConfigDigest = prev.ConfigDigest
		}
		if _, err := nt.declare(tx, s, target, &m); err != nil {
			return false, err
		}
	}
	if !remaining {
		return true, l.removeNode(tx, node)
	}
	return false, nt.save(tx)
}

// absent reports whether the stream is gone from its node. The node configuration always counts as
// absent, because it needs no cleanup.
func (s *stream) absent() bool {
	if s.resource == hubv1.NodeConfig {
		return true
	}
	o := s.Status.Observed
	if s.Spec.Desired == nil {
		return o == nil || o.State == hubv1.StateAbsent
	}
	return s.Spec.Desired.State == hubv1.StateAbsent && s.Status.IntentState == hubv1.IntentConverged
}

// removalPending reports whether the current intent can still remove the stream.
func (s *stream) removalPending() bool {
	if s.Spec.Desired == nil || s.Spec.Desired.State != hubv1.StateAbsent {
		return false
	}
	generationUsed := s.Status.IntentState == hubv1.IntentBlocked && hub.NeedsNewGeneration(s.Status.Convergence.Reason)
	return s.Status.IntentState != hubv1.IntentCanceled && !generationUsed
}

// removeNode deletes a node and its streams. Its operations remain until they expire.
func (l *Ledger) removeNode(tx store.Tx, node *hub.Node) error {
	nt, err := l.begin(tx, node)
	if err != nil {
		return err
	}
	open, err := nt.openIntents()
	if err != nil {
		return err
	}
	for _, o := range open {
		if o.Status.Abandon(nt.now) {
			o.changed = true
		}
	}
	all, err := nt.allStreams()
	if err != nil {
		return err
	}
	for _, s := range all {
		o, err := nt.currentIntent(s)
		if err != nil {
			return err
		}
		if o != nil && o.Status.Abandon(nt.now) {
			o.changed = true
		}
		s.deleted = true
		s.changed = true
		if err := moveClaim(tx, s.Name, s.claimedBy, ""); err != nil {
			return err
		}
	}
	if err := nt.save(tx); err != nil {
		return err
	}
	if err := tx.DeleteBlob(cursorBlob(node.UID)); err != nil {
		return err
	}
	if node.Status.Credential != nil {
		if err := tx.PutBlob(tombstoneBlob(node.UID), nt.now.AppendFormat(nil, time.RFC3339)); err != nil {
			return err
		}
	}
	return dropNode(tx, node)
}

// tombstoneBlob holds the time at which an enrolled node was deleted. It never expires, because the
// node's agent can return at any time and must then stop its streams.
func tombstoneBlob(uid string) string { return "hub/deleted/" + uid }

// DeletedAt returns when the enrolled node with the given UID was deleted, in RFC 3339 format. It
// returns "" if there is no record of that, as for a node that is missing from a restored backup.
func DeletedAt(r store.Reader, uid string) (string, error) {
	at, err := r.Blob(tombstoneBlob(uid))
	if errors.Is(err, store.ErrNotFound) {
		return "", nil
	}
	return string(at), err
}

// dropNode deletes the node object, ignoring finalizers.
func dropNode(tx store.Tx, node *hub.Node) error {
	deleting, err := tx.Delete(hub.Nodes.Kind.Name, node.Name, 0)
	if err != nil || len(deleting.Finalizers) == 0 {
		return err
	}
	node, err = hub.Nodes.Decode(deleting)
	if err != nil {
		return err
	}
	node.Finalizers = nil
	return hub.Nodes.Update(tx, node)
}
