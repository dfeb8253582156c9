package controller

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"time"

	"freehold.dev/freehold/internal/hub/idempotency"
	"freehold.dev/freehold/internal/kernel/audit"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	janitorKey      = "retention"
	janitorInterval = 10 * time.Minute
	// trimBatch limits deletions per transaction, so that other writers are not delayed.
	trimBatch = 200
	// configBatch is larger, because each transaction has to read all streams.
	configBatch = 1000
)

// Janitor deletes expired operations, config versions, idempotency records and audit entries.
type Janitor struct{ Config }

// Controller returns the controller definition. Once woken, the janitor requeues itself.
func (c *Janitor) Controller() reconcile.Controller {
	return reconcile.Controller{Name: JanitorName, Reconciler: c, BackoffMax: janitorInterval}
}

// Reconcile runs every cleanup, even if one fails.
func (c *Janitor) Reconcile(ctx context.Context, _ string) (reconcile.Result, error) {
	now := c.Now()
	err := errors.Join(
		c.trimOperations(ctx),
		c.sweepConfigs(ctx),
		idempotency.Trim(ctx, c.Store, now),
		audit.Trim(ctx, c.Store, now),
	)
	jitter := rand.N(janitorInterval / 10)
	return reconcile.Result{After: janitorInterval + jitter}, err
}

func (c *Janitor) trimOperations(ctx context.Context) error {
	for {
		var names []string
		err := c.Store.View(ctx, func(r store.Reader) (err error) {
			names, err = c.Ledger.Expired(r, trimBatch)
			return err
		})
		if err != nil || len(names) == 0 {
			return err
		}
		n := 0
		err = c.Store.Update(ctx, func(tx store.Tx) (err error) {
			n, err = c.Ledger.Trim(tx, names)
			return err
		})
		if err != nil || n == 0 {
			return err
		}
		c.Logger.DebugContext(ctx, "deleted expired operations", slog.Int("operations", n))
	}
}

func (c *Janitor) sweepConfigs(ctx context.Context) error {
	// Look first, because there is rarely anything to do, and a transaction delays other writers.
	pending := 0
	err := c.Store.View(ctx, func(r store.Reader) error {
		sweep, err := c.Ledger.PlanConfigSweep(r, 1)
		pending = sweep.Len()
		return err
	})
	for more := pending > 0; more && err == nil; {
		err = c.Store.Update(ctx, func(tx store.Tx) error {
			n, err := c.Ledger.SweepConfigs(tx, configBatch)
			more = n == configBatch
			return err
		})
	}
	return err
}
