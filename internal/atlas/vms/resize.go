package vms

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/migrations"
	"freehold.dev/freehold/internal/atlas/placement"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// resizeCooldown is how long to wait after a host refused a size, or a migration to apply it failed.
	resizeCooldown = 10 * time.Minute
	// relocateAfter is how long a host may refuse a new VM before another host gets it.
	relocateAfter = 15 * time.Second
	// maxRelocations limits how many failing hosts a VM leaves, because the cause may be the VM itself.
	maxRelocations = 4
	// forgetFailuresAfter is how long a VM waits on a host that refuses it before the hosts that failed
	// earlier are tried again.
	forgetFailuresAfter = 10 * time.Minute
)

// refusal records that a host had no room for a size, although its recorded capacity was sufficient.
type refusal struct {
	host string
	size atlasv1.Resources
	at   time.Time
}

// resize reserves the spec's size on the VM's host and then sends it. If the host has no room, it
// starts a migration or explains why there is none, and returns that verdict.
func (r *run) resize(ctx context.Context, seen *metalv1.VM) (_ *metalv1.VM, blocked *verdict, err error) {
	want, host := r.vm.Spec.Resources, r.vm.Status.Host
	held, _ := atlas.Reserved(r.vm, host)
	blocked, err = r.reserve(ctx, nil)
	if err != nil || blocked != nil {
		return seen, blocked, err
	}
	// Memory goes first, because that change can be reverted if the disk does not fit.
	next := seen
	if d := &seen.Desired; d.CPUMillicores != int(want.CPUMillicores) || d.MemoryMiB != int(want.MemoryMiB) {
		next, err = fromHost(r.client.SetCompute(ctx, r.id, computeOf(want)))
	}
	if err == nil && next.Desired.DiskMiB < want.DiskMiB {
		seen = next
		next, err = fromHost(r.client.SetDisk(ctx, r.id, want.DiskMiB))
	}
	if metal.ErrorCode(err) != metalv1.CodeInsufficientCapacity {
		return next, nil, err
	}
	r.mu.Lock()
	maps.DeleteFunc(r.refusals, func(_ string, old refusal) bool { return time.Since(old.at) >= resizeCooldown })
	r.refusals[r.id] = refusal{host, want, time.Now()}
	r.mu.Unlock()
	// Go back to the old reservation, but keep any increase that the host has accepted.
	restore := held.Max(atlas.SizeOf(&seen.Desired))
	blocked, err = r.reserve(ctx, &restore)
	return seen, blocked, err
}

// reserve raises the VM's reservation to the size in its spec, and returns a nil verdict. If that size
// does not fit, it tries to start a migration and returns a verdict that explains the wait. If the
// host has just refused the size, restore is the reservation to go back to.
func (r *run) reserve(ctx context.Context, restore *atlasv1.Resources) (blocked *verdict, err error) {
	r.mu.Lock()
	last := r.refusals[r.id]
	r.mu.Unlock()
	refused := last.host == r.vm.Status.Host && last.size == r.vm.Spec.Resources && time.Since(last.at) < resizeCooldown
	err = r.update(ctx, func(tx store.Tx, vm *atlas.VM) error {
		blocked = nil
		if restore != nil {
			atlas.Reserve(vm, vm.Status.Host, *restore)
		}
		if !refused {
			if fits, err := placement.Grow(tx, vm); fits || err != nil {
				return err
			}
		}
		v, err := r.moveToResize(tx, vm)
		blocked = &v
		return err
	})
	return blocked, err
}

