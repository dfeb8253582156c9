package hosts

import (
	"context"
	"unique"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/store"
)

// Balancers manages the load balancers in the hosts' configurations.
type Balancers interface {
	// Recover preserves what a host's present configuration has and the database lacks.
	Recover(ctx context.Context, host string, found []metalv1.LoadBalancer) error
	// ForHost returns the instances that a host should run.
	ForHost(ctx context.Context, host string) ([]metalv1.LoadBalancer, error)
	// Observe receives each report of a host. It must not block.
	Observe(host string, reports []metalv1.LoadBalancerReport)
}

func (s *Syncer) applyBalancers(b store.Batch) {
	changed := changes(s.config.Logger, atlas.LoadBalancers, b, func(lb *atlas.LoadBalancer) (string, *atlas.LoadBalancer) { return lb.UID, lb })
	s.table.mu.Lock()
	defer s.table.mu.Unlock()
	if b.Initial {
		deleteMissing(changed, s.table.balancers)
	}
	for uid, lb := range changed {
		s.table.setBalancer(uid, lb)
	}
}

// setBalancer records a change to a load balancer, which is nil if it was removed. The mesh treats each
// instance as a VM without a name. The caller holds the mutex.
func (t *table) setBalancer(uid string, lb *atlas.LoadBalancer) {
	old := t.balancers[uid]
	t.balancers[uid] = lb
	if lb == nil {
		delete(t.balancers, uid)
	}
	if old != nil && lb != nil && sameConfig(old, lb) {
		return
	}
	endpoints := instancesOf(lb)
	deleteMissing(endpoints, instancesOf(old))
	for host, e := range endpoints {
		t.setVM(uid+"/"+host, e)
		if m := t.members[host]; m != nil {
			m.mark(urgent)
		}
	}
}

func sameConfig(a, b *atlas.LoadBalancer) bool {
	return a.Status.Revision == b.Status.Revision && a.Deleting() == b.Deleting()
}

// instancesOf returns the endpoints of lb, which may be nil, by host.
func instancesOf(lb *atlas.LoadBalancer) map[string]*endpoint {
	endpoints := map[string]*endpoint{}
	if lb == nil {
		return endpoints
	}
	for _, instance := range lb.Status.Instances {
		endpoints[instance.Host] = &endpoint{
			address: instance.MeshIPv4, host: unique.Make(instance.Host),
			network: unique.Make(lb.Spec.Network), reserved: []string{instance.Host},
		}
	}
	return endpoints
}

func (e *endpoint) isBalancer() bool { return e.name == "" }
