package failover

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// The fence of a removed host is transferred to the host that reaches Ceph from one of its addresses. The name proves
// nothing, because the machine may join under another one, and another machine may take its name.

// hasFencedAddress reports whether host reaches Ceph from an address of the fence, and whether that is known yet.
func (r *run) hasFencedAddress(host *atlas.Host) (matches, known bool) {
	for pool, addresses := range r.fence.Status.Addresses {
		current := r.cfg.Storage.CurrentAddress(pool, host)
		matches = matches || slices.Contains(addresses, current)
		known = known || current.IsValid()
	}
	return matches, known
}

// blocksNothing reports whether the host was fenced before it had any key.
func (r *run) blocksNothing() bool {
	for _, addresses := range r.fence.Status.Addresses {
		if len(addresses) > 0 {
			return false
		}
	}
	return true
}

// identify handles a host that responds, and has the name of a removed host with a fence. It transfers the fence to that
// host if it is the same machine, and otherwise renames the fence.
func (r *run) identify(ctx context.Context) (reconcile.Result, error) {
	matches, known := r.hasFencedAddress(r.host)
	applies := matches || r.blocksNothing()
	if !applies && !known {
		return reconcile.Result{After: fastPoll}, nil
	}
	return reconcile.Result{After: fastPoll}, r.cfg.Store.Update(ctx, func(tx store.Tx) error {
		if applies {
			fence := *r.fence
			fence.Status.HostUID = r.host.UID
			return errors.Join(atlas.Fences.Update(tx, &fence), setFenced(tx, r.name, reasonHostLost, fencedMessage))
		}
		if migrating, err := r.markAbandoned(tx); err != nil || migrating {
			return err
		}
		return r.renameFence(tx, "removed-"+r.fence.UID, r.fence.Status)
	})
}

// resolveOrphanedFence lifts the fence of a removed host if it blocks nothing, or transfers it to a host that has one of
// its addresses. It reports whether either applies.
func (r *run) resolveOrphanedFence(ctx context.Context) (resolved bool, _ error) {
	if r.blocksNothing() {
		return true, r.lift(ctx)
	}
	var hosts []*atlas.Host
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		hosts, _, err = atlas.Hosts.List(view, store.Query{})
		return err
	})
	if err != nil {
		return false, fmt.Errorf("list hosts: %w", err)
	}
	for _, host := range hosts {
		matches, _ := r.hasFencedAddress(host)
		if matches && atlas.HostResponds(host) {
			return true, r.cfg.Store.Update(ctx, func(tx store.Tx) error { return r.transferFence(tx, host) })
		}
	}
	return false, nil
}

// transferFence assigns the fence to host, which keeps any current copy that it has been given meanwhile.
func (r *run) transferFence(tx store.Tx, host *atlas.Host) error {
	vms, err := atlas.FindVMs(tx, atlas.ByHost, host.Name)
	if err != nil {
		return fmt.Errorf("list the VMs of host %s: %w", host.Name, err)
	}
	status := r.fence.Status
	status.HostUID = host.UID
	status.StaleVMs = slices.DeleteFunc(slices.Clone(status.StaleVMs), func(id string) bool {
		return slices.ContainsFunc(vms, func(vm *atlas.VM) bool { return vm.Status.ID == id && !atlas.AwaitsRecovery(vm) })
	})
	return errors.Join(r.renameFence(tx, host.Name, status), setFenced(tx, host.Name, reasonHostLost, fencedMessage))
}

func (r *run) renameFence(tx store.Tx, name string, status atlas.FenceStatus) error {
	if _, err := tx.Delete(atlas.Fences.Kind.Name, r.name, r.fence.Revision); err != nil {
		return fmt.Errorf("delete the fence of host %s: %w", r.name, err)
	}
	if err := atlas.Fences.Create(tx, &atlas.Fence{Metadata: store.Metadata{Name: name}, Status: status}); err != nil {
		return fmt.Errorf("store the fence %s: %w", name, err)
	}
	return nil
}
