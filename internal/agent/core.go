package agent

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	mathrand "math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/kernel/store"
)

// Timing holds the delays used by Core. Zero fields use the default in parentheses.
type Timing struct {
	// RestartMin and RestartMax bound the backoff for restarting a failed stream (1s, 1m). It
	// resets once a run has been ready for StableAfter (1m).
	RestartMin, RestartMax, StableAfter time.Duration
	// ReadyWithin is how long a run has to become ready before its attempt fails (30s). The run is
	// not stopped.
	ReadyWithin time.Duration
	// FetchMin and FetchMax bound the backoff for config downloads (1s, 30s).
	FetchMin, FetchMax time.Duration
	// StoreRetry is the delay after a failed database write (2s).
	StoreRetry time.Duration
	// UnhealthyAfter is how long a problem must last before it is reported (10s). FallBackAfter is
	// how long it must last before a version that never proved healthy is replaced with the last one
	// that did (20s).
	UnhealthyAfter, FallBackAfter time.Duration
	// ProveAfter is how long a version must be ready without a problem to prove healthy (3s).
	// ProveIdleAfter applies instead while the run has not delivered a message (30s).
	ProveAfter, ProveIdleAfter time.Duration
}

func (t Timing) withDefaults() Timing {
	t.RestartMin = cmp.Or(t.RestartMin, time.Second)
	t.RestartMax = cmp.Or(t.RestartMax, time.Minute)
	t.StableAfter = cmp.Or(t.StableAfter, time.Minute)
	t.ReadyWithin = cmp.Or(t.ReadyWithin, 30*time.Second)
	t.FetchMin = cmp.Or(t.FetchMin, time.Second)
	t.FetchMax = cmp.Or(t.FetchMax, 30*time.Second)
	t.StoreRetry = cmp.Or(t.StoreRetry, 2*time.Second)
	t.UnhealthyAfter = cmp.Or(t.UnhealthyAfter, 10*time.Second)
	t.FallBackAfter = cmp.Or(t.FallBackAfter, 20*time.Second)
	t.ProveAfter = cmp.Or(t.ProveAfter, 3*time.Second)
	t.ProveIdleAfter = cmp.Or(t.ProveIdleAfter, 30*time.Second)
	return t
}

// CoreConfig configures a [Core]. Only Store is required; it must be opened with [Kinds].
type CoreConfig struct {
	Store  store.Store
	Logger *slog.Logger
	// Now is the node's monotonic clock.
	Now func() time.Time
	// SinceBoot is the clock of leases; see [supervise.SinceBoot].
	SinceBoot func() time.Duration
	// Rand returns numbers in [0, 1) for jitter.
	Rand func() float64
	// NewID returns unique IDs for runs and boots.
	NewID  func() string
	Timing Timing
}

// Boot identifies one start of the agent. Seq increases with every start.
type Boot struct {
	ID  string
	Seq int64
}

// Core is the agent's state machine. It is safe for concurrent use, and its only I/O is the store.
type Core struct {
	config CoreConfig
	timing Timing
	boot   Boot

	mu        sync.Mutex
	streams   map[string]*stream
	contents  map[contentKey]hubv1.Engine
	fetches   map[contentKey]*fetch
	leftovers []string
	// stored holds the state directories that have messages, by stream ID.
	stored map[string]storedMessages
	// released holds the leases whose release the hub has not confirmed.
	released []agentv1.Lease
	// retired is set by [Core.Retire].
	retired bool
	// storeRetryAt is the earliest retry after a failed write.
	storeRetryAt time.Time
	storeErr     error
	reporting    reporting
}

// stream is a stream's durable record and its in-memory state.
type stream struct {
	id string
	// rec is the current record, and saved the last one written to the store.
	rec, saved Record
	dirty      bool
	run        *activeRun
	check      *check
	lease      lease
	failures   int
	retryAt    time.Time
	halted     bool // the last failure is not retryable
	// failing is the config to which failures, retryAt and halted apply. They do not delay other
	// configs.
	failing Target
	// lastFailure is cleared when a run becomes ready.
	lastFailure *hubv1.Failure
	starts      int64
	// exits counts the failed runs of an unproved version in this generation. Unlike failures, it
	// survives the hub's retries.
	exits int
	// recountedAt is when the stored messages last changed other than by a running pipeline.
	recountedAt time.Time
	// acked is the last report that the hub acknowledged.
	acked *agentv1.StreamReport
	// queuedAttempts holds the state in which each attempt was last queued for reporting.
	queuedAttempts map[string]hubv1.AttemptState
}

// check is a pending or passed config validation.
type check struct {
	token  string
	target Target
	passed bool
}

// OpenCore loads the stored state and starts a new boot. Restarts that the previous boot did not
// complete are marked as interrupted.
func OpenCore(ctx context.Context, config CoreConfig) (*Core, error) {
	if config.Logger == nil {
		config.Logger = slog.New(slog.DiscardHandler)
	}
	if config.Now == nil {
		config.Now = time.Now
	}
	if config.SinceBoot == nil {
		config.SinceBoot = supervise.SinceBoot
	}
	if config.Rand == nil {
		config.Rand = mathrand.Float64
	}
	if config.NewID == nil {
		config.NewID = newID
	}
	c := &Core{
		config: config, timing: config.Timing.withDefaults(),
		boot: Boot{ID: config.NewID()}, stored: map[string]storedMessages{},
	}
	if err := config.Store.Update(ctx, c.load); err != nil {
		return nil, fmt.Errorf("load agent state: %w", err)
	}
	c.reporting = newReporting(config.Now())
	for _, id := range c.streamIDs() {
		s := c.streams[id]
		c.leftovers = append(c.leftovers, s.rec.Runs...)
		c.queueAttempts(s)
	}
	return c, nil
}

