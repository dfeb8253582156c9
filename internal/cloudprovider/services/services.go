// Package services gives each Service of type LoadBalancer in a tenant a load balancer, which forwards to the
// node ports of the tenant's VMs.
//
// A load balancer belongs to a Service's namespace and name. Nothing about it is stored in the tenant's API, so
// a tenant cannot claim another's, and a restore of etcd cannot leak one.
package services

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	atlasv1 "freehold.dev/freehold/api/atlas"
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/atlas/loadbalancers"
	"freehold.dev/freehold/internal/cloudprovider"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	// annotationService holds the NAMESPACE/NAME of a load balancer's Service.
	annotationService = "freehold.dev/service"
	// releaseDelay lets a Service that is deleted and applied again keep its address.
	releaseDelay = time.Minute
	// reportDelay is how long a load balancer may be not Ready before the tenant reports it.
	reportDelay = 30 * time.Second
)

var (
	services   = cloudprovider.Resource[corev1.Service]{APIVersion: "v1", Kind: "Service", Plural: "services"}
	daemonSets = cloudprovider.Resource[metav1.PartialObjectMetadata]{APIVersion: "apps/v1", Kind: "DaemonSet", Plural: "daemonsets"}
)

// Controller returns the controller. It leaves the load balancers of a deleted tenant to that tenant's teardown.
func Controller() cloudprovider.Controller {
	return cloudprovider.Controller{Condition: cloudv1.ConditionLoadBalancersDegraded, Kinds: []store.Kind{atlas.LoadBalancers.Kind}, Sync: syncAll}
}

// pass is the state of one pass over a tenant.
type pass struct {
	*cloudprovider.Pass
	// balancers are those of the tenant's Services, including the ones that are being deleted.
	balancers    []*atlas.LoadBalancer
	pools        []*atlas.AddressPool
	hasKubeProxy bool
	// inUse has the keys of the Services whose load balancers are kept.
	inUse map[string]bool
	// refusedAddresses counts the Services that were within the limit, but got no address.
	refusedAddresses int
}

func syncAll(ctx context.Context, tenant *cloudprovider.Pass) error {
	p := &pass{Pass: tenant, inUse: map[string]bool{}}
	wanted, err := p.load(ctx)
	if err != nil {
		return err
	}
	var distinct []*corev1.Service // A forged list can repeat a name.
	for _, service := range wanted {
		if !p.inUse[keyOf(service)] {
			p.inUse[keyOf(service)] = true
			distinct = append(distinct, service)
		}
	}
	err = cloudprovider.ForEach(ctx, distinct, p.sync)
	for _, lb := range p.balancers {
		kept := lb.Deleting() || p.inUse[lb.Annotations[annotationService]] || meta.Protected(lb.Annotations)
		if !kept && p.Persists("unused/"+lb.UID, releaseDelay) {
			err = errors.Join(err, p.Store.Update(ctx, func(tx store.Tx) error { return loadbalancers.Delete(tx, lb.Name) }))
		}
	}
	return err
}

