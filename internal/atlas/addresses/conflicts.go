package addresses

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// maxConflicts limits the status of a pool, and the search on a LAN whose router answers for every address.
const maxConflicts = 256

func conflictOf(pool *atlas.AddressPool, address netip.Addr) *atlasv1.AddressConflict {
	i := slices.IndexFunc(pool.Status.Conflicts, func(c atlasv1.AddressConflict) bool { return c.Address == address })
	if i < 0 {
		return nil
	}
	return &pool.Status.Conflicts[i]
}

// recheckHint tells the operator how to make the conflicting addresses of a pool usable again.
func recheckHint(pool *atlas.AddressPool) string {
	return fmt.Sprintf("once they are free, set spec.rechecks of address pool %q to %d", pool.Name, pool.Spec.Rechecks+1)
}

// PoolOf returns the pool that the public address of vm is from.
func PoolOf(r store.Reader, vm *atlas.VM) (*atlas.AddressPool, error) {
	name := vm.Spec.Network.AddressPool
	if reserved := vm.Spec.Network.ReservedAddress; reserved != "" {
		a, err := atlas.ReservedAddresses.Get(r, reserved)
		if err != nil {
			return nil, fmt.Errorf("get %s: %w", reservedOwner(reserved), err)
		}
		name = a.Spec.AddressPool
	}
	pool, err := atlas.AddressPools.Get(r, name)
	if err != nil {
		return nil, fmt.Errorf("get address pool %q: %w", name, err)
	}
	return pool, nil
}

// recordConflict makes pool skip an address that host found in use. If the pool has too many conflicts, it
// returns that reason and the remedy instead.
func recordConflict(tx store.Tx, pool *atlas.AddressPool, address netip.Addr, host, message string) (whyNot string, _ error) {
	if conflictOf(pool, address) != nil {
		return "", nil
	}
	if len(pool.Status.Conflicts) >= maxConflicts {
		return fmt.Sprintf("%d other addresses of the pool are in use too; correct its ranges or, %s", maxConflicts, recheckHint(pool)), nil
	}
	conflict := atlasv1.AddressConflict{Address: address, Host: host, Message: message, DetectedAt: time.Now().UTC()}
	pool.Status.Conflicts = append(pool.Status.Conflicts, conflict)
	return "", atlas.AddressPools.Update(tx, pool)
}

// Replace records on its pool that the host of vm found the VM's public address in use, as message
// describes, and gives vm another one. If vm has to keep its address, Replace returns the reason and
// the remedy. The caller must store vm in the same transaction.
func Replace(tx store.Tx, vm *atlas.VM, message string) (whyNot string, err error) {
	pool, err := PoolOf(tx, vm)
	if errors.Is(err, store.ErrNotFound) {
		return "it is not from an address pool, so the VM gets no other; free the address", nil
	}
	if err != nil {
		return "", err
	}
	old := vm.Status.PublicIPv4
	if whyNot, err := recordConflict(tx, pool, old, vm.Status.Host, message); whyNot != "" || err != nil {
		return whyNot, err
	}
	mayHaveRun := !vm.Status.StartedAt.IsZero() || !vm.Status.AdoptedAt.IsZero()
	switch reserved := vm.Spec.Network.ReservedAddress; {
	case reserved != "":
		return fmt.Sprintf("it is %s, so the VM gets no other; free the address, or attach another one", reservedOwner(reserved)), nil
	case mayHaveRun && !vm.Status.AddressUnused:
		return "the VM has run with this address, so it gets no other; free the address, or detach it and attach another one", nil
	}
	address, err := allocate(tx, pool.Name, ownerOf(vm))
	if errors.Is(err, ErrExhausted) {
		return err.Error(), nil
	}
	if err != nil {
		return "", err
	}
	vm.Status.PublicIPv4 = address
	return "", free(tx, pool.Name, old, ownerOf(vm))
}

// Confirm removes any conflict of the public address of vm, which its host has claimed after all.
func Confirm(tx store.Tx, vm *atlas.VM) error {
	pool, err := PoolOf(tx, vm)
	if errors.Is(err, store.ErrNotFound) {
		return nil
	}
	if err != nil || conflictOf(pool, vm.Status.PublicIPv4) == nil {
		return err
	}
	pool.Status.Conflicts = slices.DeleteFunc(pool.Status.Conflicts, func(c atlasv1.AddressConflict) bool { return c.Address == vm.Status.PublicIPv4 })
	return atlas.AddressPools.Update(tx, pool)
}

// keptConflicts returns the conflicts that remain after a pool's spec has changed.
func keptConflicts(old, updated *atlas.AddressPool) []atlasv1.AddressConflict {
	if updated.Spec.Rechecks > old.Spec.Rechecks {
		return nil
	}
	set := addressesOf(updated)
	return slices.DeleteFunc(slices.Clone(old.Status.Conflicts), func(c atlasv1.AddressConflict) bool { return !set.Contains(c.Address) })
}
