// Package lease limits how many replicas of a stream run at once, wherever they are placed.
//
// A node runs a replica only under a lease. The holders of each stream name are stored, so acquiring
// and releasing a lease are writes. Renewals are kept in memory, and the start of the server counts as a
// renewal of every lease. Each renewal follows a read of the store, which fails on a deposed leader.
package lease

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/store"
)

// Expiry is how long after its last renewal a lease can go to another node. The margin allows for
// clocks that run at different rates, and for killed processes to exit.
const Expiry = agentv1.LeaseDuration + 5*time.Second

// forgetAfter is the age at which entries in memory are dropped.
const forgetAfter = time.Hour

// Activity is what a node has requested for one stream. A time is zero if there was no such request
// recently.
type Activity struct {
	// AskedAt is the time of the latest request, and WaitedAt that of the latest without a valid lease.
	AskedAt, WaitedAt time.Time
}

// Keeper grants leases. It is safe for concurrent use. Each term of a leader needs a new one.
type Keeper struct {
	now     func() time.Time
	started time.Time
	// recoveredAt is when the last lease that an earlier server may have granted expires.
	recoveredAt time.Time

	mu      sync.Mutex
	renewed map[leaseKey]time.Time
	// activity is keyed by [hubv1.StreamName].
	activity map[string]Activity
	prunedAt time.Time
}

type leaseKey struct{ stream, node, id string }

// New returns a Keeper for a new installation. now must be monotonic.
func New(now func() time.Time) *Keeper {
	return &Keeper{now: now, started: now(), renewed: map[leaseKey]time.Time{}, activity: map[string]Activity{}}
}

// Open is like [New] for a database that may have been in use. If it has nodes, the Keeper lets no replica
// start for [Expiry]: the database may be an old copy, which lacks a lease or even the node that holds it.
func Open(r store.Reader, now func() time.Time) (*Keeper, error) {
	nodes, _, err := hub.Nodes.List(r, store.Query{Limit: 1})
	if err != nil {
		return nil, fmt.Errorf("list nodes: %w", err)
	}
	k := New(now)
	if len(nodes) > 0 {
		k.recoveredAt = k.started.Add(Expiry)
	}
	return k, nil
}

// RecoveredAt returns the time before which no replica can start. It is zero for a new installation.
func (k *Keeper) RecoveredAt() time.Time { return k.recoveredAt }

// Session runs transactions for a node, after checking in each that its agent is the current one.
type Session interface {
	View(func(store.Reader, *hub.Node) error) error
	Update(func(store.Tx, *hub.Node) error) error
}

