package addresses

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type reservedChange = resource.Change[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus]

// Reserved defines the ReservedAddress kind.
func Reserved() *resource.Definition[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus] {
	return &resource.Definition[atlasv1.ReservedAddressSpec, atlasv1.ReservedAddressStatus]{
		Info: &resource.Info{
			Kind: "ReservedAddress", Singular: "reserved-address", Plural: "reserved-addresses",
			Description: "A reserved address is a public address that exists before its VM and outlives it.",
			Storage:     atlas.ReservedAddresses.Kind, Verbs: verbs, NoFinalizers: true,
			Manifests: meta.ManifestRules{Exported: true, Order: -3, OwnerLabel: atlasv1.LabelOwner},
			Columns: []meta.Column{
				{Name: "ADDRESS", JSONPath: "{.spec.address}"},
				{Name: "POOL", JSONPath: "{.spec.addressPool}"},
				{Name: "VM", JSONPath: "{.status.virtualMachine}"},
			},
		},
		Validate: func(c *reservedChange) (field.ErrorList, error) {
			if c.Old == nil {
				return choosePool(c.Tx, &c.New.Spec)
			}
			// Omitted fields keep the values that the server chose, so the same manifest can be applied again.
			spec, old := &c.New.Spec, c.Old.Spec
			spec.AddressPool = cmp.Or(spec.AddressPool, old.AddressPool)
			spec.Address = cmp.Or(spec.Address, old.Address)
			if *spec != old {
				return field.ErrorList{field.Forbidden(field.NewPath("spec"), "cannot be changed")}, nil
			}
			return nil, nil
		},
		BeforeDelete: func(_ context.Context, c *reservedChange) error {
			users, err := atlas.FindVMs(c.Tx, atlas.BySpec, atlas.Reference("reservedAddress", c.Name))
			if len(users) > 0 {
				return rest.InUse(atlas.Users("VirtualMachine", users[0].Name), "cannot delete %s: in use by %s", reservedOwner(c.Name), ownerOf(users[0]))
			}
			if vm := c.Old.Status.VirtualMachine; vm != "" {
				return rest.InUse(atlas.Users("VirtualMachine", vm),
					"cannot delete %s: the host of virtual machine %q has not dropped it yet", reservedOwner(c.Name), vm)
			}
			return err
		},
		AfterWrite: func(_ context.Context, c *reservedChange) error {
			switch {
			case c.Removed:
				return free(c.Tx, c.Old.Spec.AddressPool, c.Old.Spec.Address, reservedOwner(c.Name))
			case c.Old == nil:
				return reserve(c.Tx, c.New)
			}
			return nil
		},
		Derive: func(a *atlasv1.ReservedAddress) { a.Status.Readiness = resource.Ready(a.Metadata) },
	}
}

func reservedOwner(name string) string { return fmt.Sprintf("reserved address %q", name) }

// choosePool sets and validates the pool of a new reserved address. An address implies its pool.
func choosePool(r store.Reader, spec *atlasv1.ReservedAddressSpec) (_ field.ErrorList, err error) {
	path := field.NewPath("spec", "addressPool")
	if spec.AddressPool != "" {
		if errs, err := checkExists(r, atlas.AddressPools.Kind, spec.AddressPool, path); errs != nil || err != nil || !spec.Address.IsValid() {
			return errs, err
		}
	}
	if !spec.Address.IsValid() {
		spec.AddressPool, _, err = defaultPool(r)
		if spec.AddressPool == "" {
			return field.ErrorList{field.Required(path, `the region has no default address pool; see "freehold create address-pool --help"`)}, err
		}
		return nil, nil
	}
	pools, _, err := atlas.AddressPools.List(r, store.Query{Name: spec.AddressPool})
	for _, pool := range pools {
		if addressesOf(pool).Contains(spec.Address) {
			spec.AddressPool = pool.Name
			return nil, nil
		}
	}
	detail := "must be in an address pool"
	if spec.AddressPool != "" {
		detail = fmt.Sprintf("must be in address pool %q", spec.AddressPool)
	}
	return field.ErrorList{field.Invalid(field.NewPath("spec", "address"), resource.Truncate(spec.Address.String()), detail)}, err
}

// reserve claims the address of a reserved address that has just been created.
func reserve(tx store.Tx, a *atlas.ReservedAddress) (err error) {
	if a.Spec.Address, err = claimRequested(tx, a.Spec, reservedOwner(a.Name)); err != nil {
		return err
	}
	return atlas.ReservedAddresses.Update(tx, a)
}

