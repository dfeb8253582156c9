package addresses

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"go4.org/netipx"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

// Limits of a pool.
const maxRanges, maxAddresses = 256, 1 << 16

var verbs = []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete}

type poolChange = resource.Change[atlasv1.AddressPoolSpec, atlasv1.AddressPoolStatus]

// Pools defines the AddressPool kind for a region with the given mesh prefix.
func Pools(mesh netip.Prefix) *resource.Definition[atlasv1.AddressPoolSpec, atlasv1.AddressPoolStatus] {
	return &resource.Definition[atlasv1.AddressPoolSpec, atlasv1.AddressPoolStatus]{
		Info: &resource.Info{
			Kind: "AddressPool", Singular: "address-pool", Plural: "address-pools",
			Description: "An address pool is a set of unused IPv4 addresses on the hosts' LAN, which VMs get as public addresses.",
			Storage:     atlas.AddressPools.Kind, Verbs: verbs, NoFinalizers: true,
			Manifests: meta.ManifestRules{Exported: true, Reproducible: true, Order: -4, LocalFields: []string{"rechecks"}},
			WriteRole: rest.Admin, // hosts answer ARP requests for the addresses
			Columns: []meta.Column{
				{Name: "RANGES", JSONPath: "{.spec.ranges[*]}"},
				{Name: "ALLOCATED", JSONPath: "{.status.allocated}/{.status.total}"},
				{Name: "DEFAULT", JSONPath: "{.spec.default}", Format: meta.FormatBool},
				{Name: "CONFLICTS", JSONPath: "{.status.conflicts[*].address}", Wide: true},
			},
		},
		Validate: func(c *poolChange) (field.ErrorList, error) { return validatePool(c, mesh) },
		BeforeDelete: func(_ context.Context, c *poolChange) error {
			if err := checkUnused(c.Tx, c.Old, "delete", func(netip.Addr) bool { return true }); err != nil {
				return err
			}
			return c.Tx.DeleteBlob(poolBlobs + c.Name)
		},
		Derive: func(p *atlasv1.AddressPool) { p.Status.Readiness = resource.Ready(p.Metadata) },
	}
}

// ParseRange parses an address, a range or a prefix.
func ParseRange(s string) (netipx.IPRange, error) {
	r, _ := netipx.ParseIPRange(s)
	if a, err := netip.ParseAddr(s); err == nil {
		r = netipx.IPRangeFrom(a, a)
	} else if p, err := netip.ParsePrefix(s); err == nil {
		if p != p.Masked() {
			return r, fmt.Errorf("has host bits set; use %s", p.Masked())
		}
		r = hostRange(p)
	}
	if !r.IsValid() || !r.From().Is4() {
		return netipx.IPRange{}, errors.New("must be an IPv4 address, range or prefix, such as 192.0.2.9, 192.0.2.100-192.0.2.199 or 192.0.2.64/28")
	}
	return r, nil
}

// addressesOf returns the addresses of a pool that has been validated.
func addressesOf(pool *atlas.AddressPool) *netipx.IPSet {
	var b netipx.IPSetBuilder
	for _, s := range pool.Spec.Ranges {
		r, _ := ParseRange(s)
		b.AddRange(r)
	}
	set, _ := b.IPSet()
	return set
}

// usable returns the addresses of a pool that have no conflict.
func usable(pool *atlas.AddressPool) []netipx.IPRange {
	var b netipx.IPSetBuilder
	b.AddSet(addressesOf(pool))
	for _, c := range pool.Status.Conflicts {
		b.Remove(c.Address)
	}
	set, _ := b.IPSet()
	return set.Ranges()
}

func size(set *netipx.IPSet) (n int64) {
	for _, r := range set.Ranges() {
		first := binary.BigEndian.Uint32(r.From().AsSlice())
		last := binary.BigEndian.Uint32(r.To().AsSlice())
		n += int64(last-first) + 1
	}
	return n
}