// Handle returns a result for each request. If only the write fails, it returns both the results and the
// error, so that a full disk does not prevent renewals.
func (k *Keeper) Handle(session Session, requests []agentv1.Lease) ([]agentv1.LeaseResult, error) {
	results := make([]agentv1.LeaseResult, len(requests))
	var needsWrite bool
	err := session.View(func(r store.Reader, node *hub.Node) error {
		for i, request := range requests {
			s, err := k.load(r, node, request)
			if err != nil {
				return err
			}
			k.noteActivity(s)
			result, holders := s.decide()
			settled := slices.Equal(holders, s.holders)
			if settled && result.Granted {
				settled = k.extend(request.StreamID, s.self)
			}
			if !settled {
				needsWrite = true
				result = agentv1.LeaseResult{Reason: "the server cannot store the lease; see its log"}
			}
			results[i] = result
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	if !needsWrite {
		return results, nil
	}
	written := make([]agentv1.LeaseResult, len(requests))
	err = session.Update(func(tx store.Tx, node *hub.Node) (err error) {
		for i, request := range requests {
			if written[i], err = k.write(tx, node, request); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return results, fmt.Errorf("store leases: %w", err)
	}
	return written, nil
}

// write decides a request and stores the result.
func (k *Keeper) write(tx store.Tx, node *hub.Node, request agentv1.Lease) (agentv1.LeaseResult, error) {
	s, err := k.load(tx, node, request)
	if err != nil {
		return agentv1.LeaseResult{}, err
	}
	result, holders := s.decide()
	if result.Granted {
		// The next transaction must see the renewal. If this one fails, the lease merely lasts longer.
		k.mu.Lock()
		k.renewed[leaseKey{request.StreamID, node.Name, request.ID}] = k.now()
		k.mu.Unlock()
	}
	switch {
	case slices.Equal(holders, s.holders):
		return result, nil
	case len(holders) == 0:
		return result, tx.DeleteBlob(holdersBlob(request.StreamID))
	}
	raw, _ := json.Marshal(holders) // cannot fail
	return result, tx.PutBlob(holdersBlob(request.StreamID), raw)
}

func holdersBlob(stream string) string { return "hub/leases/" + stream }

// load returns the situation of a request.
func (k *Keeper) load(r store.Reader, node *hub.Node, request agentv1.Lease) (*situation, error) {
	s := &situation{request: request, self: holder{Node: node.Name, ID: request.ID}, limit: 1}
	var err error
	if s.stream, err = loadStream(r, node.Name, request.StreamID); err != nil {
		return nil, err
	}
	if s.holders, err = k.loadHolders(r, request.StreamID); err != nil {
		return nil, err
	}
	if replica := s.stream.Spec.Replica; replica != nil {
		s.self.Rollout, s.limit = replica.Rollout, replica.Count
	} else {
		rollout, err := ledger.PlacingRollout(r, node, request.StreamID, &s.stream.Spec)
		if err != nil {
			return nil, err
		}
		if rollout != nil {
			s.self.Rollout, s.limit = rollout.Name, *rollout.Spec.Replicas
		}
	}
	s.recovering = k.now().Before(k.recoveredAt)
	return s, nil
}

// loadStream returns the zero value if the node has no such stream.
func loadStream(r store.Reader, node, stream string) (hub.Stream, error) {
	s, err := hub.Streams.Get(r, hubv1.StreamName(node, stream))
	if errors.Is(err, store.ErrNotFound) {
		return hub.Stream{}, nil
	}
	if err != nil {
		return hub.Stream{}, fmt.Errorf("read stream %s of node %s: %w", stream, node, err)
	}
	return *s, nil
}

// loadHolders returns the stored leases of a stream name that have not expired.
func (k *Keeper) loadHolders(r store.Reader, stream string) (holders []holder, err error) {
	raw, err := r.Blob(holdersBlob(stream))
	if errors.Is(err, store.ErrNotFound) {
		return nil, nil
	}
	if err == nil {
		err = json.Unmarshal(raw, &holders)
	}
	if err != nil {
		return nil, fmt.Errorf("read the leases of stream %s: %w", stream, err)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.DeleteFunc(holders, func(h holder) bool { return k.expired(leaseKey{stream, h.Node, h.ID}) }), nil
}

// expired requires k.mu.
func (k *Keeper) expired(key leaseKey) bool {
	at, ok := k.renewed[key]
	if !ok {
		at = k.started
	}
	return k.now().Sub(at) >= Expiry
}

// extend renews a lease outside a write transaction. It returns false if the lease has expired, because
// a concurrent transaction may then be giving it to another node.
func (k *Keeper) extend(stream string, h holder) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	key := leaseKey{stream, h.Node, h.ID}
	if k.expired(key) {
		return false
	}
	k.renewed[key] = k.now()
	return true
}

func (k *Keeper) noteActivity(s *situation) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := k.now()
	if now.Sub(k.prunedAt) > forgetAfter {
		k.prunedAt = now
		maps.DeleteFunc(k.renewed, func(_ leaseKey, at time.Time) bool { return now.Sub(at) > forgetAfter })
		maps.DeleteFunc(k.activity, func(_ string, a Activity) bool { return now.Sub(a.AskedAt) > forgetAfter })
	}
	if s.stream.Name == "" || s.request.Release {
		return
	}
	a := k.activity[s.stream.Name]
	a.AskedAt = now
	if !s.request.Held {
		a.WaitedAt = now
	}
	k.activity[s.stream.Name] = a
}

// Activity returns the times of a node's latest requests for the lease of a stream.
func (k *Keeper) Activity(node, stream string) Activity {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.activity[hubv1.StreamName(node, stream)]
}
