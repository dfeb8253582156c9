package migrations

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

const adoptPoll = 10 * time.Second

// adopt takes over the migrations to a host that the store has no record of, as after a restore from
// a backup. Nothing else would ever finish them. Their VMs appear among the host's unknown ones.
func (c *Controller) adopt(ctx context.Context, name string) (result reconcile.Result, err error) {
	var candidates []state
	err = c.Store.View(ctx, func(r store.Reader) error {
		host, err := atlas.Lookup(r, atlas.Hosts, name)
		if host == nil {
			return err
		}
		for _, unknown := range host.Status.UnknownVMs {
			result.After = adoptPoll // also for a VM that is yet to be adopted
			vm, err := atlas.LookupByMetalID(r, unknown.ID)
			if err != nil {
				return err
			}
			if vm != nil && vm.Status.ID == unknown.ID {
				source, err := atlas.Lookup(r, atlas.Hosts, vm.Status.Host)
				if err != nil {
					return err
				}
				candidates = append(candidates, state{vm: vm, source: source, destination: host})
			}
		}
		return nil
	})
	for _, s := range candidates {
		if s.source != nil && s.vm.Status.Migration == "" && atlas.HostResponds(s.source) && atlas.HostResponds(s.destination) {
			err = cmp.Or(c.adoptOne(ctx, s), err)
		}
	}
	return result, err
}

// adoptOne records the migration of s.vm if both hosts are taking part in the same one. That excludes
// the stale copy on a host that was force-removed and has rejoined.
func (c *Controller) adoptOne(ctx context.Context, s state) error {
	call, stop := context.WithTimeout(ctx, requestTimeout)
	defer stop()
	from, fromErr := c.Connect(s.source).GetVM(call, s.vm.Status.ID)
	to, toErr := c.Connect(s.destination).GetVM(call, s.vm.Status.ID)
	switch err := cmp.Or(fromErr, toErr); {
	case metal.ErrorCode(err) == metalv1.CodeNotFound:
		return nil
	case err != nil:
		return reconcile.Expected(fmt.Errorf("look for a migration of VM %s: %w", s.vm.Name, err))
	case from.Migration == nil || to.Migration == nil || from.Migration.ID != to.Migration.ID || to.Migration.Role != metalv1.RoleDestination:
		return nil
	}
	return c.Store.Update(ctx, func(tx store.Tx) error {
		vm, vmErr := atlas.Lookup(tx, atlas.VMs, s.vm.Name)
		host, hostErr := atlas.Lookup(tx, atlas.Hosts, s.destination.Name)
		if vm == nil || host == nil {
			return cmp.Or(vmErr, hostErr)
		}
		if vm.UID != s.vm.UID || vm.Status.Migration != "" || vm.Status.Host != s.source.Name {
			return nil // the VM changed while the hosts were queried
		}
		switch waiting, err := Unfinished(tx, vm); {
		case err != nil:
			return err
		case waiting != nil:
			fail(&waiting.Status, reasonCanceled, "the hosts are already moving the VM")
			if err := atlas.Migrations.Update(tx, waiting); err != nil {
				return err
			}
		}
		m := newMigration(vm, "")
		m.Labels = nil
		m.Status.ID = to.Migration.ID
		m.Status.Destination = host.Name
		m.Status.StartedAt = time.Now().UTC()
		report(&m.Status, atlasv1.MigrationCopying, "resuming a migration that the hosts had begun")
		if err := atlas.Migrations.Create(tx, m); err != nil {
			return err
		}
		host.Status.UnknownVMs = slices.DeleteFunc(host.Status.UnknownVMs, func(u atlasv1.UnknownVM) bool { return u.ID == to.ID })
		if err := atlas.SaveHost(tx, host); err != nil {
			return err
		}
		atlas.Reserve(vm, host.Name, atlas.SizeOf(&to.Desired))
		vm.Status.Migration = m.Name
		return c.saveStarted(tx, vm)
	})
}
