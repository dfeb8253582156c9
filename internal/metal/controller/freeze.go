package controller

import (
	"context"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	// agentTimeout is how long it takes to conclude that a guest runs no agent.
	agentTimeout  = 3 * time.Second
	freezeTimeout = 20 * time.Second
	thawTimeout   = 10 * time.Second
)

// WhileFrozen runs f with the guest's file systems flushed and frozen, and reports whether they
// were frozen throughout. If the guest cannot be frozen, f runs anyway. The caller must hold the
// VM's lock. The freeze is recorded first, so that Reconcile thaws the guest if this call does not.
func (c *Controller) WhileFrozen(ctx context.Context, id string, f func() error) (frozen bool, err error) {
	r, err := vm.Load(ctx, c.cfg.Store, id)
	if err != nil {
		return false, err
	}
	data := vm.GuestDataOf(r, c.cfg.UIDBase)
	if !c.canFreeze(ctx, data) {
		return false, f()
	}
	if err := c.setFrozen(ctx, id, true); err != nil {
		return false, err
	}
	freezeCtx, cancel := context.WithTimeout(ctx, freezeTimeout)
	freezeErr := c.cfg.Guest.Freeze(freezeCtx, data)
	cancel()
	if freezeErr != nil {
		c.cfg.Logger.WarnContext(ctx, "failed to freeze guest file systems", "vm", id, "error", freezeErr)
	}
	err = f()
	frozen, thawErr := c.thaw(context.WithoutCancel(ctx), r)
	if thawErr != nil {
		c.cfg.Logger.WarnContext(ctx, "failed to thaw guest file systems; retrying", "vm", id, "error", thawErr)
	}
	return frozen && freezeErr == nil, err
}

func (c *Controller) canFreeze(ctx context.Context, data vm.GuestData) bool {
	ctx, cancel := context.WithTimeout(ctx, agentTimeout)
	defer cancel()
	i, err := c.cfg.Hypervisor.Probe(ctx, data.ID)
	return err == nil && i.State == vm.Running && c.cfg.Guest.HasAgent(ctx, data)
}

func (c *Controller) thaw(ctx context.Context, r *vm.Record) (wasFrozen bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, thawTimeout)
	defer cancel()
	if wasFrozen, err = c.cfg.Guest.Thaw(ctx, vm.GuestDataOf(r, c.cfg.UIDBase)); err != nil {
		return false, err
	}
	return wasFrozen, c.setFrozen(ctx, r.Name, false)
}

func (c *Controller) setFrozen(ctx context.Context, id string, frozen bool) error {
	return c.cfg.Store.Update(ctx, func(tx store.Tx) error {
		r, err := vm.Records.Get(tx, id)
		if err != nil {
			return err
		}
		// Refuse to freeze if a migration has started since the caller's check, because the migration
		// would not thaw the guest.
		if err := vm.CheckMutable(r); frozen && err != nil {
			return err
		}
		r.Status.Checkpoint.Frozen = frozen
		return vm.Records.Update(tx, r)
	})
}
