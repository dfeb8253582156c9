package vms

import (
	"context"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/store"
)

// addressTaken reports whether the host has found that something else has the VM's public address. A
// host keeps reporting an error until it has applied the spec, so it may be about an earlier address.
func addressTaken(o *metalv1.Observed) bool {
	return o.Error != nil && o.Error.Reason == metalv1.ReasonAddressInUse
}

// resolveConflict replaces the public address that fault is about, or explains why the VM keeps it.
func (r *run) resolveConflict(ctx context.Context, fault *metalv1.Fault) (verdict, error) {
	if fault.Address != r.vm.Status.PublicIPv4 {
		return inProgress(r.vm), nil
	}
	hasProcess := r.vm.Status.State == atlasv1.StateRunning || r.vm.Status.State == atlasv1.StatePaused
	// During a failover, the other machine may be the VM's former host.
	failingOver := r.vm.Status.Failover != nil && r.vm.Status.StartedAt.Before(r.vm.Status.Failover.At)
	if (hasProcess || failingOver) && !r.vm.Status.AddressUnused {
		return waiting(paceFast, reasonAddressInUse, "host %s: %s; the VM keeps the address, but may be unreachable until you remove it from that machine",
			r.vm.Status.Host, fault.Message), nil
	}
	var v verdict
	err := r.update(ctx, func(tx store.Tx, vm *atlas.VM) error {
		whyNot, err := addresses.Replace(tx, vm, fault.Message)
		v = inProgress(vm)
		if whyNot != "" {
			v = stalled(paceSlow, reasonAddressInUse, "host %s: %s; %s", vm.Status.Host, fault.Message, whyNot)
		}
		return err
	})
	return v, err
}

// confirmAddress records that the VM runs with its address, and clears any conflict of that address.
func (r *run) confirmAddress(ctx context.Context, seen *metalv1.VM) error {
	running := seen.Observed.State == metalv1.StateRunning && seen.Observed.Error == nil
	if running && networkApplied(seen) && seen.Desired.Network.PublicIPv4 == r.vm.Status.PublicIPv4 {
		r.vm.Status.AddressUnused = false
	}
	if !running || r.lastVerdict().reason != reasonAddressInUse {
		return nil
	}
	return r.update(ctx, addresses.Confirm)
}
