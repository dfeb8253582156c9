package ledger

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// claimAttempt is the claim namespace that maps each stream to its active attempt.
const claimAttempt = "hub/attempt"

type operation struct {
	*hub.Operation
	created, changed bool
}

type stream struct {
	*hub.Stream
	resource         string
	created, changed bool
	// deleted makes save delete the stream.
	deleted bool
	// claimedBy is the attempt that holds the stream's key in the claimAttempt namespace. It is unrelated
	// to Spec.Claim, which belongs to a rollout.
	claimedBy string
}

// nodeTxn tracks one node's records during a transaction. Each record is read once and modified in
// memory until save.
type nodeTxn struct {
	l             *Ledger
	r             store.Reader
	now           time.Time
	node          string
	uid           string
	presence      hubv1.Presence
	streams       map[string]*stream
	intents       map[string]*operation
	cursor        hub.Cursor
	cursorChanged bool
}

func (l *Ledger) begin(r store.Reader, node *hub.Node) (*nodeTxn, error) {
	nt := &nodeTxn{
		l: l, r: r, now: l.now(), node: node.Name, uid: node.UID, presence: node.Status.Presence,
		streams: map[string]*stream{}, intents: map[string]*operation{},
	}
	return nt, nt.loadCursor()
}

// beginByID is like begin, but looks up the node. It returns a [hub.NotFoundError] if there is
// none.
func (l *Ledger) beginByID(r store.Reader, node string) (*nodeTxn, error) {
	n, err := l.Node(r, node)
	if err != nil {
		return nil, err
	}
	return l.begin(r, n)
}

// stream returns the named stream, or nil if it does not exist.
func (nt *nodeTxn) stream(resource string) (*stream, error) {
	if s, known := nt.streams[resource]; known {
		return s, nil
	}
	got, err := hub.Streams.Get(nt.r, hubv1.StreamName(nt.node, resource))
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return nt.trackStream(got), nil
}

// trackStream adds a stored stream to the transaction. If the stream is already tracked, it returns the
// tracked copy, which may have unsaved changes.
func (nt *nodeTxn) trackStream(stored *hub.Stream) *stream {
	resource := strings.TrimPrefix(stored.Name, nt.node+"/")
	if nt.streams[resource] == nil {
		nt.streams[resource] = &stream{Stream: stored, resource: resource, claimedBy: stored.Status.AttemptID}
	}
	return nt.streams[resource]
}

// allStreams returns the node's stored streams, sorted by name.
func (nt *nodeTxn) allStreams() ([]*stream, error) {
	got, _, err := hub.Streams.List(nt.r, store.Query{Prefix: nt.node + "/"})
	if err != nil {
		return nil, err
	}
	all := make([]*stream, len(got))
	for i, g := range got {
		all[i] = nt.trackStream(g)
	}
	return all, nil
}

func (nt *nodeTxn) newStream(resource string) *stream {
	s := &stream{Stream: &hub.Stream{}, resource: resource, created: true, changed: true}
	s.Name = hubv1.StreamName(nt.node, resource)
	s.Status.Convergence = hub.Converge(nil, nil, nt.presence, nt.now, hub.Convergence{})
	nt.streams[resource] = s
	return s
}

// intent returns the intent with the given ID, or nil if it does not exist.
func (nt *nodeTxn) intent(id string) (*operation, error) {
	if o, known := nt.intents[id]; known {
		return o, nil
	}
	got, err := hub.Operations.Get(nt.r, id)
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	nt.intents[id] = &operation{Operation: got}
	return nt.intents[id], nil
}

func (nt *nodeTxn) openIntents() ([]*operation, error) {
	selector := labels.SelectorFromValidatedSet(labels.Set{hub.LabelOpen: nt.node})
	got, _, err := hub.Operations.List(nt.r, store.Query{Selector: selector})
	if err != nil {
		return nil, err
	}
	open := make([]*operation, len(got))
	for i, g := range got {
		if nt.intents[g.Name] == nil {
			nt.intents[g.Name] = &operation{Operation: g}
		}
		open[i] = nt.intents[g.Name]
	}
	return open, nil
}

