package cluster

import (
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Region gives the controllers access to the server's own VMs and load balancers, which another plane manages.
type Region interface {
	// VMs returns the VMs that the tenant's applies have created, including abandoned ones.
	VMs(r store.Reader, t *cloud.Tenant) (VMs, error)
	// CountHosts counts the hosts that are not cordoned.
	CountHosts(r store.Reader) (HostCount, error)
	// CheckRoom returns an error unless there would be an image, a host and an address for the replacement.
	CheckRoom(r store.Reader, replacement Replacement) error
	// Abandon deletes a VM and hides it from the tenant's applies, which would wait for its host. The VM
	// keeps its name, addresses and volumes until that host has stopped it or is removed.
	Abandon(tx store.Tx, t *cloud.Tenant, vm string) error
	// Balancer returns the load balancer of the tenant's Kubernetes API, or the zero value.
	Balancer(r store.Reader, t *cloud.Tenant) (Balancer, error)
	// CreateBalancer creates that load balancer, or returns [cloud.ErrRefused] if it gets no address.
	// After an error, the caller must discard the transaction.
	CreateBalancer(tx store.Tx, t *cloud.Tenant, request BalancerRequest) error
	// ExcludeFromBalancer makes that load balancer forward to all control-plane VMs but the named ones.
	ExcludeFromBalancer(tx store.Tx, t *cloud.Tenant, vms []string) error
	// DiscardBalancer deletes a load balancer if it is [Balancer.Occupied] and its pool can skip the address from now on.
	DiscardBalancer(tx store.Tx, name string) error
	// DeleteBalancers deletes all of the tenant's load balancers, including those of its Services.
	DeleteBalancers(tx store.Tx, t *cloud.Tenant) error
	// Sources returns the sources that wake a controller, keyed by tenant name, when the tenant's
	// objects in the region change.
	Sources() []reconcile.Source
}

// Balancer is a load balancer that forwards the Kubernetes API to a tenant's control-plane VMs.
type Balancer struct {
	Name, Address string
	Created       time.Time
	Deleting      bool
	// Hosts is the number of hosts that can answer for Address.
	Hosts int
	// Claimed is true if one of them does. Occupied is true if none can, because another machine has it.
	Claimed, Occupied bool
	// Ready is true if it forwards to a healthy VM. Otherwise Message says why not.
	Ready   bool
	Message string
	// Excluded has the sorted names from the last [Region.ExcludeFromBalancer].
	Excluded []string
}

// BalancerRequest says where to create a [Balancer]. All fields are optional.
type BalancerRequest struct{ AddressPool, Address string }

// VM is a virtual machine of a tenant.
type VM struct {
	Name, Host string
	// Address is the management address of its machine.
	Address string
	// Unobserved is true while its host cannot say whether it runs.
	Unobserved bool
	// Abandoned is true after [Region.Abandon].
	Abandoned bool
	// HostDown is true if its host is unreachable or has been removed.
	HostDown bool
	// Restarts counts the requests to restart it.
	Restarts int64
	// Maintenance, if set, is why its machine may be down without having failed, such as "its VM is stopped".
	Maintenance string
}

// HostCount is a number of hosts, and how many of them are unreachable.
type HostCount struct{ Total, Down int }

// Replacement describes a VM to create after another has been deleted.
type Replacement struct {
	OldVM     string
	Resources atlasv1.Resources
	// Image, AddressPool, StoragePool and HostSelector are optional.
	Image, AddressPool, StoragePool, HostSelector string
}

// VMs lists the virtual machines of a tenant.
type VMs []*VM

// Of returns the VM that was created for m, or nil.
func (list VMs) Of(m *cloud.Machine) *VM {
	return Find(list, func(vm *VM) bool { return Provisioned(m) && vm.Address == cloud.HostOf(m) })
}
