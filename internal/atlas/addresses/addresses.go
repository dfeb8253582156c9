// Package addresses gives VMs their mesh and public addresses, and defines the AddressPool and
// ReservedAddress kinds.
//
// Store claims make addresses unique. Each pool and network hands them out in rotation, so an
// allocation usually takes one lookup, and a freed address is reused as late as possible.
package addresses

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"

	"go4.org/netipx"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// ErrExhausted means that a VM must wait for an address. Errors that wrap it name the pool or
// network, and the remedy.
var ErrExhausted = errors.New("no free address")

// claimIndex holds the addresses in use and the prefixes of networks. An owner is a description,
// such as `virtual machine "web"`.
const claimIndex = "atlas-address"

func ownerOf(vm *atlas.VM) string { return fmt.Sprintf("virtual machine %q", vm.Name) }

// userOf returns a description of what uses an address or a network's prefix, or "" if it is free.
func userOf(r store.Reader, value fmt.Stringer) (string, error) {
	if owner, err := r.Claimed(claimIndex, value.String()); !errors.Is(err, store.ErrNotFound) {
		return owner, err
	}
	return unclaimedUserOf(r, value)
}

// unclaimedUserOf describes what may have value on a host, whoever has the claim. It returns "" if nothing does.
func unclaimedUserOf(r store.Reader, value fmt.Stringer) (string, error) {
	if name, err := releasedBy(r, value); name != "" || err != nil {
		return fmt.Sprintf("virtual machine %q", name), err
	}
	balancers, err := atlas.FindLoadBalancers(r, atlas.ByAddress, value.String())
	if err != nil {
		return "", err
	}
	if len(balancers) > 0 {
		return balancerOwner(balancers[0]), nil
	}
	return hostUsing(r, value)
}

func hostUsing(r store.Reader, value fmt.Stringer) (string, error) {
	for _, kind := range []store.Kind{atlas.Hosts.Kind, atlas.HostEvidence.Kind} {
		hosts, err := r.List(store.Query{Kind: kind.Name, Index: atlas.ByAddress, Value: value.String(), Limit: 1})
		if err != nil {
			return "", err
		}
		if len(hosts.Objects) > 0 {
			return fmt.Sprintf("host %q, its server, or an unknown VM or load balancer on it", hosts.Objects[0].Name), nil
		}
	}
	return "", nil
}

// nextFree returns the first free address after last, starting over at the end of the sorted
// ranges. It returns the zero address if there is none, and [ErrExhausted] while a host has VMs whose
// addresses are not known.
func nextFree(r store.Reader, ranges []netipx.IPRange, last netip.Addr) (netip.Addr, error) {
	unaccounted, err := atlas.Unaccounted(r, "")
	if err != nil {
		return netip.Addr{}, err
	}
	if unaccounted != "" {
		return netip.Addr{}, fmt.Errorf("%w can be found while %s", ErrExhausted, unaccounted)
	}
	// The first pass covers the addresses after last, and the second those up to and including last.
	for _, wrapped := range []bool{false, true} {
		for _, rng := range ranges {
			from, to := rng.From(), rng.To()
			if wrapped && last.Less(to) {
				to = last
			} else if !wrapped && !last.Less(from) {
				from = last.Next()
			}
			for a := from; a.Compare(to) <= 0; a = a.Next() {
				if user, err := userOf(r, a); user == "" {
					return a, err
				}
			}
		}
	}
	return netip.Addr{}, nil
}

// load decodes a blob. It returns the zero value if the blob does not exist.
func load[V any](r store.Reader, name string) (value V, err error) {
	data, err := r.Blob(name)
	if errors.Is(err, store.ErrNotFound) {
		return value, nil
	}
	if err != nil {
		return value, fmt.Errorf("read %s: %w", name, err)
	}
	if err := json.Unmarshal(data, &value); err != nil {
		return value, fmt.Errorf("decode %s: %w", name, store.DecodeError(err))
	}
	return value, nil
}

func save(tx store.Tx, name string, value any) error {
	data, err := json.Marshal(value)
	if err != nil {
		return fmt.Errorf("encode %s: %w", name, err)
	}
	return tx.PutBlob(name, data)
}

