package network

import (
	"net/netip"
	"slices"

	"k8s.io/apimachinery/pkg/util/validation/field"

	metalv1 "freehold.dev/freehold/api/metal"
)

// MaxVMSlot keeps UIDs and device names, which derive from a VM's slot, within their limits. Load balancers
// have the slots above it.
const MaxVMSlot = 65_000

// Forwarding is what a load balancer's namespace does with connections to its address.
type Forwarding struct {
	Address netip.Addr
	// AllowedSources is empty if every client may connect.
	AllowedSources []netip.Prefix
	Ports          []ForwardedPort
}

// ForwardedPort is a port of a load balancer. Without Backends, it refuses new connections.
type ForwardedPort struct {
	metalv1.LoadBalancerPort
	// Backends receive new connections in turn.
	Backends []netip.Addr
	// Unreachable lists the backends whose open TCP connections are reset, so that their clients need not time out.
	Unreachable []netip.Addr
}

// ValidateLoadBalancers returns the errors of the first invalid entry, with field paths relative to path.
func ValidateLoadBalancers(all []metalv1.LoadBalancer, path *field.Path) field.ErrorList {
	if len(all) > metalv1.MaxLoadBalancers {
		return field.ErrorList{field.TooMany(path, len(all), metalv1.MaxLoadBalancers)}
	}
	seen := map[netip.Addr]bool{}
	for i, lb := range all {
		errs := validateLoadBalancer(lb, path.Index(i))
		if seen[lb.MeshIPv4] {
			errs = append(errs, field.Duplicate(path.Index(i).Child("mesh_ipv4"), lb.MeshIPv4.String()))
		}
		if len(errs) > 0 {
			return errs
		}
		seen[lb.MeshIPv4] = true
	}
	return nil
}

func validateLoadBalancer(lb metalv1.LoadBalancer, path *field.Path) field.ErrorList {
	errs := slices.Concat(
		requireIPv4(path.Child("address"), lb.Address), requireIPv4(path.Child("instances"), lb.Instances...), requireIPv4(path.Child("backends"), lb.Backends...))
	if !slices.Contains(lb.Instances, lb.MeshIPv4) {
		errs = append(errs, field.Invalid(path.Child("mesh_ipv4"), truncate(lb.MeshIPv4.String()), "must be one of instances"))
	}
	if len(lb.Ports) > metalv1.MaxLoadBalancerPorts {
		return append(errs, field.TooMany(path.Child("ports"), len(lb.Ports), metalv1.MaxLoadBalancerPorts))
	}
	for i, port := range lb.Ports {
		if port.Port == 0 || port.TargetPort == 0 {
			errs = append(errs, field.Required(path.Child("ports").Index(i), "port and target_port must be from 1 to 65535"))
		}
	}
	if len(lb.AllowedSources) > metalv1.MaxFirewallPrefixes {
		return append(errs, field.TooMany(path.Child("allowed_sources"), len(lb.AllowedSources), metalv1.MaxFirewallPrefixes))
	}
	for i, prefix := range lb.AllowedSources {
		errs = append(errs, validatePrefix(prefix, path.Child("allowed_sources").Index(i))...)
	}
	return errs
}

// requireIPv4 reports the first of addresses that is missing or unusable.
func requireIPv4(path *field.Path, addresses ...netip.Addr) field.ErrorList {
	for _, a := range addresses {
		if !a.IsValid() {
			return field.ErrorList{field.Required(path, "an IPv4 address")}
		}
		if errs := validateAddress(a, true, path); len(errs) > 0 {
			return errs
		}
	}
	return nil
}