// currentIntent returns the intent of the desired generation, or nil for an undeclared stream.
func (nt *nodeTxn) currentIntent(s *stream) (*operation, error) {
	if s.Spec.Desired == nil {
		return nil, nil
	}
	o, err := nt.intent(s.Spec.IntentID)
	if err == nil && o == nil {
		err = fmt.Errorf("stream %q refers to missing operation %s", s.Name, s.Spec.IntentID)
	}
	return o, err
}

// updateStatus recomputes the derived status of s. o is its current intent, or nil.
func (nt *nodeTxn) updateStatus(s *stream, o *operation) {
	var intent *hub.Intent
	attempt := ""
	state := hubv1.IntentState("")
	if o != nil {
		intent, state = &o.Status, o.Status.State
		if intent.Attempt.Active() {
			attempt = intent.Attempt.ID
		}
	}
	c := hub.Converge(s.Status.Observed, intent, nt.presence, nt.now, s.Status.Convergence)
	status := hub.StreamStatus{Observed: s.Status.Observed, Convergence: c, AttemptID: attempt, IntentState: state}
	if status != s.Status {
		s.Status = status
		s.changed = true
	}
	if o != nil && o.changed {
		o.Status.Convergence = c
	}
}

// intentChanged marks o as changed and, if it is its stream's current intent, updates the stream.
func (nt *nodeTxn) intentChanged(o *operation) error {
	o.changed = true
	s, err := nt.stream(o.Status.Resource)
	if err != nil || s == nil || s.Spec.IntentID != o.Name {
		return err
	}
	nt.updateStatus(s, o)
	return nil
}

func (nt *nodeTxn) updateAllStatuses() error {
	all, err := nt.allStreams()
	if err != nil {
		return err
	}
	for _, s := range all {
		o, err := nt.currentIntent(s)
		if err != nil {
			return err
		}
		nt.updateStatus(s, o)
	}
	return nil
}

// dirty reports whether any intent or stream has changed.
func (nt *nodeTxn) dirty() bool {
	for _, o := range nt.intents {
		if o.changed {
			return true
		}
	}
	for _, s := range nt.streams {
		if s.changed {
			return true
		}
	}
	return false
}

// save writes the changed records in a deterministic order. It must be called at most once.
func (nt *nodeTxn) save(tx store.Tx) error {
	for _, id := range slices.Sorted(maps.Keys(nt.intents)) {
		if err := nt.intents[id].save(tx); err != nil {
			return err
		}
	}
	for _, resource := range slices.Sorted(maps.Keys(nt.streams)) {
		if err := nt.streams[resource].save(tx); err != nil {
			return err
		}
	}
	return nt.saveCursor(tx)
}

func (o *operation) save(tx store.Tx) error {
	if !o.changed {
		return nil
	}
	o.Labels = o.Status.Labels()
	if o.created {
		return hub.Operations.Create(tx, o.Operation)
	}
	return hub.Operations.Update(tx, o.Operation)
}

// save writes the stream if it changed, and moves its claim to the active attempt.
func (s *stream) save(tx store.Tx) error {
	neverStored := s.created && s.deleted
	if !s.changed || neverStored {
		return nil
	}
	if s.deleted {
		_, err := tx.Delete(hub.Streams.Kind.Name, s.Name, s.Revision)
		return err
	}
	if s.Status.AttemptID != s.claimedBy {
		if err := moveClaim(tx, s.Name, s.claimedBy, s.Status.AttemptID); err != nil {
			return err
		}
	}
	s.Labels = hub.StreamLabels(&s.Spec, &s.Status)
	if s.created {
		return hub.Streams.Create(tx, s.Stream)
	}
	return hub.Streams.Update(tx, s.Stream)
}

func moveClaim(tx store.Tx, resource, from, to string) error {
	if from != "" {
		if err := tx.Release(claimAttempt, resource); err != nil {
			return err
		}
	}
	if to == "" {
		return nil
	}
	return tx.Claim(claimAttempt, resource, to)
}
