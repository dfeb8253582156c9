package storage

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"freehold.dev/freehold/internal/metal/vm"
)

// mergeKey returns the [Pool] key of the data that a VM's merge copies.
func mergeKey(id string) string { return "merge/" + id }

// mergeState is the state of a VM that has layers to merge.
type mergeState struct {
	// current has the reservation, unless blocked is set.
	current merge
	blocked bool
}

func (d *Disks) mergeStateOf(id string) (mergeState, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	state, ok := d.merging[id]
	return state, ok
}

func (d *Disks) setMergeState(id string, state mergeState) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.merging[id] = state
}

// admitMerge returns the merge that has the VM's reservation or, failing that, the first that can get it.
// It returns vm.ErrInsufficientCapacity if there is none.
func (d *Disks) admitMerge(ctx context.Context, id string, merges []merge) (merge, error) {
	free, err := freeBytes(d.dir(id))
	if err != nil {
		return merge{}, err
	}
	// Something without a reservation may have taken the space.
	merges = slices.DeleteFunc(slices.Clone(merges), func(m merge) bool { return m.neededBytes() > free })
	state, _ := d.mergeStateOf(id)
	if i := slices.IndexFunc(merges, state.current.equal); i >= 0 {
		return merges[i], nil
	}
	if !state.blocked {
		if err := d.endMerge(ctx, id); err != nil {
			return merge{}, err
		}
	}
	for _, m := range merges {
		switch err := d.Pool.Reserve(ctx, mergeKey(id), m.unreservedBytes()); {
		case err == nil:
			d.setMergeState(id, mergeState{current: m})
			return m, nil
		case !errors.Is(err, vm.ErrInsufficientCapacity):
			return merge{}, err
		}
	}
	d.setMergeState(id, mergeState{blocked: true})
	return merge{}, fmt.Errorf("%w: no room to merge layers", vm.ErrInsufficientCapacity)
}

// endMerge stops the VM's merge, if any, and releases its reservation.
func (d *Disks) endMerge(ctx context.Context, id string) error {
	if err := d.stopMerging(ctx, id); err != nil {
		return err
	}
	d.releaseMerge(id)
	return nil
}

func (d *Disks) releaseMerge(id string) {
	if state, ok := d.mergeStateOf(id); ok && !state.blocked {
		state.current.account(d.Pool) // what it has copied stays
	}
	d.Pool.Release(mergeKey(id))
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.merging, id)
}

// BlockedMerges returns the sorted IDs of the VMs whose layers the host has no room to merge.
func (d *Disks) BlockedMerges() (ids []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for id, state := range d.merging {
		if state.blocked {
			ids = append(ids, id)
		}
	}
	slices.Sort(ids)
	return ids
}