func (r *run) moveToResize(tx store.Tx, vm *atlas.VM) (verdict, error) {
	const remedy = "the VM keeps its size until there is room, or until the spec is reverted"
	past, err := migrations.History(tx, vm)
	if err != nil {
		return verdict{}, err
	}
	var failed *atlas.Migration
	for _, m := range past {
		if !m.Status.Phase.Done() {
			return awaitMigration(paceFast, m.Name), nil
		}
		if m.Status.Phase == atlasv1.MigrationFailed && m.Labels[atlasv1.LabelReason] == atlasv1.ReasonResize && time.Since(m.UpdatedAt) < resizeCooldown {
			failed = cmp.Or(failed, m)
		}
	}
	if failed != nil {
		cause := atlas.ReadyCondition(failed.Status.Readiness).Message
		return stalled(paceSlow, reasonResizeBlocked,
			"the new size does not fit on host %s, and migration %s failed: %s; it is retried after 10 minutes or once it is deleted, unless the spec is reverted",
			vm.Status.Host, failed.Name, cause), nil
	}
	// Check on a copy whether another host has room. The migration makes the real reservation.
	trial := *vm
	trial.Status = cloneStatus(vm.Status)
	err = r.placeElsewhere(tx, &trial)
	if noFit, ok := errors.AsType[*placement.NoFitError](err); ok {
		return stalled(paceSlow, reasonResizeBlocked, "the new size does not fit on host %s, and %s; %s", vm.Status.Host, noFit, remedy), nil
	}
	if err != nil {
		return verdict{}, err
	}
	return waiting(paceFast, reasonMigrating, "moving to a host that has room for the new size"), migrations.Start(tx, vm, atlasv1.ReasonResize)
}

// placeElsewhere adds a reservation on another host to vm, but on none of ruledOut.
func (r *run) placeElsewhere(tx store.Reader, vm *atlas.VM, ruledOut ...string) error {
	region, err := placement.Load(tx)
	if err == nil {
		_, err = region.PlaceAvoiding(vm, r.host.Status.Registration.Architecture, "", placement.Avoid{RuledOut: ruledOut})
	}
	return err
}

// relocate reserves another host for a VM that its host keeps refusing or failing to create, as v
// describes. The next runs delete it from the first host, and only then create it on the second.
func (r *run) relocate(ctx context.Context, v verdict) error {
	refused := meta.FindCondition(r.stored.Conditions, conditionRefused)
	if refused == nil || time.Since(refused.LastTransitionTime) < relocateAfter {
		return nil
	}
	forget := time.Since(refused.LastTransitionTime) >= forgetFailuresAfter
	if !forget && len(r.stored.FailedAttempts) >= maxRelocations {
		return nil
	}
	err := r.updateAndRequeue(ctx, func(tx store.Tx, vm *atlas.VM) error {
		vm.Status.ID = ""
		if forget {
			vm.Status.FailedAttempts = nil
		}
		if v.createFailed {
			vm.Status.FailedAttempts = append(vm.Status.FailedAttempts, atlasv1.FailedAttempt{Host: vm.Status.Host, Message: v.message})
		}
		var failed []string
		for _, a := range vm.Status.FailedAttempts {
			failed = append(failed, a.Host)
		}
		return r.placeElsewhere(tx, vm, failed...)
	})
	if isNoFit(err) {
		return nil // the host keeps trying
	}
	return err
}

// relocating reports whether relocate has reserved a second host for the VM.
func (r *run) relocating() bool {
	s := &r.vm.Status
	return s.ID == "" && s.Migration == "" && len(s.Reservations) > 1
}

// cancelRelocation leaves a VM on the host that has started it after all, for example while the server
// was down. Its disk may have data by now.
func cancelRelocation(_ store.Tx, vm *atlas.VM) error {
	s := &vm.Status
	s.Reservations = slices.DeleteFunc(s.Reservations, func(held atlasv1.Reservation) bool { return held.Host != s.Host })
	return nil
}

func finishRelocation(_ store.Tx, vm *atlas.VM) error {
	atlas.Release(vm, vm.Status.Host)
	vm.Status.Host = vm.Status.Reservations[0].Host
	vm.Status.State = atlasv1.StateCreating
	inProgress(vm).apply(vm)
	return nil
}
