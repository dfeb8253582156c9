package failover

import (
	"context"
	"errors"
	"fmt"
	"slices"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// The fence of a removed host is transferred to the host that reaches Ceph from one of its addresses. The name proves
// nothing, because the machine may join under another one, and another machine may take its name. A host that joins
// while there is a fence is therefore not Ready until its address has been compared with every fence.

// hasFencedAddress reports whether host reaches Ceph from an address of fence, and whether it has an address at all.
func (c *Controller) hasFencedAddress(host *atlas.Host, fence *atlas.Fence) (matches, known bool) {
	for pool, addresses := range fence.Status.Addresses {
		current := c.cfg.Storage.CurrentAddress(pool, host)
		matches = matches || slices.Contains(addresses, current)
		known = known || current.IsValid()
	}
	return matches, known
}

// matchFence reports whether the host is the machine that fence blocks. A host without a route to Ceph is undecided if it
// has one of the stale copies, and otherwise does not match.
func (r *run) matchFence(ctx context.Context, fence *atlas.Fence) (matches, decided bool, _ error) {
	for pool := range fence.Status.Addresses {
		if err := r.cfg.Storage.RefreshAddress(ctx, pool, r.host); err != nil {
			return false, false, reconcile.Expected(fmt.Errorf("find the address of host %s in storage pool %s: %w", r.name, pool, err))
		}
	}
	matches, known := r.hasFencedAddress(r.host, fence)
	if known {
		return matches, true, nil
	}
	guests, volumes, err := r.listCopies(ctx)
	if err != nil {
		return false, false, reconcile.Expected(fmt.Errorf("check the VMs of host %s: %w", r.name, err))
	}
	hasStaleVM := slices.ContainsFunc(guests, func(vm metalv1.VM) bool { return slices.Contains(fence.Status.StaleVMs, vm.ID) })
	hasStaleVolume := slices.ContainsFunc(volumes, func(v metalv1.Volume) bool { return slices.Contains(fence.Status.StaleVolumes, v.ID) })
	return false, !hasStaleVM && !hasStaleVolume, nil
}

const noRouteMessage = "the host has stale copies from before it was fenced, but no route to Ceph; repair that route to have them discarded"

// checkOtherFences admits a new host unless a fence with another name may apply to it.
func (r *run) checkOtherFences(ctx context.Context) (reconcile.Result, error) {
	var fences []*atlas.Fence
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		fences, _, err = atlas.Fences.List(view, store.Query{})
		return err
	})
	if err != nil {
		return reconcile.Result{}, fmt.Errorf("list fences: %w", err)
	}
	for _, fence := range fences {
		if fence.Status.Lifting {
			continue
		}
		matches, decided, err := r.matchFence(ctx, fence)
		switch {
		case err != nil:
			return reconcile.Result{}, err
		case !decided:
			return r.holdBack(ctx, noRouteMessage)
		case matches:
			// The fence's own reconcile transfers it, so that the transfer cannot race with an eviction.
			r.wake(controllerName, fence.Name)
			return r.holdBack(ctx, fmt.Sprintf("the host has an address that was fenced as host %s; if that host still exists, delete it with force", fence.Name))
		}
	}
	return reconcile.Result{}, r.cfg.Store.Update(ctx, func(tx store.Tx) error {
		current, _, err := atlas.Fences.List(tx, store.Query{})
		if err != nil {
			return fmt.Errorf("list fences: %w", err)
		}
		if !slices.EqualFunc(current, fences, func(a, b *atlas.Fence) bool { return a.Revision == b.Revision }) {
			return store.ErrConflict
		}
		host := *r.host // its revision makes the update fail if it has been given a fence
		atlas.RemoveCondition(&host.Status.Readiness, atlasv1.ConditionFenced)
		return atlas.Hosts.Update(tx, &host)
	})
}

// holdBack records why a fence may apply to the host.
func (r *run) holdBack(ctx context.Context, message string) (reconcile.Result, error) {
	return reconcile.Result{After: slowPoll}, r.cfg.Store.Update(ctx, func(tx store.Tx) error {
		host := *r.host
		atlas.SetCondition(&host.Status.Readiness, atlasv1.ConditionFenced, false, atlas.ReasonFenceChecking, message)
		return atlas.Hosts.Update(tx, &host)
	})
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
	matches, decided, err := r.matchFence(ctx, r.fence)
	if err != nil {
		return reconcile.Result{}, err
	}
	applies := matches || r.blocksNothing()
	if !applies && !decided {
		return r.holdBack(ctx, noRouteMessage)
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
		matches, _ := r.hasFencedAddress(host, r.fence)
		if matches && answers(host) {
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
	if err := atlas.Fences.Create(tx, &atlas.Fence{Name: name, Status: status}); err != nil {
		return fmt.Errorf("store the fence %s: %w", name, err)
	}
	return nil
}
