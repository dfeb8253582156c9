package services

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/util/validation"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/loadbalancers"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// addressRetry is how often a Service that gets no address tries again.
	addressRetry = 30 * time.Second
	// conflictDelay is how long another machine must have a new address before the Service gets another.
	conflictDelay = 15 * time.Second
	// maxRefusedAddresses limits the transactions that a tenant can cause in one pass without getting an address.
	maxRefusedAddresses = 16
)

// refusalError means that a Service does not get what it asks for. Only public is shown to the tenant.
type refusalError struct{ public, private string }

func (e *refusalError) Error() string { return cmp.Or(e.private, e.public) }

// ensure creates or updates the load balancer of service. Its ports and sources follow the Service even if
// a change of address is refused, because the old node ports may now belong to another Service.
func (p *pass) ensure(ctx context.Context, service *corev1.Service) error {
	spec, err := requestOf(service, p.hasKubeProxy)
	if err != nil {
		return &refusalError{public: err.Error()}
	}
	if len(p.VMs) == 0 {
		return &refusalError{public: "the tenant has no VMs"}
	}
	spec.Network = p.VMs[0].Spec.Network.Name
	spec.Selector = p.Owned().Selector.String()
	if errs := loadbalancers.Validate(spec); len(errs) > 0 {
		return &refusalError{public: errs[0].Error()}
	}
	lb := p.balancerOf(service)
	if lb == nil {
		return p.create(ctx, service, spec)
	}
	replaceable := !spec.Address.IsValid() && !hasAddress(service, lb)
	if replaceable && loadbalancers.IsOccupied(lb) && p.Persists("occupied/"+lb.UID, conflictDelay) {
		return p.Store.Update(ctx, func(tx store.Tx) error { return loadbalancers.DeleteOccupied(tx, lb) })
	}
	if err := p.update(ctx, lb, spec); err != nil {
		return err
	}
	if spec.Address.IsValid() && spec.Address != lb.Spec.Address {
		return &refusalError{public: fmt.Sprintf("spec.loadBalancerIP cannot be changed from %s; delete the Service, and apply it again after two minutes", lb.Spec.Address)}
	}
	return nil
}

func (p *pass) update(ctx context.Context, lb *atlas.LoadBalancer, spec atlasv1.LoadBalancerSpec) error {
	updated := *lb
	updated.Spec.Ports = spec.Ports
	updated.Spec.AllowedSources = spec.AllowedSources
	if resource.EqualJSON(updated.Spec, lb.Spec) {
		return nil
	}
	return p.Store.Update(ctx, func(tx store.Tx) error { return atlas.LoadBalancers.Update(tx, new(updated)) })
}

func (p *pass) create(ctx context.Context, service *corev1.Service, spec atlasv1.LoadBalancerSpec) error {
	limit := p.Tenant.Spec.Limits.MaxLoadBalancers()
	if int64(len(p.balancers)) >= limit {
		remedy := "its operator can raise spec.limits.loadBalancers"
		if slices.ContainsFunc(p.balancers, func(lb *atlas.LoadBalancer) bool { return lb.Deleting() }) {
			remedy = "deleted ones count until their hosts have dropped them"
		}
		return &refusalError{public: fmt.Sprintf("the tenant has reached its limit of %d load balancers; %s", limit, remedy)}
	}
	if p.refusedAddresses >= maxRefusedAddresses {
		return &refusalError{public: "too many older Services are waiting for an address"}
	}
	var lb *atlas.LoadBalancer
	err := p.Store.Update(ctx, func(tx store.Tx) error {
		// The operator may have other pools that are not meant for this tenant.
		pool, err := addresses.PoolOf(tx, p.VMs[0])
		if err != nil {
			return err
		}
		annotations := map[string]string{annotationService: keyOf(service)}
		lb = &atlas.LoadBalancer{Name: p.nameFor(service), Labels: p.Labels(), Annotations: annotations, Spec: spec}
		lb.Spec.AddressPool = pool.Name
		return loadbalancers.Create(tx, lb)
	})
	if problem, ok := errors.AsType[*rest.Problem](err); ok {
		p.refusedAddresses++
		p.After(addressRetry)
		if spec.Address.IsValid() {
			return &refusalError{public: "the address in spec.loadBalancerIP is not available", private: problem.Error()}
		}
		return &refusalError{public: "no address is available; the operator can extend the address pool", private: problem.Error()}
	}
	if err == nil {
		p.balancers = append(p.balancers, lb)
	}
	return err
}

// nameFor returns a name for a new load balancer. It is not random, so that a restored server that creates one too
// early has it replaced by the one on the hosts.
func (p *pass) nameFor(service *corev1.Service) string {
	prefix := p.Tenant.Name
	if len(validation.IsDNS1123Label(service.Name)) == 0 {
		prefix += "-" + service.Name
	}
	// A predecessor remains for as long as one of its hosts is down.
	for attempt := 0; ; attempt++ {
		sum := sha256.Sum256(fmt.Appendf(nil, "%s %s %d", p.Tenant.UID, keyOf(service), attempt))
		name := fmt.Sprintf("%.52s-%x", prefix, sum[:5])
		if !slices.ContainsFunc(p.balancers, func(lb *atlas.LoadBalancer) bool { return lb.Name == name }) {
			return name
		}
	}
}