func newID() string {
	raw := make([]byte, 16)
	_, _ = rand.Read(raw) // never fails
	return hex.EncodeToString(raw)
}

const bootBlob = "agent/boot"

func (c *Core) load(tx store.Tx) error {
	seq, err := nextBoot(tx)
	if err != nil {
		return err
	}
	c.boot.Seq = seq
	if c.contents, err = loadContents(tx); err != nil {
		return err
	}
	c.fetches = map[contentKey]*fetch{}
	c.streams = map[string]*stream{}
	all, _, err := records.List(tx, store.Query{})
	if err != nil {
		return fmt.Errorf("list stream records: %w", err)
	}
	for _, r := range all {
		if recoverRecord(&r.Spec) {
			if err := records.Update(tx, r); err != nil {
				return fmt.Errorf("update the record of stream %s: %w", r.Name, err)
			}
		}
		s := &stream{id: r.Name, rec: r.Spec, saved: r.Spec.clone(), queuedAttempts: map[string]hubv1.AttemptState{}}
		// Mark all attempts but the latest as already queued: the hub no longer needs their results.
		superseded := s.saved.Attempts[:max(0, len(s.saved.Attempts)-1)]
		for _, a := range superseded {
			s.queuedAttempts[a.ID] = a.State
		}
		c.streams[s.id] = s
	}
	return nil
}

func nextBoot(tx store.Tx) (int64, error) {
	raw, err := tx.Blob(bootBlob)
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return 0, fmt.Errorf("read boot counter: %w", err)
	}
	seq := int64(0)
	if err == nil {
		if seq, err = strconv.ParseInt(string(raw), 10, 64); err != nil {
			return 0, fmt.Errorf("corrupt boot counter: %w", err)
		}
	}
	seq++
	return seq, tx.PutBlob(bootBlob, strconv.AppendInt(nil, seq, 10))
}

// recoverRecord interrupts unfinished restarts and fails the attempt that was waiting for one. It
// also clears a failure that a missing variable caused.
func recoverRecord(r *Record) (changed bool) {
	changed = r.interruptActions()
	if r.Failure != nil && r.Failure.Code == hubv1.CodeVariableMissing {
		// The agent's environment may define the variable now.
		r.Failure = nil
		changed = true
	}
	if a := r.attempt(); a.open() && r.interrupted() {
		a.State = hubv1.AttemptFailed
		a.Failure = interruptedFailure(r.Target.ActionID)
		changed = true
	}
	return changed
}

// interrupted reports whether the target's restart was interrupted.
func (r *Record) interrupted() bool {
	a := r.action(r.Target.ActionID)
	return a != nil && a.State == ActionInterrupted
}

func interruptedFailure(action string) *hubv1.Failure {
	return failure(hubv1.ClassPermanent, "action_interrupted", "restart "+action+" was interrupted with an unknown outcome and will not be repeated")
}

func (c *Core) streamIDs() []string { return slices.Sorted(maps.Keys(c.streams)) }

// Boot returns the current boot.
func (c *Core) Boot() Boot { return c.boot }

// Leftovers returns the tokens of runs from earlier boots that may still have processes.
func (c *Core) Leftovers() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.leftovers)
}

// Cleaned records that all leftover processes have exited. No run starts until then.
func (c *Core) Cleaned(ctx context.Context) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.streams {
		for _, token := range slices.Clone(s.rec.Runs) {
			if slices.Contains(c.leftovers, token) {
				s.rec.removeRun(token)
				s.dirty = true
			}
		}
	}
	c.leftovers = nil
	return c.save(ctx)
}

// save writes all dirty records. On failure they stay dirty and their attempts are not reported.
func (c *Core) save(ctx context.Context) error {
	var changed []*stream
	for _, id := range c.streamIDs() {
		if s := c.streams[id]; s.dirty {
			changed = append(changed, s)
		}
	}
	return c.saveStreams(ctx, changed...)
}

func (c *Core) saveStreams(ctx context.Context, changed ...*stream) error {
	if len(changed) == 0 {
		return nil
	}
	err := c.config.Store.Update(ctx, func(tx store.Tx) error {
		for _, s := range changed {
			if err := put(tx, records, s.id, s.rec); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		c.storeRetryAt = c.config.Now().Add(c.timing.StoreRetry)
		c.storeErr = err
		return fmt.Errorf("save stream records: %w", err)
	}
	c.storeErr, c.storeRetryAt = nil, time.Time{}
	for _, s := range changed {
		s.saved = s.rec.clone()
		s.dirty = false
		c.queueAttempts(s)
	}
	return nil
}

// put creates or replaces the named object.
func put[S any](tx store.Tx, kind store.Type[S, struct{}], name string, spec S) error {
	r, err := kind.Get(tx, name)
	if errors.Is(err, store.ErrNotFound) {
		return kind.Create(tx, &store.Resource[S, struct{}]{Name: name, Spec: spec})
	}
	if err != nil {
		return err
	}
	r.Spec = spec
	return kind.Update(tx, r)
}

// StoreError returns the error of the last write, or nil if it succeeded.
func (c *Core) StoreError() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.storeErr
}
