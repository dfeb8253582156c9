package vms

import (
	"context"
	"errors"
	"fmt"
	"net/netip"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxProbes limits how many addresses one reconcile tries.
const maxProbes = 8

// networkApplied reports whether the host has configured the network that it has accepted.
func networkApplied(seen *metalv1.VM) bool {
	return max(seen.Observed.Generation, seen.Observed.NetworkGeneration) >= seen.Desired.Generation
}

// hostStateOf returns what seen says about public addresses. seen is nil if the host does not have the VM.
func hostStateOf(seen *metalv1.VM) addresses.HostState {
	dropped := func(a netip.Addr) bool {
		return seen == nil || (networkApplied(seen) && seen.Desired.Network.PublicIPv4 != a)
	}
	host := addresses.HostState{HasVM: seen != nil, Dropped: dropped}
	if seen != nil && addressTaken(&seen.Observed) {
		host.Taken = seen.Observed.Error.Address
	}
	return host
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
	host := hostStateOf(seen)
	for range maxProbes {
		v, candidate, err := r.tryAdvance(ctx, host)
		if err != nil || !candidate.IsValid() {
			return v, err
		}
		result, err := r.client.ProbeAddress(ctx, candidate)
		if err != nil {
			return r.probeFailed(err), nil // the rest of the spec can still be applied
		}
		host.Probed = candidate
		host.Conflict = ""
		if result.Conflict != nil {
			host.Conflict = result.Conflict.Message
		}
	}
	return waiting(paceFast, reasonAddressMoving, "host %s is looking for an unused address", r.vm.Status.Host), nil
}

// probeFailed returns the verdict for a failed probe. Its message is the same for each repetition.
func (r *run) probeFailed(err error) verdict {
	cause := "failed to check that the new address is unused"
	rejection, rejected := errors.AsType[*metal.Error](err)
	switch {
	case rejected && rejection.Code == metalv1.CodeUnavailable:
		cause = rejection.Message
	case rejected:
		cause += fmt.Sprintf(" (%s)", rejection.Code)
	}
	return waiting(paceFast, reasonHostError, "host %s: %s; the VM keeps %s", r.vm.Status.Host, cause, r.vm.Status.PublicIPv4)
}

// tryAdvance stores the next step of an address change. It returns a reason to wait, an address that the
// host must probe for first, or neither.
func (r *run) tryAdvance(ctx context.Context, host addresses.HostState) (v verdict, candidate netip.Addr, err error) {
	err = r.update(ctx, func(tx store.Tx, vm *atlas.VM) error {
		v, candidate = verdict{}, netip.Addr{}
		err := addresses.Advance(tx, vm, host)
		switch probe, required := errors.AsType[*addresses.ProbeRequiredError](err); {
		case required:
			candidate = probe.Address
		case errors.Is(err, addresses.ErrOccupied):
			v = stalled(paceFast, reasonNewAddressInUse, "host %s: %s; the VM keeps %s until you free the new address or attach another one",
				vm.Status.Host, host.Conflict, vm.Status.PublicIPv4)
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
	return v, candidate, err
}

// nextNetwork returns the network to send to the host. Where possible, one request replaces the public address,
// so that a failure of the server cannot leave the VM without one.
func (r *run) nextNetwork(ctx context.Context, seen *metalv1.VM) (metalv1.NetworkSpec, error) {
	network := addresses.NetworkSpec(r.vm, r.cfg.Mesh)
	if len(r.vm.Status.ReleasingIPv4) == 0 {
		return network, nil
	}
	err := r.cfg.Store.View(ctx, func(view store.Reader) error {
		dropFirst, err := addresses.MustDropFirst(view, r.vm, hostStateOf(seen))
		if dropFirst {
			network.PublicIPv4 = netip.Addr{}
		}
		return err
	})
	return network, err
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
