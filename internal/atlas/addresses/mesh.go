package addresses

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"go4.org/netipx"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// DefaultMesh is the default range of mesh addresses. It has room for 512 networks.
var DefaultMesh = netip.MustParsePrefix("10.64.0.0/11")

// The names of blobs, which hold JSON.
const (
	meshBlob        = "atlas/mesh"         // the mesh prefix, unless it has always been the default
	lastNetworkBlob = "atlas/last-network" // the prefix that was handed out last
	networkBlobs    = "atlas/networks/"    // a network, by name
	poolBlobs       = "atlas/pools/"       // the address that a pool handed out last, by name
)

// unusable lists the addresses that metald does not accept for a VM.
var unusable = []netip.Prefix{
	netip.MustParsePrefix("0.0.0.0/8"), netip.MustParsePrefix("127.0.0.0/8"), netip.MustParsePrefix("169.254.0.0/16"),
	netip.MustParsePrefix("198.18.0.0/30"), netip.MustParsePrefix("224.0.0.0/3"),
}

// ParseMesh parses a mesh prefix. The empty string means [DefaultMesh].
func ParseMesh(s string) (netip.Prefix, error) {
	const minBits = 8
	mesh, err := netip.ParsePrefix(cmp.Or(s, DefaultMesh.String()))
	validLength := mesh.Bits() >= minBits && mesh.Bits() <= atlas.NetworkBits
	if err != nil || !mesh.Addr().Is4() || mesh != mesh.Masked() || !validLength {
		return mesh, fmt.Errorf("%q is not an IPv4 prefix from /%d to /%d without host bits, such as %s", s, minBits, atlas.NetworkBits, DefaultMesh)
	}
	if i := slices.IndexFunc(unusable, mesh.Overlaps); i >= 0 {
		return mesh, fmt.Errorf("%s overlaps the reserved range %s", mesh, unusable[i])
	}
	return mesh, nil
}

// StoredMesh returns the prefix that [SetMesh] has recorded.
func StoredMesh(r store.Reader) (netip.Prefix, error) {
	mesh, err := load[netip.Prefix](r, meshBlob)
	return cmp.Or(mesh, DefaultMesh), err
}

// SetMesh records the region's mesh prefix. It refuses a change while VMs exist, because their
// addresses and their isolation depend on it.
func SetMesh(ctx context.Context, s store.Store, mesh netip.Prefix) error {
	var old netip.Prefix
	err := s.View(ctx, func(r store.Reader) (err error) {
		old, err = StoredMesh(r)
		return err
	})
	if err != nil {
		return err
	}
	if old == mesh {
		return nil
	}
	return s.Update(ctx, func(tx store.Tx) error {
		vms, err := tx.List(store.Query{Kind: atlas.VMs.Kind.Name, Limit: 1})
		if err != nil {
			return err
		}
		balancers, err := tx.List(store.Query{Kind: atlas.LoadBalancers.Kind.Name, Limit: 1})
		if err != nil {
			return err
		}
		if vms.Total+balancers.Total > 0 {
			return fmt.Errorf("cannot be changed while load balancers or virtual machines exist; start the server with %s and delete them first", old)
		}
		pools, _, err := atlas.AddressPools.List(tx, store.Query{})
		if err != nil {
			return err
		}
		for _, pool := range pools {
			if addressesOf(pool).OverlapsPrefix(mesh) {
				return fmt.Errorf("%s overlaps address pool %q", mesh, pool.Name)
			}
		}
		return save(tx, meshBlob, mesh)
	})
}

// network is the stored state of a network that has VMs.
type network struct {
	Prefix netip.Prefix `json:"prefix"`
	// Last is the address that was handed out last.
	Last      netip.Addr `json:"last"`
	Addresses int        `json:"addresses"`
}

// networkOwner returns the owner of the prefix of the named network.
func networkOwner(name string) string { return fmt.Sprintf("network %q", name) }

// networkSize is the number of VMs that a network has room for.
const networkSize = 1<<(32-atlas.NetworkBits) - 2

func networkName(vm *atlas.VM) string { return cmp.Or(vm.Spec.Network.Name, atlasv1.DefaultNetwork) }

// nextInNetwork returns the network, which may be new, with a free address in Last.
func nextInNetwork(r store.Reader, name string, mesh netip.Prefix) (*network, error) {
	n, err := load[network](r, networkBlobs+name)
	if err == nil && !n.Prefix.IsValid() {
		n.Prefix, err = nextNetwork(r, mesh)
	}
	if err != nil {
		return nil, err
	}
	if n.Addresses < networkSize {
		n.Last, err = nextFree(r, []netipx.IPRange{hostRange(n.Prefix)}, n.Last)
		if err != nil || n.Last.IsValid() {
			return &n, err
		}
	}
	return nil, fmt.Errorf("%w in network %q, which has room for %d VMs; delete a VM or use another network", ErrExhausted, name, networkSize)
}

// nextNetwork returns a free prefix.
func nextNetwork(r store.Reader, mesh netip.Prefix) (netip.Prefix, error) {
	p, err := load[netip.Prefix](r, lastNetworkBlob)
	if err != nil {
		return p, err
	}
	count := 1 << (atlas.NetworkBits - mesh.Bits())
	for range count {
		p = atlas.NetworkOf(netipx.PrefixLastIP(p).Next())
		if !mesh.Contains(p.Addr()) {
			p = atlas.NetworkOf(mesh.Addr())
		}
		if user, err := userOf(r, p); user == "" {
			return p, err
		}
	}
	return p, fmt.Errorf("%w in the mesh %s, which has room for %d networks; delete all VMs of one, or use an existing one", ErrExhausted, mesh, count)
}

// claim gives n.Last to owner and saves the network. For the network's first address, it also claims
// the network's prefix.
func (n *network) claim(tx store.Tx, name, owner string) error {
	n.Addresses++
	if n.Addresses == 1 {
		claimErr := tx.Claim(claimIndex, n.Prefix.String(), networkOwner(name))
		if err := errors.Join(claimErr, save(tx, lastNetworkBlob, n.Prefix)); err != nil {
			return err
		}
	}
	return errors.Join(tx.Claim(claimIndex, n.Last.String(), owner), save(tx, networkBlobs+name, n))
}

// leaveNetwork records that an address was freed, and frees the network's prefix if it is now empty.
func leaveNetwork(tx store.Tx, name string) error {
	n, err := load[network](tx, networkBlobs+name)
	if err != nil {
		return err
	}
	n.Addresses--
	if n.Addresses > 0 {
		return save(tx, networkBlobs+name, n)
	}
	return errors.Join(tx.Release(claimIndex, n.Prefix.String()), tx.DeleteBlob(networkBlobs+name))
}

// hostRange returns the addresses of p other than its network and broadcast addresses, which a /31
// or /32 does not have.
func hostRange(p netip.Prefix) netipx.IPRange {
	all := netipx.RangeOfPrefix(p)
	if p.Bits() >= 31 {
		return all
	}
	return netipx.IPRangeFrom(all.From().Next(), all.To().Prev())
}