// validatePool validates a new or changed pool, and updates its status to match.
func validatePool(c *poolChange, mesh netip.Prefix) (errs field.ErrorList, _ error) {
	pool, path := c.New, field.NewPath("spec", "ranges")
	switch n := len(pool.Spec.Ranges); {
	case pool.Name == atlasv1.NoAddressPool:
		return field.ErrorList{field.Invalid(field.NewPath("metadata", "name"), pool.Name, "is reserved for VMs without a public address")}, nil
	case pool.Spec.Rechecks < 0:
		return field.ErrorList{field.Invalid(field.NewPath("spec", "rechecks"), pool.Spec.Rechecks, "must not be negative")}, nil
	case n == 0:
		return field.ErrorList{field.Required(path, "specify at least one address, range or prefix")}, nil
	case n > maxRanges:
		return field.ErrorList{field.TooMany(path, n, maxRanges)}, nil
	}
	pools, _, err := atlas.AddressPools.List(c.Tx, store.Query{})
	if err != nil {
		return nil, err
	}
	others := map[*atlas.AddressPool]*netipx.IPSet{}
	for _, other := range pools {
		if other.Name == pool.Name {
			continue
		}
		if pool.Spec.Default && other.Spec.Default {
			return nil, rest.Conflict("address pool %q is already the default; set its spec.default to false first", other.Name)
		}
		others[other] = addressesOf(other)
	}
	for i, s := range pool.Spec.Ranges {
		if err := validateRange(s, mesh, others); err != nil {
			errs = append(errs, field.Invalid(path.Index(i), resource.Truncate(s), err.Error()))
		}
	}
	if len(errs) > 0 {
		return errs, nil
	}
	set := addressesOf(pool)
	pool.Status.Total = size(set)
	if pool.Status.Total > maxAddresses {
		return field.ErrorList{field.Invalid(path, pool.Status.Total, fmt.Sprintf("must have at most %d addresses", maxAddresses))}, nil
	}
	if c.Old != nil {
		pool.Status.Conflicts = keptConflicts(c.Old, pool)
	}
	if c.Old == nil || set.Equal(addressesOf(c.Old)) {
		return nil, nil
	}
	return nil, checkUnused(c.Tx, c.Old, "remove addresses from", func(a netip.Addr) bool { return a.IsValid() && !set.Contains(a) })
}

func validateRange(s string, mesh netip.Prefix, others map[*atlas.AddressPool]*netipx.IPSet) error {
	r, err := ParseRange(s)
	if err != nil {
		return err
	}
	for _, p := range unusable {
		if r.Overlaps(netipx.RangeOfPrefix(p)) {
			return fmt.Errorf("overlaps the reserved range %s", p)
		}
	}
	if r.Overlaps(netipx.RangeOfPrefix(mesh)) {
		return fmt.Errorf("overlaps the mesh %s; see the server's --mesh-prefix", mesh)
	}
	for other, set := range others {
		if set.OverlapsRange(r) {
			return fmt.Errorf("overlaps address pool %q", other.Name)
		}
	}
	return nil
}

// checkUnused returns a 409 if affected is true for the address of any VM, load balancer or reserved address in the
// pool. For a VM that is still waiting for an address, affected is called with the zero address.
func checkUnused(r store.Reader, pool *atlas.AddressPool, action string, affected func(netip.Addr) bool) error {
	vms, _, err := atlas.VMs.List(r, store.Query{}) // a VM may have an address that its spec no longer asks for
	if err != nil {
		return err
	}
	reserved, _, err := atlas.ReservedAddresses.List(r, store.Query{})
	if err != nil {
		return err
	}
	balancers, _, err := atlas.LoadBalancers.List(r, store.Query{})
	if err != nil {
		return err
	}
	var users []meta.ObjectReference
	set := addressesOf(pool)
	lost := func(a netip.Addr) bool { return set.Contains(a) && affected(a) }
	for _, vm := range vms {
		waits := vm.Spec.Network.AddressPool == pool.Name && affected(netip.Addr{})
		if waits || lost(vm.Status.PublicIPv4) || slices.ContainsFunc(vm.Status.ReleasingIPv4, lost) {
			users = append(users, meta.ObjectReference{Kind: "VirtualMachine", Name: vm.Name})
		}
	}
	for _, a := range reserved {
		if a.Spec.AddressPool == pool.Name && affected(a.Spec.Address) {
			users = append(users, meta.ObjectReference{Kind: "ReservedAddress", Name: a.Name})
		}
	}
	for _, lb := range balancers {
		if lost(lb.Spec.Address) {
			users = append(users, meta.ObjectReference{Kind: "LoadBalancer", Name: lb.Name})
		}
	}
	if len(users) == 0 {
		return nil
	}
	return rest.InUse(users, "cannot %s address pool %q: in use by %s", action, pool.Name, atlas.DescribeUsers(users))
}