// load completes p, and returns the Services that need a load balancer, oldest first.
func (p *pass) load(ctx context.Context) ([]*corev1.Service, error) {
	err := p.Store.View(ctx, func(r store.Reader) (err error) {
		if p.pools, _, err = atlas.AddressPools.List(r, store.Query{}); err != nil {
			return err
		}
		p.balancers, _, err = atlas.LoadBalancers.List(r, p.Owned())
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("list address pools and load balancers: %w", err)
	}
	p.balancers = slices.DeleteFunc(p.balancers, func(lb *atlas.LoadBalancer) bool { return lb.Annotations[annotationService] == "" })
	wanted, err := services.List(ctx, p.Pass)
	if err != nil {
		return nil, err
	}
	wanted = slices.DeleteFunc(wanted, func(service *corev1.Service) bool { return !p.handles(service) })
	if len(wanted) == 0 {
		return nil, nil
	}
	slices.SortStableFunc(wanted, func(a, b *corev1.Service) int { return a.CreationTimestamp.Compare(b.CreationTimestamp.Time) })
	all, err := daemonSets.List(ctx, p.Pass)
	p.hasKubeProxy = slices.ContainsFunc(all, func(d *metav1.PartialObjectMetadata) bool { return keyOf(d) == "kube-system/kube-proxy" })
	return wanted, err
}

func keyOf(o metav1.Object) string {
	const maxLength = 63
	return cloudprovider.Sanitize(fmt.Sprintf("%.*s/%.*s", maxLength, o.GetNamespace(), maxLength, o.GetName()))
}

// handles reports whether service needs one of our load balancers. It does not if it names another
// implementation, or has an address from one.
func (p *pass) handles(service *corev1.Service) bool {
	if service.Spec.Type != corev1.ServiceTypeLoadBalancer || service.Spec.LoadBalancerClass != nil {
		return false
	}
	ingress := service.Status.LoadBalancer.Ingress
	if len(ingress) == 0 || hasAddress(service, p.balancerOf(service)) {
		return true
	}
	if ingress[0].IPMode == nil { // Kubernetes drops it before 1.30.
		address, err := netip.ParseAddr(ingress[0].IP)
		return err == nil && addresses.InPools(p.pools, address)
	}
	return *ingress[0].IPMode == corev1.LoadBalancerIPModeProxy
}

// balancerOf returns the load balancer of service, or nil.
func (p *pass) balancerOf(service *corev1.Service) *atlas.LoadBalancer {
	key := keyOf(service)
	for _, lb := range p.balancers {
		if !lb.Deleting() && lb.Annotations[annotationService] == key {
			return lb
		}
	}
	return nil
}

func hasAddress(service *corev1.Service, lb *atlas.LoadBalancer) bool {
	ingress := service.Status.LoadBalancer.Ingress
	return lb != nil && len(ingress) == 1 && ingress[0].IP == lb.Spec.Address.String()
}

func (p *pass) sync(ctx context.Context, service *corev1.Service) error {
	err := p.ensure(ctx, service)
	refused, isRefused := errors.AsType[*refusalError](err)
	if isRefused {
		services.Event(p.Pass, service, corev1.EventTypeWarning, "SyncLoadBalancerFailed", refused.public)
		p.Warn("Service %s: %s", keyOf(service), refused)
	} else if err != nil {
		return fmt.Errorf("store the load balancer of Service %s: %w", keyOf(service), err)
	}
	if service.Spec.SessionAffinity == corev1.ServiceAffinityClientIP {
		services.Event(p.Pass, service, corev1.EventTypeWarning, "UnsupportedSessionAffinity", "spec.sessionAffinity does not apply to the load balancer's address")
	}
	lb := p.balancerOf(service)
	if isRefused && !hasAddress(service, lb) {
		// It was made for an earlier Service of this name, whose node ports may go to another Service.
		lb = nil
		delete(p.inUse, keyOf(service))
	}
	if lb != nil {
		p.report(service, lb)
	}
	return p.publish(ctx, service, lb)
}

// publish sets the address of service once a host has found it unused, and removes one that is not its own.
func (p *pass) publish(ctx context.Context, service *corev1.Service, lb *atlas.LoadBalancer) error {
	var ingress []corev1.LoadBalancerIngress
	switch {
	case hasAddress(service, lb):
		return nil
	case lb != nil && lb.Status.Host != "":
		ingress = []corev1.LoadBalancerIngress{{IP: lb.Spec.Address.String(), IPMode: new(corev1.LoadBalancerIPModeProxy)}}
		services.Event(p.Pass, service, corev1.EventTypeNormal, "EnsuredLoadBalancer", "assigned the address "+ingress[0].IP)
	case len(service.Status.LoadBalancer.Ingress) == 0:
		return nil
	}
	return services.PatchStatus(ctx, p.Pass, service, cloudprovider.Fields{"loadBalancer": cloudprovider.Fields{"ingress": ingress}})
}

// report tells the tenant and the operator of a load balancer that does not serve.
func (p *pass) report(service *corev1.Service, lb *atlas.LoadBalancer) {
	ready := atlas.ReadyCondition(lb.Status.Readiness)
	if ready.Status == meta.ConditionTrue || !p.Persists("unready/"+lb.UID, reportDelay) {
		return
	}
	services.Event(p.Pass, service, corev1.EventTypeWarning, "UnavailableLoadBalancer", fmt.Sprintf("load balancer %s is not ready: %s", lb.Name, ready.Reason))
	record := p.Fail
	// The other checks also fail if the application has no ready pod.
	if ready.Reason == atlasv1.ReasonNoHealthyBackend && lb.Spec.Ports[0].HealthCheck != kubeProxyCheck {
		record = p.Warn
	}
	record("Service %s: load balancer %s: %s", keyOf(service), lb.Name, ready.Message)
}
