package failover

import (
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

// discardPoll is how often a host is asked whether its stale VMs are gone.
const discardPoll = 500 * time.Millisecond

// readmit discards the stale copies on a fenced host that has returned, and then marks the fence as lifting.
func (r *run) readmit(ctx context.Context) (reconcile.Result, error) {
	gone, err := r.discardAll(ctx, r.fence.Status.StaleVMs, r.discardVM)
	if gone {
		gone, err = r.discardVolumes(ctx)
	}
	if !gone {
		return reconcile.Result{After: discardPoll}, reconcile.Expected(err)
	}
	obstacle, err := r.findStaleGuest(ctx)
	if err != nil {
		return reconcile.Result{}, reconcile.Expected(fmt.Errorf("check the VMs of host %s: %w", r.name, err))
	}
	if obstacle != "" {
		err := r.cfg.Store.Update(ctx, func(tx store.Tx) error { return setFenced(tx, r.name, reasonHostLost, obstacle) })
		return reconcile.Result{After: slowPoll}, err
	}
	err = r.cfg.Store.Update(ctx, func(tx store.Tx) error {
		fence := *r.fence // its revision makes the update fail if another VM has become stale
		fence.Status = atlas.FenceStatus{HostUID: r.host.UID, Addresses: fence.Status.Addresses, Lifting: true}
		if err := atlas.Fences.Update(tx, &fence); err != nil {
			return fmt.Errorf("store the fence: %w", err)
		}
		return setFenced(tx, r.name, atlas.ReasonFenceLifting, "the host has no stale VMs; waiting for Ceph to admit it again")
	})
	return reconcile.Result{After: discardPoll}, err
}

// listCopies returns the VMs and volumes that the host has.
func (r *run) listCopies(ctx context.Context) ([]metalv1.VM, []metalv1.Volume, error) {
	ctx, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	client := r.cfg.Connect(r.host)
	guests, err := client.ListVMs(ctx)
	if err != nil {
		return nil, nil, fmt.Errorf("list VMs: %w", err)
	}
	volumes, err := client.ListVolumes(ctx)
	if err != nil {
		return nil, nil, fmt.Errorf("list volumes: %w", err)
	}
	return guests, volumes, nil
}

// findStaleGuest describes a guest on the host that has a disk open which another host has been given, or returns "". The
// server does not kill it, because it may be the only copy of its VM.
func (r *run) findStaleGuest(ctx context.Context) (string, error) {
	guests, volumes, err := r.listCopies(ctx)
	if err != nil {
		return "", err
	}
	for _, guest := range guests {
		if guest.Observed.StartedAt == nil {
			continue
		}
		replaced, err := r.isReplaced(ctx, &guest)
		if err != nil {
			return "", err
		}
		hasStaleVolume := slices.ContainsFunc(volumes, func(v metalv1.Volume) bool {
			return v.VirtualMachineID == guest.ID && slices.Contains(r.fence.Status.StaleVolumes, v.ID)
		})
		if replaced || hasStaleVolume {
			return fmt.Sprintf("the host still runs VM %s with a disk that another host has been given; reboot the host to have the fence lifted", guest.ID), nil
		}
	}
	return "", nil
}

// isReplaced reports whether Ceph shows that the boot disk of a guest has passed to another host. The fence does not list
// such a guest if the database was restored from before its failover.
func (r *run) isReplaced(ctx context.Context, guest *metalv1.VM) (bool, error) {
	pool := guest.Desired.StoragePool
	if _, fenced := r.fence.Status.Addresses[pool]; !fenced {
		return false, nil
	}
	holders, known := r.cfg.Storage.KeyHolders(pool, metalv1.VMNamespace(guest.ID))
	if !known {
		return false, fmt.Errorf("the server has yet to reach storage pool %s", pool)
	}
	if len(holders) == 0 || slices.Contains(holders, r.name) {
		return false, nil
	}
	var vm *atlas.VM
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		vm, err = atlas.LookupByMetalID(view, guest.ID)
		return err
	})
	return vm == nil || !isMigratingBetween(vm, r.name, holders[0]), err
}

func isMigratingBetween(vm *atlas.VM, a, b string) bool {
	_, onA := atlas.Reserved(vm, a)
	_, onB := atlas.Reserved(vm, b)
	return onA && onB
}

// discardAll calls discard for each ID with a new request fence, and reports whether all copies are gone.
func (r *run) discardAll(ctx context.Context, ids []string, discard func(context.Context, *metal.Client, string) (bool, error)) (bool, error) {
	allGone := true
	for _, id := range ids {
		call, cancel := context.WithTimeout(ctx, hostTimeout)
		gone, err := discard(call, r.cfg.Connect(r.host).WithFence(metal.NewFence()), id)
		cancel()
		if metal.ErrorCode(err) == metalv1.CodeNotFound {
			continue
		}
		if err != nil {
			return false, fmt.Errorf("discard %s on host %s: %w", id, r.name, err)
		}
		allGone = allGone && gone
	}
	return allGone, nil
}

