package addresses

import (
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// UnavailableError means that an address that a VM already uses cannot be recorded as its own. The
// message includes the remedy.
type UnavailableError struct{ message string }

func (e *UnavailableError) Error() string { return e.message }

func unavailable(format string, args ...any) error {
	return &UnavailableError{fmt.Sprintf(format, args...)}
}

// Fit checks that [Claim] can give vm the addresses in its status, which it already uses on its host.
// If they lie in another network or pool than the spec names, Fit changes the spec. It returns a note
// for each surprise of that kind, or an [*UnavailableError].
func Fit(r store.Reader, vm *atlas.VM, mesh netip.Prefix) (notes []string, _ error) {
	meshNote, err := fitMesh(r, vm, mesh)
	if err != nil {
		return nil, err
	}
	publicNote, err := fitPublic(r, vm)
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc([]string{meshNote, publicNote}, func(note string) bool { return note == "" }), nil
}

// claimant returns the owner of an address or prefix, or "". Unlike userOf, it ignores unknown VMs.
func claimant(r store.Reader, value fmt.Stringer) (string, error) {
	owner, err := r.Claimed(claimIndex, value.String())
	if errors.Is(err, store.ErrNotFound) {
		return "", nil
	}
	return owner, err
}

func checkUnclaimed(r store.Reader, address netip.Addr) error {
	owner, err := claimant(r, address)
	if owner != "" {
		return unavailable("its address %s belongs to %s; delete that first, or accept that it is missing or has changed", address, owner)
	}
	return err
}

func fitMesh(r store.Reader, vm *atlas.VM, mesh netip.Prefix) (note string, _ error) {
	address, wanted := vm.Status.MeshIPv4, vm.Spec.Network.Name
	if !address.IsValid() {
		vm.Spec.Network.Name = networkName(vm)
		return "", nil
	}
	if !mesh.Contains(address) {
		return "", unavailable("its mesh address %s is outside the mesh %s; see the server's --mesh-prefix", address, mesh)
	}
	if err := checkUnclaimed(r, address); err != nil {
		return "", err
	}
	prefix := atlas.NetworkOf(address)
	name, err := networkFor(r, wanted, prefix)
	if err != nil || name == wanted {
		return "", err
	}
	vm.Spec.Network.Name = name
	return fmt.Sprintf("its network is named %q, which has or gets the prefix %s", name, prefix), nil
}

// networkFor returns the name of the network that has prefix or can be given it, preferably wanted.
func networkFor(r store.Reader, wanted string, prefix netip.Prefix) (string, error) {
	owner, err := claimant(r, prefix)
	if err != nil {
		return "", err
	}
	if owner == networkOwner(wanted) {
		return wanted, nil
	}
	if owner != "" {
		name, err := networkWith(r, prefix)
		if err != nil {
			return "", err
		}
		return name, checkInUse(r, name)
	}
	for _, name := range []string{wanted, "mesh-" + strings.ReplaceAll(prefix.Addr().String(), ".", "-")} {
		if name == "" {
			continue
		}
		n, err := load[network](r, networkBlobs+name)
		if err != nil || !n.Prefix.IsValid() {
			return name, err
		}
		if err := checkInUse(r, name); err != nil {
			return "", err
		}
	}
	return "", unavailable("no network can be given its prefix %s", prefix)
}

// networkWith returns the name of the network whose VMs have addresses in prefix.
func networkWith(r store.Reader, prefix netip.Prefix) (string, error) {
	vms, _, err := atlas.VMs.List(r, store.Query{})
	if err != nil {
		return "", fmt.Errorf("list VMs: %w", err)
	}
	for _, vm := range vms {
		if prefix.Contains(vm.Status.MeshIPv4) {
			return networkName(vm), nil
		}
	}
	return "", unavailable("its prefix %s belongs to a network that has only load balancers; delete those first", prefix)
}

// checkInUse returns an error if a network is kept only by VMs that are gone. Their removal frees its
// name and prefix, which is better than to adopt a VM into the wrong network for good.
func checkInUse(r store.Reader, name string) error {
	members, err := atlas.FindVMs(r, atlas.BySpec, atlas.Reference("network", name))
	if err != nil {
		return err
	}
	var gone []string
	for _, vm := range members {
		switch {
		case !vm.Status.MeshIPv4.IsValid():
		case vm.Status.State == atlasv1.StateLost || vm.Deleting():
			gone = append(gone, vm.Name)
		default:
			return nil
		}
	}
	if len(gone) == 0 {
		return unavailable("its mesh address conflicts with network %q, which has only load balancers; delete those first", name)
	}
	return unavailable("its mesh address conflicts with network %q, whose VMs are gone; first accept that they are missing: %s", name, atlas.Abbreviate(gone, 5))
}

func fitPublic(r store.Reader, vm *atlas.VM) (note string, _ error) {
	address, n := vm.Status.PublicIPv4, &vm.Spec.Network
	if !address.IsValid() && n.ReservedAddress != "" {
		return "", unavailable("it names %s but has no public address, so its manifest is not genuine; check its host", reservedOwner(n.ReservedAddress))
	}
	if !address.IsValid() {
		return "", nil
	}
	pool, err := poolContaining(r, address)
	if err != nil {
		return "", err
	}
	if n.ReservedAddress != "" {
		return fitReserved(r, vm)
	}
	if n.AddressPool != pool.Name {
		n.AddressPool = pool.Name
		note = fmt.Sprintf("its address pool is %q", pool.Name)
	}
	return note, checkUnclaimed(r, address)
}

func poolContaining(r store.Reader, address netip.Addr) (*atlas.AddressPool, error) {
	pools, _, err := atlas.AddressPools.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list address pools: %w", err)
	}
	for _, pool := range pools {
		if addressesOf(pool).Contains(address) {
			return pool, nil
		}
	}
	return nil, unavailable("its public address %s is in no address pool; create or extend one first", address)
}