// defaultPool returns the name of the default pool, or "" if there is none. ambiguous reports whether
// that is because there are several pools.
func defaultPool(r store.Reader) (name string, ambiguous bool, err error) {
	pools, _, err := atlas.AddressPools.List(r, store.Query{})
	for _, pool := range pools {
		if pool.Spec.Default || len(pools) == 1 {
			return pool.Name, false, nil
		}
	}
	return "", len(pools) > 0, err
}

// CheckReplacement returns [ErrExhausted] if a pool would have no address for a VM that replaces old.
// An empty name means the default pool.
func CheckReplacement(r store.Reader, old *atlas.VM, name string) (err error) {
	if name == "" {
		name, _, err = defaultPool(r)
		if err != nil {
			return fmt.Errorf("find the default address pool: %w", err)
		}
		if name == "" {
			return errors.New("the region has no default address pool")
		}
	}
	pool, err := atlas.AddressPools.Get(r, name)
	if err != nil {
		return fmt.Errorf("get address pool %q: %w", name, err)
	}
	keepsAddress := old.Status.State == atlasv1.StateUnknown // until its host confirms the deletion
	if !keepsAddress && addressesOf(pool).Contains(old.Status.PublicIPv4) {
		return nil
	}
	_, err = nextInPool(r, pool)
	return err
}

// allocate gives a free address of a pool to owner.
func allocate(tx store.Tx, name, owner string) (address netip.Addr, _ error) {
	pool, err := atlas.AddressPools.Get(tx, name)
	if err != nil {
		return address, fmt.Errorf("get address pool %q: %w", name, err)
	}
	if address, err = nextInPool(tx, pool); err != nil {
		return address, err
	}
	return address, errors.Join(claim(tx, pool, address, owner), save(tx, poolBlobs+name, address))
}

// nextInPool returns the address that pool hands out next, or [ErrExhausted].
func nextInPool(r store.Reader, pool *atlas.AddressPool) (address netip.Addr, _ error) {
	name := pool.Name
	last, err := load[netip.Addr](r, poolBlobs+name)
	if err == nil && pool.Status.Allocated < size(addressesOf(pool)) {
		address, err = nextFree(r, usable(pool), last)
	}
	if err != nil {
		return netip.Addr{}, err
	}
	if n := len(pool.Status.Conflicts); n > 0 && !address.IsValid() {
		return address, fmt.Errorf("%w in address pool %q, where other machines have %d of the addresses; add a range to it or, %s",
			ErrExhausted, name, n, recheckHint(pool))
	}
	if !address.IsValid() {
		return address, fmt.Errorf("%w in address pool %q; add a range to it, or delete a VM or reserved address that uses it", ErrExhausted, name)
	}
	return address, nil
}

func claim(tx store.Tx, pool *atlas.AddressPool, address netip.Addr, owner string) error {
	pool.Status.Allocated++
	return errors.Join(tx.Claim(claimIndex, address.String(), owner), atlas.AddressPools.Update(tx, pool))
}

// free returns an address to its pool, if it belongs to owner.
func free(tx store.Tx, name string, address netip.Addr, owner string) error {
	if freed, err := release(tx, address, owner); !freed {
		return err
	}
	pool, err := atlas.AddressPools.Get(tx, name)
	if err != nil {
		return fmt.Errorf("get address pool %q: %w", name, err)
	}
	pool.Status.Allocated--
	return atlas.AddressPools.Update(tx, pool)
}
