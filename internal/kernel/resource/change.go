package resource

import (
	"context"
	"errors"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/ratelimit"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// FlagForce requires the admin role if it is among the [Info.DeleteFlags] of a kind.
const FlagForce = "force"

// Request holds the target and options of a write.
type Request struct {
	Ref
	// DryRun rolls the write back.
	DryRun bool
	// Force allows an update to remove the server's finalizers.
	Force bool
	// ResourceVersion, if not zero, restricts a deletion to that version.
	ResourceVersion int64
	// Flags holds the values of [Info.DeleteFlags].
	Flags map[string]bool

	// The routes set the remaining fields. Writes need kinds to find orphans and cascades.
	kinds   Registry
	limiter *ratelimit.Queue
	// reveal exempts the caller from Redact.
	reveal bool
	// set, if not nil, supplies the transaction of the write and receives its effects.
	set *SetWrite
}

// InSet reports whether the write belongs to a set of manifests.
func (r Request) InSet() bool { return r.set != nil }

// Change is a write in progress, as hooks see it.
type Change[S, T any] struct {
	Request
	Tx *Tx
	// Input is the request body, or nil on delete. Hooks must not modify it.
	Input *meta.Resource[S, T]
	// Old is nil on create. On delete, New is nil until AfterWrite, where it is the deleted object.
	Old, New *store.Resource[S, T]
	// Removed reports to AfterWrite that the object no longer exists: it was deleted without
	// finalizers, or an update removed the last finalizer.
	Removed bool
	// Warnings are sent to the client in Warning headers.
	Warnings []string
}

// IsDelete reports whether the write is a deletion.
func (c *Change[S, T]) IsDelete() bool { return c.Input == nil }

// Result is the outcome of a write.
type Result[S, T any] struct {
	// Stored is the object as written, including its secrets.
	Stored *store.Resource[S, T]
	// Object is the object as it is served.
	Object   meta.Resource[S, T]
	Warnings []string
}

// Tx is a store transaction that can defer slow work with [Compute].
type Tx struct {
	store.Tx
	// scope keeps apart the computations of the objects in a set.
	scope   string
	results map[computeKey]any
	pending map[computeKey]func() any
}

type computeKey struct{ scope, key string }

// Shared returns a view of tx in which the objects of a set share the results of [Compute]. Its keys
// must identify all inputs, including those that belong to the object.
func (tx *Tx) Shared() *Tx { return &Tx{Tx: tx.Tx, results: tx.results, pending: tx.pending} }

// Compute returns the result of f without running it inside the transaction, which would block
// all other writers. The first call for a key returns the zero value. The transaction is then
// rolled back, whatever its outcome, and repeated after f has run. The key must identify all
// inputs of f that can differ between attempts.
func Compute[V any](tx *Tx, key string, f func() V) V {
	scoped := computeKey{tx.scope, key}
	result, ok := tx.results[scoped]
	if !ok {
		tx.pending[scoped] = func() any { return f() }
	}
	value, _ := result.(V)
	return value
}

const (
	// maxComputeRounds limits the attempts of a write whose [Compute] inputs keep changing.
	maxComputeRounds = 16
	// slowWrites is the number of writes that may run [Compute] functions or dry run diffs at once.
	slowWrites = 2
	// slowWait and slowTimeout limit how long one of them may wait and run.
	slowWait, slowTimeout = 20 * time.Second, 30 * time.Second
)

// slowWork is a write's claim on the limiter, which it takes only if it turns out to be slow.
type slowWork struct {
	limiter  *ratelimit.Queue
	release  func()
	timeout  time.Duration
	deadline time.Time
	// results holds what [Compute] functions have returned.
	results map[computeKey]any
}

// begin acquires a slot of the limiter, unless the write already has one.
func (w *slowWork) begin(ctx context.Context) (err error) {
	if w.deadline.IsZero() {
		if w.limiter != nil {
			w.release, err = w.limiter.Acquire(ctx, rest.CallerName(ctx))
		}
		w.deadline = time.Now().Add(w.timeout)
	}
	return err
}

func (w *slowWork) end() {
	if w.release != nil {
		w.release()
	}
}

// errRollback discards a transaction without failing the request.
var errRollback = errors.New("rollback")

// transact repeats f until it has no pending computations, then commits unless dryRun is set.
func transact(ctx context.Context, s store.Store, dryRun bool, slow *slowWork, f func(*Tx) error) error {
	if slow.results == nil {
		slow.results = map[computeKey]any{}
	}
	tx := &Tx{results: slow.results, pending: map[computeKey]func() any{}}
	for range maxComputeRounds {
		err := s.Update(ctx, func(inner store.Tx) error {
			tx.Tx = inner
			clear(tx.pending)
			err := f(tx)
			dryRunSucceeded := dryRun && err == nil
			if len(tx.pending) > 0 || dryRunSucceeded {
				return errRollback
			}
			return err
		})
		if !errors.Is(err, errRollback) {
			return err
		}
		if len(tx.pending) == 0 {
			return nil
		}
		if slow.limiter != nil && slow.release == nil {
			// This write is about to wait for a slot. Drop the pending functions, or each waiting write
			// would keep their inputs in memory. The next round registers them again.
			clear(tx.pending)
		}
		if err := slow.begin(ctx); err != nil {
			return err
		}
		for key, compute := range tx.pending {
			if err := ctx.Err(); err != nil {
				return err
			}
			if time.Now().After(slow.deadline) {
				return rest.Unavailable("validation took longer than %s; try again, or make the object and related ones smaller", slow.timeout)
			}
			tx.results[key] = compute()
		}
	}
	return rest.Conflict("related objects kept changing during validation; try again")
}

// write runs mutate, which stores c.New, along with the steps that all writes share.
func (d *Definition[S, T]) write(
	ctx context.Context, s store.Store, req Request, in *meta.Resource[S, T], mutate func(*Change[S, T]) error,
) (*Result[S, T], error) {
	if in != nil {
		if err := d.checkType(in.APIVersion, in.Kind); err != nil {
			return nil, err
		}
	}
	var (
		result        Result[S, T]
		old           *store.Resource[S, T]
		before, after Snapshot
		consequences  []meta.Consequence
	)
	attempt := func(tx *Tx) (err error) {
		c := &Change[S, T]{Request: req, Tx: tx, Input: in}
		if before, err = d.snapshot(c); err != nil {
			return err
		}
		if err := mutate(c); err != nil || len(tx.pending) > 0 {
			return err
		}
		if err := d.afterWrite(ctx, c); err != nil {
			return err
		}
		if consequences, err = d.consequences(c); err != nil {
			return err
		}
		if after, err = d.snapshot(c); err != nil {
			return err
		}
		old = c.Old
		result.Stored = c.New
		result.Warnings = c.Warnings
		result.Object, err = d.renderJoined(tx, c.New, req.reveal)
		return err
	}
	afterCommit := func() {
		if d.AfterCommit != nil {
			d.AfterCommit(old == nil)
		}
	}
	if w := req.set; w != nil {
		err := attempt(w.Tx)
		w.Warnings = append(w.Warnings, result.Warnings...)
		w.Consequences = consequences
		w.before, w.after = before, after
		w.afterCommit = afterCommit
		return &result, err
	}
	slow := &slowWork{limiter: req.limiter, timeout: slowTimeout}
	defer slow.end()
	if req.DryRun && d.Snapshot != nil {
		if err := slow.begin(ctx); err != nil {
			return nil, err
		}
	}
	if err := transact(ctx, s, req.DryRun, slow, attempt); err != nil {
		return nil, err
	}
	if req.DryRun {
		rest.MarkAudited(ctx) // nothing changed, so there is nothing to record
		ctx, cancel := context.WithDeadline(ctx, slow.deadline)
		defer cancel()
		if err := result.markDryRun(ctx, old, before, after); err != nil {
			return nil, err
		}
		result.Object.DryRun.Consequences = consequences
		return &result, nil
	}
	afterCommit()
	return &result, nil
}

// afterWrite runs the hook and reloads c.New, which the hook may have written again.
func (d *Definition[S, T]) afterWrite(ctx context.Context, c *Change[S, T]) (err error) {
	if d.AfterWrite == nil {
		return nil
	}
	if err := d.AfterWrite(ctx, c); err != nil || c.Removed {
		return err
	}
	c.New, err = d.objects().Get(c.Tx, c.New.Name)
	return err
}

func (d *Definition[S, T]) snapshot(c *Change[S, T]) (Snapshot, error) {
	if !c.DryRun || d.Snapshot == nil {
		return nil, nil
	}
	return d.Snapshot(c.Tx, d.storedName(c.Ref))
}

// markDryRun describes the write's effects and removes the identifiers that were rolled back.
func (r *Result[S, T]) markDryRun(ctx context.Context, old *store.Resource[S, T], before, after Snapshot) (err error) {
	m := &r.Object.Metadata
	m.UID, m.ResourceVersion = "", 0
	if old != nil {
		m.UID, m.ResourceVersion = old.UID, old.Revision
	}
	r.Object.DryRun = &meta.DryRun{Machines: []meta.MachineDifference{}}
	if after != nil {
		r.Object.DryRun, err = after.Diff(ctx, before)
	}
	return err
}
