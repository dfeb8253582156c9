package atlas

import (
	"encoding/json"
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/store"
)

// LoadBalancerKind is the kind of a load balancer in the API.
const LoadBalancerKind = "LoadBalancer"

// LoadBalancer is a stored load balancer.
type LoadBalancer = store.Resource[atlasv1.LoadBalancerSpec, atlasv1.LoadBalancerStatus]

// LoadBalancers is indexed under the host of each instance by [ByHost], and under its address by [ByAddress].
var LoadBalancers = store.Type[atlasv1.LoadBalancerSpec, atlasv1.LoadBalancerStatus]{
	Kind: store.Kind{Name: "loadbalancer", Indexes: indexes{ByHost: instanceHostsOf, ByAddress: specAddressOf}},
}

func instanceHostsOf(o *store.Object) (hosts []string) {
	var status struct{ Instances []struct{ Host string } }
	_ = json.Unmarshal(o.Status, &status) // a malformed object fails when it is read
	for _, instance := range status.Instances {
		hosts = append(hosts, instance.Host)
	}
	return hosts
}

func specAddressOf(o *store.Object) []string {
	var spec struct{ Address string }
	_ = json.Unmarshal(o.Spec, &spec)
	return []string{spec.Address}
}

// FindLoadBalancers returns the load balancers that have value in index, sorted by name.
func FindLoadBalancers(r store.Reader, index, value string) ([]*LoadBalancer, error) {
	found, _, err := LoadBalancers.List(r, store.Query{Index: index, Value: value})
	if err != nil {
		return nil, fmt.Errorf("find load balancers by %s: %w", index, err)
	}
	return found, nil
}

// UnknownBalancerReference returns the object of the difference of an unknown load balancer.
func UnknownBalancerReference(id string) meta.ObjectReference {
	return meta.ObjectReference{Kind: LoadBalancerKind, Name: id}
}

// DescribeUnknownBalancer says what must happen for a host to be rid of lb.
func DescribeUnknownBalancer(lb atlasv1.UnknownLoadBalancer) string {
	if lb.Deleting {
		return "waiting for the host to drop it"
	}
	return "the server does not know it; " + differences.Hint(UnknownBalancerReference(lb.ID))
}
