package addresses

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

func balancerOwner(lb *atlas.LoadBalancer) string { return fmt.Sprintf("load balancer %q", lb.Name) }

// AssignBalancer claims the address that a new load balancer asks for or else a free one, and completes its
// spec. It returns a 409 if there is none. The caller must create lb in the same transaction.
func AssignBalancer(tx store.Tx, lb *atlas.LoadBalancer) (field.ErrorList, error) {
	request := atlasv1.ReservedAddressSpec{AddressPool: lb.Spec.AddressPool, Address: lb.Spec.Address}
	errs, err := choosePool(tx, &request)
	if errs != nil || err != nil {
		return errs, err
	}
	lb.Spec.AddressPool = request.AddressPool
	lb.Spec.Address, err = claimRequested(tx, request, balancerOwner(lb))
	return nil, err
}

// SkipBalancerAddress records on the pool of lb that another machine has its address, as message describes. It
// reports false if the pool has too many conflicts.
func SkipBalancerAddress(tx store.Tx, lb *atlas.LoadBalancer, host, message string) (bool, error) {
	pool, err := poolContaining(tx, lb.Spec.Address)
	if err != nil {
		return false, err
	}
	whyNot, err := recordConflict(tx, pool, lb.Spec.Address, host, message)
	return whyNot == "", err
}

// AssignInstance claims a mesh address for a new instance of lb, or returns [ErrExhausted].
func AssignInstance(tx store.Tx, lb *atlas.LoadBalancer, mesh netip.Prefix) (netip.Addr, error) {
	n, err := nextInNetwork(tx, lb.Spec.Network, mesh)
	if err != nil {
		return netip.Addr{}, err
	}
	return n.Last, n.claim(tx, lb.Spec.Network, balancerOwner(lb))
}

// DescribeExhaustion returns why [AssignInstance] would find no address in the named network, or "".
func DescribeExhaustion(r store.Reader, network string, mesh netip.Prefix) (string, error) {
	_, err := nextInNetwork(r, network, mesh)
	if errors.Is(err, ErrExhausted) {
		return err.Error(), nil
	}
	return "", err
}

// ReleaseInstance frees the mesh address of an instance of lb.
func ReleaseInstance(tx store.Tx, lb *atlas.LoadBalancer, address netip.Addr) error {
	if freed, err := release(tx, address, balancerOwner(lb)); !freed {
		return err
	}
	return leaveNetwork(tx, lb.Spec.Network)
}

// ReleaseBalancer frees all addresses of lb.
func ReleaseBalancer(tx store.Tx, lb *atlas.LoadBalancer) error {
	for _, instance := range lb.Status.Instances {
		if err := ReleaseInstance(tx, lb, instance.MeshIPv4); err != nil {
			return fmt.Errorf("release %s: %w", instance.MeshIPv4, err)
		}
	}
	return free(tx, lb.Spec.AddressPool, lb.Spec.Address, balancerOwner(lb))
}

// ReclaimBalancer claims the addresses that lb already has on its hosts. It drops the instances whose mesh
// addresses are not available. The public address stays even if it cannot be claimed, because clients depend
// on it; see unclaimedUserOf.
func ReclaimBalancer(tx store.Tx, lb *atlas.LoadBalancer) error {
	var kept []atlasv1.LoadBalancerInstance
	for _, instance := range lb.Status.Instances {
		err := reclaimInstance(tx, lb, instance.MeshIPv4)
		if err == nil {
			kept = append(kept, instance)
		} else if !isUnavailable(err) {
			return fmt.Errorf("claim %s: %w", instance.MeshIPv4, err)
		}
	}
	lb.Status.Instances = kept
	if owner, err := claimant(tx, lb.Spec.Address); owner != "" || err != nil {
		return err
	}
	pool, err := claimInPool(tx, lb.Spec.Address, balancerOwner(lb))
	if isUnavailable(err) {
		return nil
	}
	lb.Spec.AddressPool = pool
	return err
}

func reclaimInstance(tx store.Tx, lb *atlas.LoadBalancer, address netip.Addr) error {
	if err := fitInstance(tx, lb, address); err != nil {
		return err
	}
	return claimInNetwork(tx, lb.Spec.Network, address, balancerOwner(lb))
}

// FitBalancer returns an [*UnavailableError] unless [ReclaimBalancer] could claim all addresses of lb. If the
// VMs of its network were adopted into one of another name, it first sets that name in the spec of lb.
func FitBalancer(r store.Reader, lb *atlas.LoadBalancer, mesh netip.Prefix) error {
	if _, err := poolContaining(r, lb.Spec.Address); err != nil {
		return err
	}
	if err := checkUnclaimed(r, lb.Spec.Address); err != nil {
		return err
	}
	if err := followNetwork(r, lb); err != nil {
		return err
	}
	for _, instance := range lb.Status.Instances {
		if !mesh.Contains(instance.MeshIPv4) {
			return unavailable("its mesh address %s is outside the mesh %s; see the server's --mesh-prefix", instance.MeshIPv4, mesh)
		}
		if err := fitInstance(r, lb, instance.MeshIPv4); err != nil {
			return err
		}
	}
	return nil
}

// followNetwork gives lb the network that has the prefix of its instances, if there is one.
func followNetwork(r store.Reader, lb *atlas.LoadBalancer) error {
	if len(lb.Status.Instances) == 0 {
		return nil
	}
	prefix := atlas.NetworkOf(lb.Status.Instances[0].MeshIPv4)
	if owner, err := claimant(r, prefix); owner == "" || err != nil {
		return err
	}
	name, err := networkFor(r, lb.Spec.Network, prefix)
	if err != nil {
		return err
	}
	lb.Spec.Network = name
	return nil
}

func fitInstance(r store.Reader, lb *atlas.LoadBalancer, address netip.Addr) error {
	if err := checkUnclaimed(r, address); err != nil {
		return err
	}
	name, err := networkFor(r, lb.Spec.Network, atlas.NetworkOf(address))
	if err != nil {
		return err
	}
	if name != lb.Spec.Network {
		return unavailable("its mesh address %s does not fit network %q; adopt its VMs first", address, lb.Spec.Network)
	}
	return nil
}

func isUnavailable(err error) bool { return errors.As(err, new(*UnavailableError)) }

// MayBelongToUnknownVM reports whether a VM that the database lacks has, or could have, a mesh address.
func MayBelongToUnknownVM(r store.Reader, address netip.Addr) (bool, error) {
	if owner, err := claimant(r, address); owner != "" || err != nil {
		return false, err
	}
	if user, err := hostUsing(r, address); user != "" || err != nil {
		return true, err
	}
	unaccounted, err := atlas.Unaccounted(r, "")
	return unaccounted != "", err
}

// InPools reports whether one of pools contains address.
func InPools(pools []*atlas.AddressPool, address netip.Addr) bool {
	return slices.ContainsFunc(pools, func(pool *atlas.AddressPool) bool { return addressesOf(pool).Contains(address) })
}
