package allocate

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"time"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/talos/machineapi"
	"freehold.dev/freehold/internal/kernel/store"
)

const dialTimeout = 3 * time.Second

// ResolveEndpoint records the addresses of an endpoint that is a DNS name, if a decision is about to
// depend on them, and returns the resulting snapshot. A failed lookup changes nothing, because the
// name may be known only to the tenant's machines.
func ResolveEndpoint(ctx context.Context, db store.Store, resolver cluster.Resolver, s *cluster.Snapshot) (*cluster.Snapshot, error) {
	name := s.EndpointHost()
	if _, err := netip.ParseAddr(name); err == nil || name == "" || !needsEndpointAddresses(s) {
		return s, nil
	}
	addresses, _ := s.LookupEndpoint(ctx, resolver)
	if len(addresses) == 0 || slices.Equal(addresses, s.EndpointAddresses()) {
		return s, nil
	}
	err := cluster.Update(ctx, db, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		current.Endpoint.Resolved = cluster.ResolvedName{Name: name, Addresses: addresses}
		return cluster.EndpointRecord.Write(tx, s.Tenant.UID, current.Endpoint)
	})
	resolved := *s
	resolved.Endpoint.Resolved = cluster.ResolvedName{Name: name, Addresses: addresses}
	return &resolved, err
}

// AwaitsEndpoint reports whether the bootstrap waits only because a machine that has not been seen yet
// may have the endpoint's address.
func AwaitsEndpoint(s *cluster.Snapshot) bool {
	machines := cluster.Filter(s.ControlPlane(), s.Retained)
	undecided := s.Bootstrap.Slot == "" && !s.Bootstrap.Done && !slices.ContainsFunc(machines, s.AtEndpoint)
	return undecided && endpointMayBeUnseen(s, machines) && slices.ContainsFunc(machines, canBootstrap)
}

// DetectBalancer records that the endpoint is a load balancer if it accepts a connection, and returns
// the resulting snapshot. Call it only if [AwaitsEndpoint] holds: no machine has an API server then.
func DetectBalancer(ctx context.Context, db store.Store, dial machineapi.Dialer, s *cluster.Snapshot) (*cluster.Snapshot, error) {
	endpoint := cloud.SpecifiedEndpoint(s.Tenant)
	if !accepts(ctx, dial, endpoint) {
		return s, nil
	}
	err := cluster.Update(ctx, db, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		current.Endpoint.Listening = endpoint
		return cluster.EndpointRecord.Write(tx, s.Tenant.UID, current.Endpoint)
	})
	detected := *s
	detected.Endpoint.Listening = endpoint
	return &detected, err
}

func accepts(ctx context.Context, dial machineapi.Dialer, endpoint string) bool {
	u, err := url.Parse(endpoint)
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	conn, err := dial(ctx, "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "443")))
	if err != nil {
		return false
	}
	_ = conn.Close() // Nothing was sent.
	return true
}

// needsEndpointAddresses reports whether a machine must be chosen to start etcd, or to leave it, or the
// tenant has a load balancer, which must not be deleted while the endpoint leads to it.
func needsEndpointAddresses(s *cluster.Snapshot) bool {
	machines := s.ControlPlane()
	desired := s.Desired(cloudv1.RoleControlPlane)
	starting := (s.Bootstrap.Slot == "" && !s.Bootstrap.Done) || s.Restore != nil
	shrinking := len(machines) > desired || slices.ContainsFunc(machines, func(m *cloud.Machine) bool { return !s.Retained(m) })
	return desired > 0 && (starting || shrinking || s.Tenant.Status.LoadBalancerAddress != "")
}
