package addresses

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// ErrAttached means that a VM must wait until the host of another has dropped its reserved address.
var ErrAttached = errors.New("the address is still attached")

// Source is where a public address comes from. At most one field is set, and none if there is no address.
type Source struct{ Pool, Reserved string }

// Requested returns the source that n asks for.
func Requested(n atlasv1.RoutedNetwork) Source {
	if n.ReservedAddress != "" || n.AddressPool == atlasv1.NoAddressPool {
		return Source{Reserved: n.ReservedAddress}
	}
	return Source{Pool: n.AddressPool}
}

// Request makes n ask for an address from s.
func (s Source) Request(n *atlasv1.RoutedNetwork) {
	if Requested(*n) == s {
		return
	}
	n.AddressPool, n.ReservedAddress = s.Pool, s.Reserved
	if s == (Source{}) {
		n.AddressPool = atlasv1.NoAddressPool
	}
}

// Path returns the field of a VM that asks for s.
func (s Source) Path() *field.Path {
	if s.Reserved != "" {
		return field.NewPath("spec", "network", "reservedAddress")
	}
	return field.NewPath("spec", "network", "addressPool")
}

// SourceOf returns the reserved address through which vm has address, or else the pool that contains
// address, if there is one.
func SourceOf(r store.Reader, vm *atlas.VM, address netip.Addr) (Source, error) {
	if !address.IsValid() {
		return Source{}, nil
	}
	reserved, _, err := atlas.ReservedAddresses.List(r, store.Query{Index: atlas.ByVM, Value: vm.Name})
	if err != nil {
		return Source{}, fmt.Errorf("list the reserved addresses of VM %s: %w", vm.Name, err)
	}
	for _, a := range reserved {
		if a.Spec.Address == address {
			return Source{Reserved: a.Name}, nil
		}
	}
	pool, err := poolContaining(r, address)
	if _, outside := errors.AsType[*UnavailableError](err); outside {
		return Source{}, nil
	}
	if err != nil {
		return Source{}, err
	}
	return Source{Pool: pool.Name}, nil
}

// AsRequested reports whether vm has the public address that its spec asks for, which may be none.
func AsRequested(r store.Reader, vm *atlas.VM) (bool, error) {
	source, err := SourceOf(r, vm, vm.Status.PublicIPv4)
	return source == Requested(vm.Spec.Network), err
}

// AdmitChange validates the public address in an update from old to vm.
func AdmitChange(r store.Reader, old, vm *atlas.VM) (field.ErrorList, error) {
	want := Requested(vm.Spec.Network)
	refuse := func(source Source, format string, args ...any) (field.ErrorList, error) {
		return field.ErrorList{field.Forbidden(source.Path(), fmt.Sprintf(format, args...))}, nil
	}
	if want == Requested(old.Spec.Network) {
		if want.Reserved != "" && vm.Spec.Network.AddressPool != old.Spec.Network.AddressPool {
			return refuse(Source{}, bothSources)
		}
		return nil, nil
	}
	if tenant := old.Labels[cloudv1.LabelTenant]; tenant != "" {
		return refuse(want, "cannot be changed, because the cluster of tenant %q depends on the VM's address; replace its machine instead", tenant)
	}
	if errs, err := Admit(r, vm); len(errs) > 0 || err != nil {
		return errs, err
	}
	// Refuse a change that would wait indefinitely.
	switch held, err := SourceOf(r, old, old.Status.PublicIPv4); {
	case err != nil || held == want:
		return nil, err
	case want.Pool != "" && len(old.Status.ReleasingIPv4) == 0:
		pool, err := atlas.AddressPools.Get(r, want.Pool)
		if err != nil {
			return nil, fmt.Errorf("get address pool %q: %w", want.Pool, err)
		}
		if _, err = nextInPool(r, pool); errors.Is(err, ErrExhausted) {
			return refuse(want, "%s", err)
		}
		return nil, err
	case want.Reserved != "":
		a, err := atlas.ReservedAddresses.Get(r, want.Reserved)
		if err != nil {
			return nil, fmt.Errorf("get %s: %w", reservedOwner(want.Reserved), err)
		}
		if tenant := a.Labels[cloudv1.LabelTenant]; tenant != "" {
			return refuse(want, "%s belongs to tenant %q", reservedOwner(a.Name), tenant)
		}
	}
	return nil, nil
}

