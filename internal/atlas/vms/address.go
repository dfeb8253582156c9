package vms

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/store"
)

// networkApplied reports whether the host has configured the network that it has accepted.
func networkApplied(seen *metalv1.VM) bool {
	return max(seen.Observed.Generation, seen.Observed.NetworkGeneration) >= seen.Desired.Generation
}

// advanceAddress moves the VM toward the public address that its spec asks for. It returns a reason to
// wait, or the zero verdict. seen is nil if the host does not have the VM. It must have been read with
// this run's fence, so that no earlier request can bring an address back.
func (r *run) advanceAddress(ctx context.Context, seen *metalv1.VM) (v verdict, _ error) {
	var current bool
	err := r.cfg.Store.View(ctx, func(view store.Reader) (err error) {
		current, err = addresses.AsRequested(view, r.vm)
		return err
	})
	settled := current && len(r.vm.Status.ReleasingIPv4) == 0
	if err != nil || settled {
		return v, err
	}
	dropped := func(a netip.Addr) bool {
		return seen == nil || (networkApplied(seen) && seen.Desired.Network.PublicIPv4 != a)
	}
	err = r.update(ctx, func(tx store.Tx, vm *atlas.VM) error {
		switch err := addresses.Advance(tx, vm, dropped); {
		case errors.Is(err, addresses.ErrAttached):
			v = waiting(paceFast, reasonAddressMoving, "%s", err)
		case errors.Is(err, addresses.ErrExhausted), errors.Is(err, store.ErrNotFound):
			v = stalled(paceFast, reasonNoAddress, "%s", err)
		case err != nil:
			return fmt.Errorf("change the address of VM %s: %w", vm.Name, err)
		case len(vm.Status.ReleasingIPv4) > 0:
			v = waiting(paceFast, reasonAddressMoving, "waiting for host %s to drop %s", vm.Status.Host, vm.Status.ReleasingIPv4[0])
		}
		return nil
	})
	return v, err
}

// nextNetwork returns the network to send to a host that has d. The host drops former addresses before it
// gets a new one, because two VMs that exchange theirs would otherwise wait for each other.
func nextNetwork(vm *atlas.VM, d *metalv1.Desired, mesh netip.Prefix) metalv1.NetworkSpec {
	network := addresses.NetworkSpec(vm, mesh)
	if len(vm.Status.ReleasingIPv4) > 0 && network.PublicIPv4 != d.Network.PublicIPv4 {
		network.PublicIPv4 = netip.Addr{}
	}
	return network
}

// nameSource makes m, unless it names a reserved address, ask for its address by the name that the source
// has in this database. Another server may have had other pools.
func (r *run) nameSource(ctx context.Context, m *manifest) error {
	if m == nil || m.Spec.Network.ReservedAddress != "" {
		return nil
	}
	return r.cfg.Store.View(ctx, func(view store.Reader) error {
		source, err := addresses.SourceOf(view, r.vm, m.PublicIPv4)
		if source != (addresses.Source{}) {
			source.Request(&m.Spec.Network)
		}
		return err
	})
}
