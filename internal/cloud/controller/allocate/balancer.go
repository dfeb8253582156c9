package allocate

import (
	"context"
	"fmt"
	"slices"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/kernel/store"
)

// EnsureBalancer makes a load balancer the endpoint of a control plane on VMs, and returns the resulting
// snapshot. One that is no longer the endpoint remains, because a DNS name or a kubeconfig may lead to it.
func EnsureBalancer(ctx context.Context, db store.Store, region cluster.Region, modules *provider.Registry, s *cluster.Snapshot) (*cluster.Snapshot, error) {
	g := balancedGroup(s)
	if g == nil && !s.Balanced() {
		return s, nil
	}
	var found cluster.Balancer
	err := db.View(ctx, func(r store.Reader) (err error) {
		found, err = region.Balancer(r, s.Tenant)
		return err
	})
	upToDate := g != nil && s.Balanced() && found == cluster.Balancer{Name: s.Endpoint.LoadBalancer, Address: s.EndpointHost()}
	if err != nil || upToDate {
		return s, err
	}
	result := s
	err = cluster.Update(ctx, db, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		if current.Inputs() != s.Inputs() || current.Tenant.Deleting() {
			return store.ErrConflict
		}
		result = current
		if g == nil {
			current.Endpoint.LoadBalancer = "" // Run moves the endpoint to a machine.
		} else if err := useBalancer(tx, region, modules, current, g); err != nil {
			return err
		}
		return cluster.EndpointRecord.Write(tx, s.Tenant.UID, current.Endpoint)
	})
	return result, err
}

// useBalancer points the endpoint in s to the tenant's load balancer, which it creates next to g if necessary.
func useBalancer(tx store.Tx, region cluster.Region, modules *provider.Registry, s *cluster.Snapshot, g *cloud.NodeGroup) error {
	b, err := region.Balancer(tx, s.Tenant)
	if err != nil {
		return err
	}
	if b.Name == "" {
		var request cluster.BalancerRequest
		request.AddressPool, request.HostSelector = modules.VMLocation(g.Spec.ProviderConfig)
		if s.Balanced() && s.Tenant.Status.ControlPlaneEndpoint == s.Endpoint.URL {
			request.AddressPool, request.Address = "", s.EndpointHost() // Machines and kubeconfigs have it.
		}
		if b, err = region.CreateBalancer(tx, s.Tenant, request); err != nil {
			return fmt.Errorf("create the load balancer of the Kubernetes API: %w", err)
		}
	}
	s.Endpoint.LoadBalancer = b.Name
	s.Endpoint.URL = cloud.EndpointAt(b.Address)
	return nil
}

// balancedGroup returns a control-plane group of VMs if a load balancer should be the endpoint, or else nil.
// It becomes the endpoint once all groups are on VMs, and stays it for as long as any is.
func balancedGroup(s *cluster.Snapshot) *cloud.NodeGroup {
	machines := s.ControlPlane()
	vms := cluster.Filter(machines, cluster.OnVM)
	// New VMs find etcd through the endpoint, so it must not leave the other machines before one has joined.
	canServe := len(vms) == len(machines) || slices.ContainsFunc(vms, func(m *cloud.Machine) bool { return m.Status.Ready })
	takesOver := cloud.SpecifiedEndpoint(s.Tenant) == "" && cloud.ControlPlaneOnVMs(s.Groups) && canServe
	if !takesOver && !s.Balanced() {
		return nil
	}
	return cluster.Find(s.Groups, func(g *cloud.NodeGroup) bool {
		return cloud.GroupRole(g) == cloudv1.RoleControlPlane && !g.Deleting() && g.Spec.ProviderClass == cloud.ClassAtlas
	})
}