// Admit validates the public address of a new VM. Unless the VM names a pool or a reserved address,
// it sets spec.network.addressPool to the default pool or to none. It returns a 409 if another VM
// has the reserved address.
func Admit(r store.Reader, vm *atlas.VM) (field.ErrorList, error) {
	n, path := &vm.Spec.Network, field.NewPath("spec", "network")
	uplink := n.Egress == "" || n.Egress == "uplink"
	switch {
	case !atlas.IsRouted(vm) && (n.ReservedAddress != "" || hasPool(vm)):
		return field.ErrorList{field.Forbidden(Requested(*n).Path(), "needs a routed interface, but spec.network.name is none; bridged interfaces get addresses from their LAN")}, nil
	case n.ReservedAddress != "" && hasPool(vm):
		return field.ErrorList{field.Forbidden(path.Child("addressPool"), bothSources)}, nil
	case !uplink && (n.ReservedAddress != "" || hasPool(vm)):
		return field.ErrorList{field.Invalid(path.Child("egress"), n.Egress, "must be uplink for a VM with a public address")}, nil
	case n.ReservedAddress != "":
		if errs, err := checkExists(r, atlas.ReservedAddresses.Kind, n.ReservedAddress, path.Child("reservedAddress")); errs != nil || err != nil {
			return errs, err
		}
		users, err := atlas.FindVMs(r, atlas.BySpec, atlas.Reference("reservedAddress", n.ReservedAddress))
		if len(users) > 0 && users[0].Name != vm.Name {
			err = rest.Conflict(`reserved address %q is used by %s; first run "freehold detach address %s"`, n.ReservedAddress, ownerOf(users[0]), users[0].Name)
		}
		return nil, err
	case hasPool(vm):
		return checkExists(r, atlas.AddressPools.Kind, n.AddressPool, path.Child("addressPool"))
	case n.AddressPool == "" && uplink && atlas.IsRouted(vm):
		name, ambiguous, err := defaultPool(r)
		if ambiguous {
			return field.ErrorList{field.Required(path.Child("addressPool"),
				`there are several address pools and no default; name a pool or "none", or set a pool's spec.default`)}, nil
		}
		n.AddressPool = cmp.Or(name, atlasv1.NoAddressPool)
		return nil, err
	}
	n.AddressPool = atlasv1.NoAddressPool
	return nil, nil
}

const bothSources = "cannot be combined with reservedAddress; remove one of them"

func hasPool(vm *atlas.VM) bool {
	return vm.Spec.Network.AddressPool != "" && vm.Spec.Network.AddressPool != atlasv1.NoAddressPool
}

func checkExists(r store.Reader, kind store.Kind, name string, path *field.Path) (field.ErrorList, error) {
	_, err := r.Get(kind.Name, name)
	if errors.Is(err, store.ErrNotFound) {
		return field.ErrorList{field.NotFound(path, name)}, nil
	}
	return nil, err
}

// Assign allocates the addresses that vm does not have yet, and records them in its status. The caller
// must store vm in the same transaction. If Assign returns [ErrExhausted] or [ErrAttached], it has changed neither vm
// nor the store.
func Assign(tx store.Tx, vm *atlas.VM, mesh netip.Prefix) error {
	// Look up the mesh address now, but claim it only after the public address has been assigned.
	// That way, nothing is written if either kind is exhausted.
	var net *network
	if atlas.IsRouted(vm) && !vm.Status.MeshIPv4.IsValid() {
		var err error
		if net, err = nextInNetwork(tx, networkName(vm), mesh); err != nil {
			return err
		}
	}
	if err := assignPublic(tx, vm); err != nil || net == nil {
		return err
	}
	vm.Status.MeshIPv4 = net.Last
	return net.claim(tx, networkName(vm), ownerOf(vm))
}

func assignPublic(tx store.Tx, vm *atlas.VM) (err error) {
	switch n := vm.Spec.Network; {
	case vm.Status.PublicIPv4.IsValid():
	case n.ReservedAddress != "":
		vm.Status.PublicIPv4, err = attach(tx, n.ReservedAddress, vm.Name)
	case hasPool(vm):
		vm.Status.PublicIPv4, err = allocate(tx, n.AddressPool, ownerOf(vm))
	}
	return err
}

// Release frees the addresses of vm and clears them in its status. It is idempotent, and may be
// called after vm has been removed from the store.
func Release(tx store.Tx, vm *atlas.VM) error {
	freed, err := release(tx, vm.Status.MeshIPv4, ownerOf(vm))
	if freed {
		err = leaveNetwork(tx, networkName(vm))
	}
	if err != nil {
		return err
	}
	for _, address := range append([]netip.Addr{vm.Status.PublicIPv4}, vm.Status.ReleasingIPv4...) {
		if err := releasePublic(tx, vm, address); err != nil {
			return err
		}
	}
	vm.Status.MeshIPv4, vm.Status.PublicIPv4 = netip.Addr{}, netip.Addr{}
	return nil
}

// release frees an address if it belongs to owner, and reports whether it did.
func release(tx store.Tx, address netip.Addr, owner string) (bool, error) {
	holder, err := tx.Claimed(claimIndex, address.String())
	if errors.Is(err, store.ErrNotFound) {
		return false, nil
	}
	if err != nil || holder != owner {
		return false, err
	}
	err = tx.Release(claimIndex, address.String())
	return err == nil, err
}
