package addresses

import (
	"fmt"
	"net/netip"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Reclaim gives a deleted VM, which is about to be stored again, the addresses in its status. If one is not
// available, it returns an [*UnavailableError] or, with orOthers, clears it so that [Assign] chooses another.
// Unlike an adoption, it never moves the VM to another network or changes a reserved address.
func Reclaim(tx store.Tx, vm *atlas.VM, mesh netip.Prefix, reservedLabels map[string]string, orOthers bool) error {
	replaceable := func(err error) bool { return orOthers && isUnavailable(err) }
	if err := checkFormerMesh(tx, vm, mesh); replaceable(err) {
		vm.Status.MeshIPv4 = netip.Addr{}
	} else if err != nil {
		return err
	}
	err := fitFormerPublic(tx, vm)
	if replaceable(err) {
		err = requestAnother(tx, vm)
	}
	if err != nil {
		return err
	}
	if errs := ValidateFirewall(vm, mesh); len(errs) > 0 {
		return rest.Conflict("the VM's firewall does not suit the mesh %s: %s", mesh, errs.ToAggregate())
	}
	return Claim(tx, vm, reservedLabels)
}

func checkFormerMesh(r store.Reader, vm *atlas.VM, mesh netip.Prefix) error {
	address := vm.Status.MeshIPv4
	if !address.IsValid() {
		return nil
	}
	if err := checkFree(r, address, userOf); err != nil {
		return err
	}
	trial := *vm
	if _, err := fitMesh(r, &trial, mesh); err != nil {
		return err
	}
	if networkName(&trial) != networkName(vm) {
		return unavailable("its mesh address %s does not fit network %q on this server", address, networkName(vm))
	}
	return nil
}

func fitFormerPublic(r store.Reader, vm *atlas.VM) error {
	address := vm.Status.PublicIPv4
	if !address.IsValid() {
		return nil
	}
	findUser := userOf
	switch reserved, err := atlas.Lookup(r, atlas.ReservedAddresses, vm.Spec.Network.ReservedAddress); {
	case err != nil:
		return fmt.Errorf("get the reserved address of VM %s: %w", vm.Name, err)
	case reserved == nil:
	case reserved.Spec.Address != address:
		return unavailable("its %s has changed from %s to %s", reservedOwner(reserved.Name), address, reserved.Spec.Address)
	default:
		findUser = unclaimedUserOf
	}
	if err := checkFree(r, address, findUser); err != nil {
		return err
	}
	_, err := fitPublic(r, vm)
	return err
}

func checkFree(r store.Reader, address netip.Addr, findUser func(store.Reader, fmt.Stringer) (string, error)) error {
	user, err := findUser(r, address)
	if err == nil && user != "" {
		return unavailable("its address %s belongs to %s", address, user)
	}
	return err
}

// requestAnother makes vm ask for an address from the pool of its former one, or else from the default pool.
func requestAnother(r store.Reader, vm *atlas.VM) error {
	n := &vm.Spec.Network
	n.ReservedAddress, n.AddressPool = "", ""
	if pool, err := poolContaining(r, vm.Status.PublicIPv4); err == nil {
		n.AddressPool = pool.Name
	} else if !isUnavailable(err) {
		return err
	}
	vm.Status.PublicIPv4 = netip.Addr{}
	errs, err := Admit(r, vm)
	if len(errs) > 0 {
		return rest.Conflict("the VM cannot get another public address: %s", errs.ToAggregate())
	}
	return err
}
