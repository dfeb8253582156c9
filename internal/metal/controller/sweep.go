package controller

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"freehold.dev/freehold/internal/metal/vm"
)

// ErrNoRecords means that the host has VM disks but no VM records, which suggests a lost database.
var ErrNoRecords = errors.New("found VM disks but no VM records: restore metald.db or remove the disks manually")

// Sweep removes orphaned processes, networks and disks, continuing past individual failures. It
// must run at startup, before any VM is created. If it returns ErrNoRecords, it has removed
// nothing.
func (c *Controller) Sweep(ctx context.Context) error {
	records, err := vm.LoadAll(ctx, c.cfg.Store)
	if err != nil {
		return fmt.Errorf("list VMs: %w", err)
	}
	ids, slots := map[string]bool{}, map[int]bool{}
	for _, r := range records {
		ids[r.Name] = true
		slots[r.Spec.Slot] = true
	}
	disks, err := c.cfg.Storage.IDs(ctx)
	if err != nil {
		return fmt.Errorf("list disks: %w", err)
	}
	if len(records) == 0 && len(disks) > 0 {
		return ErrNoRecords
	}
	processes, err := c.cfg.Hypervisor.Instances(ctx)
	if err != nil {
		return fmt.Errorf("list processes: %w", err)
	}
	orphans := map[string]bool{}
	for _, id := range slices.Concat(disks, processes) {
		if !ids[id] {
			orphans[id] = true
		}
	}
	var errs []error
	for _, id := range slices.Sorted(maps.Keys(orphans)) {
		c.cfg.Logger.WarnContext(ctx, "removing orphaned VM", "vm", id)
		if err := c.removeOrphan(ctx, id); err != nil {
			errs = append(errs, fmt.Errorf("remove orphaned VM %s: %w", id, err))
		}
	}
	return errors.Join(append(errs, c.sweepNetworks(ctx, slots))...)
}

func (c *Controller) removeOrphan(ctx context.Context, id string) error {
	if err := c.removeRuntime(ctx, id); err != nil {
		return err // keep the disk while the process may be running
	}
	return c.removeDisk(ctx, id)
}

func (c *Controller) sweepNetworks(ctx context.Context, known map[int]bool) error {
	slots, err := c.cfg.Network.Slots(ctx)
	if err != nil {
		return fmt.Errorf("list networks: %w", err)
	}
	var errs []error
	for _, slot := range slots {
		if known[slot] {
			continue
		}
		if err := c.cfg.Network.Remove(ctx, slot); err != nil {
			errs = append(errs, fmt.Errorf("remove orphaned network in slot %d: %w", slot, err))
		}
	}
	return errors.Join(errs...)
}