func fitReserved(r store.Reader, vm *atlas.VM) (note string, _ error) {
	address, name := vm.Status.PublicIPv4, vm.Spec.Network.ReservedAddress
	users, err := atlas.FindVMs(r, atlas.BySpec, atlas.Reference("reservedAddress", name))
	if err != nil {
		return "", err
	}
	if len(users) > 0 && users[0].UID != vm.UID {
		return "", unavailable("its %s is used by %s; delete that first, or accept that it is missing or has changed", reservedOwner(name), ownerOf(users[0]))
	}
	switch existing, err := atlas.Lookup(r, atlas.ReservedAddresses, name); {
	case err != nil:
		return "", err
	case existing == nil:
		note = reservedOwner(name) + " is created"
	case existing.Status.VirtualMachine != "" && existing.Status.VirtualMachine != vm.Name:
		return "", unavailable("its %s is still attached to VM %s; resolve that first", reservedOwner(name), existing.Status.VirtualMachine)
	case existing.Spec.Address == address:
		return "", nil
	case meta.Protected(existing.Annotations):
		return "", unavailable("its %s is protected, and has %s instead of %s; remove the protection first", reservedOwner(name), existing.Spec.Address, address)
	default:
		note = fmt.Sprintf("%s changes from %s to %s", reservedOwner(name), existing.Spec.Address, address)
	}
	return note, checkUnclaimed(r, address)
}

// Claim records that vm has the addresses in its status. [Fit] must have accepted vm in the same
// transaction. If Claim has to create the VM's reserved address, it gives it the given labels.
func Claim(tx store.Tx, vm *atlas.VM, reservedLabels map[string]string) error {
	if address := vm.Status.MeshIPv4; address.IsValid() {
		if err := claimInNetwork(tx, networkName(vm), address, ownerOf(vm)); err != nil {
			return fmt.Errorf("claim %s: %w", address, err)
		}
	}
	switch address := vm.Status.PublicIPv4; {
	case !address.IsValid():
		return nil
	case vm.Spec.Network.ReservedAddress != "":
		return claimReserved(tx, vm, reservedLabels)
	default:
		_, err := claimInPool(tx, address, ownerOf(vm))
		return err
	}
}

// claimInNetwork gives a mesh address to owner, and its prefix to the named network.
func claimInNetwork(tx store.Tx, name string, address netip.Addr, owner string) error {
	n, err := load[network](tx, networkBlobs+name)
	if err != nil {
		return err
	}
	n.Prefix = atlas.NetworkOf(address)
	n.Last = address
	return n.claim(tx, name, owner)
}

// claimInPool gives address to owner, and returns the name of its pool.
func claimInPool(tx store.Tx, address netip.Addr, owner string) (string, error) {
	pool, err := poolContaining(tx, address)
	if err != nil {
		return "", err
	}
	return pool.Name, claim(tx, pool, address, owner)
}

func claimReserved(tx store.Tx, vm *atlas.VM, labels map[string]string) error {
	address, name := vm.Status.PublicIPv4, vm.Spec.Network.ReservedAddress
	existing, err := atlas.Lookup(tx, atlas.ReservedAddresses, name)
	if err != nil {
		return err
	}
	a := cmp.Or(existing, &atlas.ReservedAddress{Name: name, Labels: labels})
	if a.Spec.Address != address {
		if err := free(tx, a.Spec.AddressPool, a.Spec.Address, reservedOwner(name)); err != nil {
			return err
		}
		a.Spec.Address = address
		if a.Spec.AddressPool, err = claimInPool(tx, address, reservedOwner(name)); err != nil {
			return err
		}
	}
	a.Status.VirtualMachine = vm.Name
	if existing == nil {
		return atlas.ReservedAddresses.Create(tx, a)
	}
	return atlas.ReservedAddresses.Update(tx, a)
}

// Reassign replaces the addresses of a stored VM with those that it uses on its host. If it returns an
// error, such as an [*UnavailableError], the caller must discard the transaction.
func Reassign(tx store.Tx, vm *atlas.VM, mesh netip.Prefix, meshIPv4, publicIPv4 netip.Addr) error {
	if err := Release(tx, vm); err != nil {
		return err
	}
	vm.Status.MeshIPv4 = meshIPv4
	vm.Status.PublicIPv4 = publicIPv4
	vm.Status.ReleasingIPv4 = slices.DeleteFunc(vm.Status.ReleasingIPv4, func(a netip.Addr) bool { return a == publicIPv4 })
	before := vm.Spec.Network
	if _, err := Fit(tx, vm, mesh); err != nil {
		return err
	}
	switch n := vm.Spec.Network; {
	case n.Name != before.Name:
		return unavailable("its mesh address %s does not fit network %q; delete the VMs that were created since the restore", meshIPv4, before.Name)
	case n.AddressPool != before.AddressPool:
		return unavailable("its public address %s is in address pool %q; move it to %q", publicIPv4, n.AddressPool, before.AddressPool)
	}
	return Claim(tx, vm, nil)
}
