// Package lease elects one leader among the processes that share a store.
//
// The leader rewrites a record in the store. Another process takes over once it has seen that record
// unchanged for [Duration] by its own clock, so clocks need not agree. Each takeover increments the
// record's epoch, which [Fence] checks in every transaction of the leader.
package lease

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// Duration is how long a lease outlasts its last renewal.
	Duration = 10 * time.Second
	// renewDeadline is how long a leader continues without a renewal. The rest of Duration is its
	// time to stop.
	renewDeadline = 7 * time.Second
	renewInterval = 2 * time.Second
	pollInterval  = 500 * time.Millisecond

	blobName = "lease/leader"
)

// ErrLost means that the caller's term as the leader has ended. It wraps [store.ErrUnavailable].
var ErrLost = fmt.Errorf("%w: this replica is no longer the leader", store.ErrUnavailable)

// ErrNoLeader means that no process holds the lease.
var ErrNoLeader = errors.New("no replica is the leader")

// Holder identifies a leader.
type Holder struct {
	Name string `json:"name"`
	// Address is where other processes reach it, as host:port.
	Address string `json:"address"`
}

// record is the stored lease. Holder is zero once it has been released.
type record struct {
	Holder
	Epoch    int64 `json:"epoch"`
	Renewals int64 `json:"renewals"`
	// rollbacks is [store.Reader.Rollbacks] when this process acquired the lease. It is not stored.
	rollbacks int64
}

// sameTerm compares the holders too, because a database that has lost a takeover issues its epoch again.
func (rec record) sameTerm(other record) bool {
	return rec.Epoch == other.Epoch && rec.Holder == other.Holder
}

func read(r store.Reader) (rec record, raw []byte, err error) {
	raw, err = r.Blob(blobName)
	if errors.Is(err, store.ErrNotFound) {
		return rec, nil, nil
	}
	if err == nil {
		err = store.DecodeError(json.Unmarshal(raw, &rec))
	}
	return rec, raw, err
}

// Reset deletes the lease from a copy of the database, so that a restored server need not wait for it.
func Reset(tx store.Tx) error { return tx.DeleteBlob(blobName) }

func (rec record) write(tx store.Tx) error {
	raw, err := json.Marshal(rec)
	if err != nil {
		return fmt.Errorf("encode lease: %w", err)
	}
	return tx.PutBlob(blobName, raw)
}

// Observer measures how long a value that its owner keeps rewriting has stayed the same. The zero
// value is ready for use. It is safe for concurrent use.
type Observer struct {
	mu    sync.Mutex
	value []byte
	since time.Time
}

// Age records the current value, and returns the time since it was first seen.
func (o *Observer) Age(value []byte) time.Duration {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.since.IsZero() || !bytes.Equal(value, o.value) {
		o.value = value
		o.since = time.Now()
	}
	return time.Since(o.since)
}

// Elector takes part in the election, and tracks the current leader.
type Elector struct {
	store    store.Store
	logger   *slog.Logger
	observer Observer

	mu      sync.Mutex
	current record
	// deposed is canceled when current is replaced.
	deposed context.Context
	depose  context.CancelFunc
	// err is the result of the latest attempt to read or renew the lease.
	err error
}

// NewElector returns an Elector that knows no leader until [Elector.Acquire] is called.
func NewElector(s store.Store, logger *slog.Logger) *Elector {
	return &Elector{store: s, logger: logger}
}

// Leader returns the last known leader, and a context that is canceled once another has taken over
// or the lease was released. It returns ErrNoLeader, or the store's error if the lease is unreadable.
func (e *Elector) Leader() (Holder, context.Context, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	switch {
	case e.err != nil:
		return Holder{}, nil, e.err
	case e.current.Name == "":
		return Holder{}, nil, ErrNoLeader
	}
	return e.current.Holder, e.deposed, nil
}

// observe records the result of reading or writing the lease.
func (e *Elector) observe(rec record, err error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.err = err
	if err != nil || rec.sameTerm(e.current) {
		return
	}
	if e.depose != nil {
		e.depose()
	}
	e.current = rec
	e.deposed, e.depose = context.WithCancel(context.Background())
	if rec.Name != "" {
		e.logger.Info("leader elected", "leader", rec.Name, "address", rec.Address, "epoch", rec.Epoch)
	}
}

// Acquire blocks until self holds the lease, or returns the error of ctx. The caller must release
// the term before it calls Acquire again.
func (e *Elector) Acquire(ctx context.Context, self Holder) (*Term, error) {
	for {
		started := time.Now()
		rec, won, err := e.tryAcquire(ctx, self)
		e.observe(rec, err)
		if won {
			return e.begin(ctx, rec, started), nil
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(pollInterval):
		}
	}
}

// Follow tracks the leader without competing, until ctx is done. After that, [Elector.Leader] fails.
func (e *Elector) Follow(ctx context.Context) {
	for ctx.Err() == nil {
		var rec record
		err := e.store.View(ctx, func(r store.Reader) (err error) {
			rec, _, err = read(r)
			return err
		})
		e.observe(rec, err)
		select {
		case <-ctx.Done():
		case <-time.After(pollInterval):
		}
	}
	e.observe(record{}, errors.New("this replica is shutting down"))
}

// tryAcquire returns the current record, and reports whether it has just been written for self.
func (e *Elector) tryAcquire(ctx context.Context, self Holder) (rec record, won bool, err error) {
	vacant := func(r store.Reader) (bool, error) {
		var raw []byte
		if rec, raw, err = read(r); err != nil {
			return false, err
		}
		return e.observer.Age(raw) >= Duration || rec.Name == "", nil
	}
	err = e.store.View(ctx, func(r store.Reader) (err error) {
		won, err = vacant(r)
		return err
	})
	if err != nil || !won {
		return rec, false, err
	}
	err = e.store.Update(ctx, func(tx store.Tx) (err error) {
		won, err = vacant(tx)
		if !won {
			return err
		}
		rec = record{Holder: self, Epoch: rec.Epoch + 1, rollbacks: tx.Rollbacks()}
		return rec.write(tx)
	})
	return rec, won && err == nil, err
}
