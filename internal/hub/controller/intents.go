package controller

import (
	"context"
	"time"

	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/ledger"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// intentsDebounce batches changes to a node's intents. It must stay well below [hub.RetryMin].
const intentsDebounce = 200 * time.Millisecond

// Intents handles lease expiry, retries and redelivery. It is keyed by node ID.
type Intents struct{ Config }

// Controller returns the controller definition.
func (c *Intents) Controller() reconcile.Controller {
	return reconcile.Controller{
		Name: IntentsName, Reconciler: c, Workers: 4, Debounce: intentsDebounce,
		Sources: []reconcile.Source{{Query: openOperations(), Keys: nodeOfOpen}},
	}
}

func nodeOfOpen(e store.Event) []string { return []string{e.Object.Labels[hub.LabelNode]} }

// Reconcile handles a node's expired deadlines and requeues it for the next one.
func (c *Intents) Reconcile(ctx context.Context, node string) (reconcile.Result, error) {
	var step ledger.Step
	err := c.Store.View(ctx, func(r store.Reader) (err error) {
		step, err = c.Ledger.Next(r, node)
		return err
	})
	if err == nil && step.Advance {
		err = c.Store.Update(ctx, func(tx store.Tx) (err error) {
			step, err = c.Ledger.Advance(tx, node)
			return err
		})
	}
	if err != nil {
		return reconcile.Result{}, err
	}
	if step.WakeNode || step.FullRequired {
		c.Presence.Wake(node)
	}
	return reconcile.Result{After: step.After}, nil
}