func (r *run) discardVM(ctx context.Context, client *metal.Client, id string) (gone bool, _ error) {
	if _, err := client.GetVM(ctx, id); err != nil {
		return false, err
	}
	if err := r.checkCurrent(ctx); err != nil {
		return false, err
	}
	_, err := client.DiscardVM(ctx, id)
	return false, err
}

// discardVolumes discards the stale volumes, and the host's side of each move of a shared volume that has ended without it.
func (r *run) discardVolumes(ctx context.Context) (gone bool, _ error) {
	// Mark the stale VMs as awaiting recovery first; otherwise needsVolume would keep their volumes on the host.
	var migrating bool
	err := r.cfg.Store.Update(ctx, func(tx store.Tx) (err error) {
		migrating, err = r.markAbandoned(tx)
		return err
	})
	if err != nil || migrating {
		return false, err
	}
	_, copies, err := r.listCopies(ctx)
	if err != nil {
		return false, fmt.Errorf("check the volumes of host %s: %w", r.name, err)
	}
	var leftovers []string
	err = r.cfg.Store.View(ctx, func(view store.Reader) error {
		for _, seen := range copies {
			v, err := atlas.LookupByVolumeID(view, seen.ID)
			if err != nil {
				return err
			}
			moveHasEnded := v != nil && !isStranded(v.Status.State)
			if seen.Move != "" && moveHasEnded {
				leftovers = append(leftovers, seen.ID)
			}
		}
		return nil
	})
	if err != nil {
		return false, fmt.Errorf("look up the volumes of host %s: %w", r.name, err)
	}
	return r.discardAll(ctx, atlas.Union(r.fence.Status.StaleVolumes, leftovers), r.discardVolume)
}

// discardVolume does not wait for the deletion, which may need the pool. No guest has the volume open anymore, and a copy
// to another pool writes only to a temporary image, for which the host no longer has a key.
func (r *run) discardVolume(ctx context.Context, client *metal.Client, id string) (gone bool, _ error) {
	v, err := client.GetVolume(ctx, id)
	if err != nil {
		return false, err
	}
	mayBeOnlyCopy := v.StoragePool == "" && !slices.Contains(r.fence.Status.InterruptedCopies, id)
	if mayBeOnlyCopy || v.VirtualMachineID != "" || v.State == metalv1.VolumeDeleting {
		return true, nil
	}
	var needed bool
	err = r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		needed, err = r.needsVolume(view, id)
		return err
	})
	if err != nil || needed {
		return needed, err
	}
	if err := r.checkCurrent(ctx); err != nil {
		return false, err
	}
	return true, client.DeleteVolume(ctx, id, v.Move)
}

// needsVolume reports whether the host must keep its copy: the volume is moving to it, or is still assigned to it and has
// neither left with a VM nor is being recovered with one.
func (r *run) needsVolume(view store.Reader, id string) (bool, error) {
	v, err := atlas.LookupByVolumeID(view, id)
	if v == nil {
		return false, err
	}
	if v.Status.Host != r.name {
		return v.Status.Move != nil && v.Status.Move.Destination == r.name, nil
	}
	if name := v.Status.VirtualMachine; name != "" {
		holder, err := atlas.Lookup(view, atlas.VMs, name)
		hasMigrated := holder != nil && holder.Status.Host != r.name // the status of the volume lags behind
		if err != nil || hasMigrated {
			return false, err
		}
	}
	vm, err := atlas.RecoveredWith(view, v.Name)
	return err == nil && vm == nil, err
}

// checkCurrent returns store.ErrConflict if r.fence has changed. Call it between a read that sets the request fence and
// a change: another leader may have lifted r.fence, and given the host a new copy.
func (r *run) checkCurrent(ctx context.Context) error {
	fence, err := atlas.Load(ctx, r.cfg.Store, atlas.Fences, r.name)
	if err == nil && (fence == nil || fence.Revision != r.fence.Revision) {
		return store.ErrConflict
	}
	return err
}

// lift unblocks the host's addresses, and deletes the fence.
func (r *run) lift(ctx context.Context) error {
	for pool, addresses := range r.fence.Status.Addresses {
		for _, a := range addresses {
			if err := r.cfg.Storage.Unblock(ctx, pool, a); err != nil {
				return reconcile.Expected(fmt.Errorf("lift the fence of host %s: %w", r.name, err))
			}
		}
	}
	return r.cfg.Store.Update(ctx, func(tx store.Tx) error {
		if _, err := tx.Delete(atlas.Fences.Kind.Name, r.name, r.fence.Revision); err != nil {
			return fmt.Errorf("delete the fence of host %s: %w", r.name, err)
		}
		host, err := atlas.Lookup(tx, atlas.Hosts, r.name)
		if host == nil || host.UID != r.fence.Status.HostUID {
			return err
		}
		atlas.RemoveCondition(&host.Status.Readiness, atlasv1.ConditionFenced)
		return atlas.Hosts.Update(tx, host)
	})
}
