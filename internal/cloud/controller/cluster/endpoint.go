package cluster

import (
	"cmp"
	"context"
	"net/netip"
	"net/url"
	"slices"
	"time"

	"freehold.dev/freehold/internal/cloud"
)

// EndpointHost returns the host name or IP address in the tenant's endpoint, or "" if it has none yet.
func (s *Snapshot) EndpointHost() string {
	u, err := url.Parse(cmp.Or(cloud.SpecifiedEndpoint(s.Tenant), s.Endpoint.URL))
	if err != nil {
		return ""
	}
	return u.Hostname()
}

// Balanced reports whether the endpoint is the load balancer that the server has created for the tenant.
func (s *Snapshot) Balanced() bool {
	return s.Endpoint.LoadBalancer != "" && cloud.SpecifiedEndpoint(s.Tenant) == ""
}

// EndpointAddresses returns the IP addresses of the endpoint, as far as they are known. It returns
// none for the VIP, which belongs to whichever machine has joined etcd.
func (s *Snapshot) EndpointAddresses() []string {
	host := s.EndpointHost()
	address, err := netip.ParseAddr(host)
	switch {
	case host == s.Tenant.Spec.ControlPlaneVIP:
		return nil
	case err == nil:
		return []string{address.String()}
	case host == s.Endpoint.Resolved.Name:
		return s.Endpoint.Resolved.Addresses
	}
	return nil
}

// EndpointMayBe reports whether the endpoint is the given IP address, or a DNS name that is not known to lead elsewhere.
func (s *Snapshot) EndpointMayBe(address string) bool {
	known := s.EndpointAddresses()
	unresolved := len(known) == 0 && s.EndpointHost() != s.Tenant.Spec.ControlPlaneVIP
	return unresolved || slices.Contains(known, address)
}

const lookupTimeout = 3 * time.Second

// Resolver looks up host names. It is implemented by [net.Resolver].
type Resolver interface {
	LookupHost(ctx context.Context, host string) ([]string, error)
}

// LookupEndpoint returns the sorted addresses that the endpoint resolves to now.
func (s *Snapshot) LookupEndpoint(ctx context.Context, resolver Resolver) ([]string, error) {
	if address, err := netip.ParseAddr(s.EndpointHost()); err == nil {
		return []string{address.String()}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	addresses, err := resolver.LookupHost(ctx, s.EndpointHost())
	return slices.Sorted(slices.Values(addresses)), err
}

// AtEndpoint reports whether the endpoint is known to lead to m once m is configured. Machines find
// etcd through the endpoint, so a new etcd cluster must start on such a machine if there is one.
func (s *Snapshot) AtEndpoint(m *cloud.Machine) bool {
	if s.Balanced() {
		return IsControlPlane(m) && OnVM(m)
	}
	own := []string{cloud.ConfiguredHost(m)}
	if cloud.SettingsOf(m).Entry.Address == "" && own[0] == cloud.HostOf(m) {
		own = append(own, m.Status.Network.Addresses...)
	}
	endpoint := s.EndpointAddresses()
	return slices.ContainsFunc(own, func(host string) bool {
		return host != "" && (host == s.EndpointHost() || slices.Contains(endpoint, host))
	})
}

// DescribeEndpointWait explains why no machine has been chosen to bootstrap etcd yet.
func (s *Snapshot) DescribeEndpointWait() string {
	if s.Balanced() {
		return "waiting for a control-plane VM on which to bootstrap etcd"
	}
	message := "waiting to bootstrap etcd on the machine at the endpoint " + s.EndpointHost()
	if m := Find(s.ControlPlane(), s.AtEndpoint); m != nil {
		return message + ", which is " + Describe(m) + "; recover that machine, or change the endpoint"
	}
	return message + "; it may be a control-plane machine that is missing or has never been reachable, so add or recover that machine, or lower the count"
}
