package ledger

import (
	"errors"
	"slices"
	"time"

	"k8s.io/apimachinery/pkg/labels"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// Retention limits for ended intents. A stream's current intent is always kept.
const (
	IntentRetention = 30 * 24 * time.Hour
	// MaxIntents is the limit per node.
	MaxIntents = 10_000
)

const sweepPageSize = 500

// Expired returns the names of up to limit operations that exceed the retention limits.
func (l *Ledger) Expired(r store.Reader, limit int) ([]string, error) {
	s := &sweep{l: l, r: r, limit: limit, seen: map[string]bool{}}
	if err := s.collectOld(); err != nil {
		return nil, err
	}
	nodes, err := r.List(store.Query{Kind: hub.Nodes.Kind.Name})
	if err != nil {
		return nil, err
	}
	for _, n := range nodes.Objects {
		if err := s.collectExcess(n.Name); err != nil {
			return nil, err
		}
	}
	return s.names, nil
}

type sweep struct {
	l     *Ledger
	r     store.Reader
	limit int
	seen  map[string]bool
	names []string
}

func (s *sweep) full() bool { return len(s.names) >= s.limit }

func (s *sweep) add(o *hub.Operation) {
	if !s.full() && !s.seen[o.Name] {
		s.seen[o.Name] = true
		s.names = append(s.names, o.Name)
	}
}

// collectOld finds operations that ended more than [IntentRetention] ago.
func (s *sweep) collectOld() error {
	all := store.Query{Kind: hub.Operations.Kind.Name, NewestFirst: true}
	before := s.l.now().Add(-IntentRetention)
	return s.fromOldest(all, 0, func(o *hub.Operation) (bool, error) {
		ok, err := deletable(s.r, o)
		if err == nil && ok && o.Status.FinishedAt.Before(before) {
			s.add(o)
		}
		return o.Status.CreatedAt.Before(before), err
	})
}

// collectExcess finds a node's operations beyond [MaxIntents].
func (s *sweep) collectExcess(node string) error {
	own := store.Query{Kind: hub.Operations.Kind.Name, NewestFirst: true, Selector: labels.SelectorFromValidatedSet(labels.Set{hub.LabelNode: node})}
	return s.fromOldest(own, MaxIntents, func(o *hub.Operation) (bool, error) {
		ok, err := deletable(s.r, o)
		if err == nil && ok {
			s.add(o)
		}
		return true, err
	})
}

// fromOldest visits the matches of q, oldest first, until visit returns false. keep is the number of
// newest matches to skip. q must set NewestFirst, because the pages are read from the end.
func (s *sweep) fromOldest(q store.Query, keep int, visit func(*hub.Operation) (bool, error)) error {
	count := q
	count.Limit = 1
	_, total, err := hub.Operations.List(s.r, count)
	if err != nil {
		return err
	}
	for total > keep && !s.full() {
		q.Offset = max(total-sweepPageSize, keep)
		q.Limit = total - q.Offset
		got, _, err := hub.Operations.List(s.r, q)
		if err != nil {
			return err
		}
		for _, g := range slices.Backward(got) {
			if more, err := visit(g); err != nil || !more {
				return err
			}
		}
		total = q.Offset
	}
	return nil
}

// deletable reports whether the intent has ended, has no active attempt and is no longer current.
func deletable(r store.Reader, o *hub.Operation) (bool, error) {
	i := &o.Status
	if !i.Ended() || i.Open() || i.FinishedAt == nil {
		return false, nil
	}
	s, err := hub.Streams.Get(r, hubv1.StreamName(i.Node, i.Resource))
	if errors.Is(err, store.ErrNotFound) {
		return true, nil
	}
	return err == nil && s.Spec.IntentID != o.Name, err
}

// Trim deletes those of the named operations that are no longer needed, releases their action IDs,
// and returns the number deleted.
func (l *Ledger) Trim(tx store.Tx, names []string) (int, error) {
	removed := 0
	for _, name := range names {
		o, err := hub.Operations.Get(tx, name)
		if errors.Is(err, store.ErrNotFound) {
			continue
		}
		if err != nil {
			return removed, err
		}
		ok, err := deletable(tx, o)
		if err != nil {
			return removed, err
		}
		if !ok {
			continue
		}
		if _, err := tx.Delete(hub.Operations.Kind.Name, name, o.Revision); err != nil {
			return removed, err
		}
		if err := releaseAction(tx, &o.Status); err != nil {
			return removed, err
		}
		removed++
	}
	return removed, nil
}

func releaseAction(tx store.Tx, i *hub.Intent) error {
	if i.Desired.ActionID == "" {
		return nil
	}
	return tx.Release(claimAction, actionKey(i.Node, i.Resource, i.Desired.ActionID))
}
