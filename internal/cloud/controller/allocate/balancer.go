package allocate

import (
	"context"
	"errors"
	"fmt"
	"time"

	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

// Balancing makes a load balancer the endpoint of a control plane on VMs. One that is no longer the
// endpoint remains, because a DNS name or a kubeconfig may lead to it. All fields are required.
type Balancing struct {
	Store   store.Store
	Region  cluster.Region
	Modules *provider.Registry
	Dialer  machineapi.Dialer
}

// BalancerState is the state of a tenant's load balancer. The zero value is that of a tenant without one.
type BalancerState struct {
	// Pending says why the load balancer is not the endpoint although it should be.
	Pending string
	// Stuck is true if that is unlikely to change without the operator.
	Stuck bool
	// Hosts is the number of hosts that can answer for its address.
	Hosts int
}

// Step takes the next step toward that endpoint, and returns the resulting snapshot.
func (b Balancing) Step(ctx context.Context, s *cluster.Snapshot) (*cluster.Snapshot, BalancerState, error) {
	if balancedGroup(s) == nil && s.Endpoint.LoadBalancer == "" && s.Tenant.Status.LoadBalancerAddress == "" {
		return s, BalancerState{}, nil
	}
	var lb cluster.Balancer
	err := b.Store.View(ctx, func(r store.Reader) (err error) {
		lb, err = b.Region.Balancer(r, s.Tenant)
		return err
	})
	if err != nil {
		return s, BalancerState{}, err
	}
	action, state := planBalancer(s, lb, time.Now())
	state.Hosts = lb.Hosts
	if action == useBalancer && clusterStarted(s) && !accepts(ctx, b.Dialer, cloud.EndpointAt(lb.Address)) {
		return s, BalancerState{Pending: fmt.Sprintf("the server cannot connect to load balancer %s at %s", lb.Name, lb.Address)}, nil
	}
	if action == leaveBalancer {
		return s, state, nil
	}
	var result *cluster.Snapshot
	err = cluster.Update(ctx, b.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		if current.Inputs() != s.Inputs() || current.Tenant.Deleting() {
			return store.ErrConflict
		}
		result = current
		return b.perform(tx, current, action, lb, balancedGroup(s))
	})
	switch {
	case errors.Is(err, cloud.ErrRefused):
		return s, BalancerState{Pending: "cannot create the load balancer of the Kubernetes API: " + err.Error(), Stuck: true}, nil
	case err != nil:
		return s, state, fmt.Errorf("update the load balancer of the Kubernetes API: %w", err)
	}
	return result, state, nil
}

// perform carries out action, and keeps s in step with its writes. A new load balancer uses the address pool of g.
func (b Balancing) perform(tx store.Tx, s *cluster.Snapshot, action balancerAction, lb cluster.Balancer, g *cloud.NodeGroup) error {
	switch action {
	case createBalancer:
		request := cluster.BalancerRequest{AddressPool: b.Modules.VMAddressPool(g.Spec.ProviderConfig)}
		if s.Balanced() {
			request = cluster.BalancerRequest{Address: s.EndpointHost()} // Machines and kubeconfigs have it.
		}
		return b.Region.CreateBalancer(tx, s.Tenant, request)
	case discardBalancer:
		return b.Region.DiscardBalancer(tx, lb.Name)
	case useBalancer:
		s.Endpoint.LoadBalancer = lb.Name
		s.Endpoint.URL = cloud.EndpointAt(lb.Address)
	default:
		s.Endpoint.LoadBalancer = "" // Run moves a derived endpoint to a machine.
	}
	if err := cluster.EndpointRecord.Write(tx, s.Tenant.UID, s.Endpoint); err != nil {
		return fmt.Errorf("record the endpoint: %w", err)
	}
	s.Tenant.Status.LoadBalancerAddress = lb.Address
	return cloud.Tenants.Update(tx, s.Tenant)
}