// claimRequested gives owner the address in spec or, if there is none, a free one of its pool. It returns a 409 if it cannot.
func claimRequested(tx store.Tx, spec atlasv1.ReservedAddressSpec, owner string) (netip.Addr, error) {
	if spec.Address.IsValid() {
		return spec.Address, claimExact(tx, spec, owner)
	}
	address, err := allocate(tx, spec.AddressPool, owner)
	if errors.Is(err, ErrExhausted) {
		return address, rest.Conflict("%s", err)
	}
	return address, err
}

func claimExact(tx store.Tx, spec atlasv1.ReservedAddressSpec, owner string) error {
	user, err := userOf(tx, spec.Address)
	if err != nil {
		return err
	}
	if user != "" {
		return rest.Conflict("address %s is in use by %s", spec.Address, user)
	}
	pool, err := atlas.AddressPools.Get(tx, spec.AddressPool)
	if err != nil {
		return err
	}
	if c := conflictOf(pool, spec.Address); c != nil {
		return rest.Conflict("host %s found that %s; such addresses are skipped: %s", c.Host, c.Message, recheckHint(pool))
	}
	return claim(tx, pool, spec.Address, owner)
}

// ReserveHeld turns the address that vm has from its pool into a reserved address that is attached to vm,
// and returns its name.
func ReserveHeld(tx store.Tx, vm *atlas.VM) (string, error) {
	address, pool := vm.Status.PublicIPv4, vm.Spec.Network.AddressPool
	name := "ip-" + strings.ReplaceAll(address.String(), ".", "-")
	err := atlas.ReservedAddresses.Create(tx, &atlas.ReservedAddress{
		Name:   name,
		Spec:   atlasv1.ReservedAddressSpec{AddressPool: pool, Address: address},
		Status: atlasv1.ReservedAddressStatus{VirtualMachine: vm.Name},
	})
	if err != nil {
		return "", fmt.Errorf("create %s: %w", reservedOwner(name), err)
	}
	if err := free(tx, pool, address, ownerOf(vm)); err != nil {
		return "", fmt.Errorf("release %s: %w", address, err)
	}
	if _, err := claimInPool(tx, address, reservedOwner(name)); err != nil {
		return "", fmt.Errorf("claim %s: %w", address, err)
	}
	return name, nil
}

// Unreserve deletes a reserved address that is attached to vm. The VM keeps the address as one from its pool,
// so it is released with the VM. The caller must store vm in the same transaction.
func Unreserve(tx store.Tx, a *atlas.ReservedAddress, vm *atlas.VM) error {
	if _, err := tx.Delete(atlas.ReservedAddresses.Kind.Name, a.Name, 0); err != nil {
		return fmt.Errorf("delete %s: %w", reservedOwner(a.Name), err)
	}
	if err := free(tx, a.Spec.AddressPool, a.Spec.Address, reservedOwner(a.Name)); err != nil {
		return fmt.Errorf("release %s: %w", a.Spec.Address, err)
	}
	pool, err := claimInPool(tx, a.Spec.Address, ownerOf(vm))
	if err != nil {
		return fmt.Errorf("claim %s: %w", a.Spec.Address, err)
	}
	vm.Spec.Network.ReservedAddress = ""
	vm.Spec.Network.AddressPool = pool
	return nil
}

// attachable returns a reserved address if nothing but vm uses it.
func attachable(r store.Reader, name, vm string) (*atlas.ReservedAddress, error) {
	a, err := atlas.ReservedAddresses.Get(r, name)
	if err != nil {
		return nil, fmt.Errorf("get %s: %w", reservedOwner(name), err)
	}
	user, err := hostUsing(r, a.Spec.Address)
	if err != nil {
		return nil, err
	}
	if user != "" {
		return nil, fmt.Errorf("%w: %s is in use by %s", ErrExhausted, reservedOwner(name), user)
	}
	releasing, err := releasedBy(r, a.Spec.Address)
	if err != nil {
		return nil, err
	}
	if holder := cmp.Or(releasing, a.Status.VirtualMachine, vm); holder != vm {
		return nil, fmt.Errorf("%w to VM %s; waiting for its host to drop %s", ErrAttached, holder, a.Spec.Address)
	}
	return a, nil
}

// attach records that vm uses a reserved address, and returns the address.
func attach(tx store.Tx, name, vm string) (netip.Addr, error) {
	a, err := attachable(tx, name, vm)
	if err != nil {
		return netip.Addr{}, err
	}
	a.Status.VirtualMachine = vm
	return a.Spec.Address, atlas.ReservedAddresses.Update(tx, a)
}

func detach(tx store.Tx, name, vm string) error {
	a, err := atlas.Lookup(tx, atlas.ReservedAddresses, name)
	if a == nil || a.Status.VirtualMachine != vm {
		return err
	}
	a.Status.VirtualMachine = ""
	return atlas.ReservedAddresses.Update(tx, a)
}
