package addresses

import (
	"errors"
	"fmt"
	"net/netip"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// ErrOccupied means that another machine on the LAN has the reserved address that a VM asks for.
var ErrOccupied = errors.New("the new address is occupied")

// ProbeRequiredError means that the VM's host must probe for Address before it replaces the VM's present one.
type ProbeRequiredError struct{ Address netip.Addr }

func (e *ProbeRequiredError) Error() string {
	return fmt.Sprintf("address %s has not been probed for", e.Address)
}

// HostState is what the host of a VM has reported.
type HostState struct {
	// HasVM is false until the host has accepted the VM.
	HasVM bool
	// Dropped reports whether the host is known not to have an address for the VM.
	Dropped func(netip.Addr) bool
	// Taken is the address of the VM that the host has found another machine to have, if any.
	Taken netip.Addr
	// Probed is the address that the host has just probed for, if any. Conflict describes its other user.
	Probed   netip.Addr
	Conflict string
}

// assignProbed is like assignPublic, but assigns only an address that the host has found unused.
func assignProbed(tx store.Tx, vm *atlas.VM, host HostState) (err error) {
	switch want := Requested(vm.Spec.Network); {
	case want.Reserved != "":
		vm.Status.PublicIPv4, err = attachProbed(tx, want.Reserved, vm, host)
	case want.Pool != "":
		vm.Status.PublicIPv4, err = allocateProbed(tx, want.Pool, vm, host)
	}
	return err
}

func attachProbed(tx store.Tx, name string, vm *atlas.VM, host HostState) (netip.Addr, error) {
	switch a, err := attachable(tx, name, vm.Name); {
	case err != nil:
		return netip.Addr{}, err
	case a.Spec.Address != host.Probed:
		return netip.Addr{}, &ProbeRequiredError{a.Spec.Address}
	case host.Conflict != "":
		return netip.Addr{}, ErrOccupied
	}
	return attach(tx, name, vm.Name)
}

func allocateProbed(tx store.Tx, name string, vm *atlas.VM, host HostState) (netip.Addr, error) {
	pool, err := atlas.AddressPools.Get(tx, name)
	if err != nil {
		return netip.Addr{}, fmt.Errorf("get address pool %q: %w", name, err)
	}
	// The address was not claimed during the probe, so something else may have got it.
	available, err := isAvailable(tx, pool, host.Probed)
	if err != nil {
		return netip.Addr{}, err
	}
	if available && host.Conflict == "" {
		return host.Probed, claim(tx, pool, host.Probed, ownerOf(vm))
	}
	if available {
		whyNot, err := recordConflict(tx, pool, host.Probed, vm.Status.Host, host.Conflict)
		if err != nil {
			return netip.Addr{}, fmt.Errorf("record the conflict of %s: %w", host.Probed, err)
		}
		if whyNot != "" {
			return netip.Addr{}, fmt.Errorf("%w: the next one is in use, and %s", ErrExhausted, whyNot)
		}
	}
	next, err := nextInPool(tx, pool)
	if err != nil {
		return netip.Addr{}, err
	}
	// Advance the rotation, because two hosts that probe for one address each see a conflict.
	if err := save(tx, poolBlobs+name, next); err != nil {
		return netip.Addr{}, fmt.Errorf("advance address pool %q: %w", name, err)
	}
	return netip.Addr{}, &ProbeRequiredError{next}
}

// isAvailable reports whether pool could hand out address.
func isAvailable(r store.Reader, pool *atlas.AddressPool, address netip.Addr) (bool, error) {
	if !addressesOf(pool).Contains(address) || conflictOf(pool, address) != nil {
		return false, nil
	}
	user, err := userOf(r, address)
	return user == "", err
}