// Hold keeps address from other VMs until the host of vm has dropped it. It does nothing if address is
// zero or the VM's public address. The caller must store vm.
func Hold(vm *atlas.VM, address netip.Addr) {
	s := &vm.Status
	if address.IsValid() && address != s.PublicIPv4 && !slices.Contains(s.ReleasingIPv4, address) {
		s.ReleasingIPv4 = append(s.ReleasingIPv4, address)
	}
}

// Advance takes the next step toward the public address that vm asks for. It frees former addresses once
// the host has dropped them. The VM keeps its present address until the new one is available and the host has
// found it unused, unless it waits for one VM while another waits for it. It returns to the former
// address if the host refuses the new one. The caller must store vm in the same transaction,
// even after [ErrExhausted], [ErrAttached], [ErrOccupied] or a [*ProbeRequiredError].
func Advance(tx store.Tx, vm *atlas.VM, host HostState) error {
	s := &vm.Status
	if err := releaseDropped(tx, vm, host.Dropped); err != nil {
		return err
	}
	if len(s.ReleasingIPv4) > 0 {
		if s.AddressUnused && host.Taken == s.PublicIPv4 {
			// Another machine has taken the new address since the probe. Revert to the one that the host still has.
			s.PublicIPv4, s.ReleasingIPv4[0] = s.ReleasingIPv4[0], s.PublicIPv4
			s.AddressUnused = false
		}
		return nil
	}
	held, err := SourceOf(tx, vm, s.PublicIPv4)
	if err != nil || held == Requested(vm.Spec.Network) {
		return err
	}
	// Storing the VM takes its former addresses out of the index, so that it can get one of them again.
	if err := atlas.SaveVM(tx, vm); err != nil {
		return fmt.Errorf("store VM %s: %w", vm.Name, err)
	}
	awaited, err := isAwaited(tx, held)
	if err != nil {
		return err
	}
	former := s.PublicIPv4
	s.PublicIPv4 = netip.Addr{}
	var unavailable error
	if host.HasVM && former.IsValid() {
		unavailable = assignProbed(tx, vm, host)
	} else {
		unavailable = assignPublic(tx, vm)
	}
	// Two VMs that exchange their addresses must not wait for each other.
	mayDeadlock := awaited && errors.Is(unavailable, ErrAttached)
	if unavailable != nil && !mayDeadlock {
		s.PublicIPv4 = former
		return unavailable
	}
	s.AddressUnused = s.PublicIPv4.IsValid()
	Hold(vm, former)
	return unavailable
}

// MustDropFirst reports whether the host of vm has to drop a former address before it can get the present one,
// because something else has that. After a restore from a backup, two VMs may each have the other's.
func MustDropFirst(r store.Reader, vm *atlas.VM, host HostState) (bool, error) {
	address := vm.Status.PublicIPv4
	if !address.IsValid() || vm.Status.AddressUnused {
		return false, nil // Advance reverts a change to an address that turns out to be taken
	}
	user, err := unclaimedUserOf(r, address)
	if err != nil {
		return false, fmt.Errorf("find the users of %s: %w", address, err)
	}
	return user != "" || host.Taken == address, nil
}

// isAwaited reports whether s is a reserved address that the spec of a VM names.
func isAwaited(r store.Reader, s Source) (bool, error) {
	if s.Reserved == "" {
		return false, nil
	}
	users, err := atlas.FindVMs(r, atlas.BySpec, atlas.Reference("reservedAddress", s.Reserved))
	return len(users) > 0, err
}

func releaseDropped(tx store.Tx, vm *atlas.VM, dropped func(netip.Addr) bool) error {
	var remaining []netip.Addr
	for _, address := range vm.Status.ReleasingIPv4 {
		if !dropped(address) {
			remaining = append(remaining, address)
		} else if err := releasePublic(tx, vm, address); err != nil {
			return err
		}
	}
	vm.Status.ReleasingIPv4 = remaining
	return nil
}

// releasePublic frees address if it belongs to vm, whatever the VM's spec asks for by now.
func releasePublic(tx store.Tx, vm *atlas.VM, address netip.Addr) error {
	source, err := SourceOf(tx, vm, address)
	if err != nil {
		return err
	}
	if source.Reserved != "" {
		return detach(tx, source.Reserved, vm.Name)
	}
	return free(tx, source.Pool, address, ownerOf(vm))
}

// releasedBy returns the name of a VM whose host has yet to drop address, or "".
func releasedBy(r store.Reader, address fmt.Stringer) (string, error) {
	vms, err := atlas.FindVMs(r, atlas.ByReleasing, address.String())
	if len(vms) == 0 {
		return "", err
	}
	return vms[0].Name, nil
}
