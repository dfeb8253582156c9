package loadbalancers

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/atlas/addresses"
	"freehold.dev/freehold/internal/kernel/differences"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/store"
)

const (
	controllerName        = "load-balancer"
	unknownControllerName = "unknown-load-balancer"
	// All load balancers share one key, because they are spread over the same hosts.
	regionKey = "region"
)

// unknownPoll is how often unknown load balancers are examined again. Many kinds of objects can prevent an adoption.
const unknownPoll = 5 * time.Second

// applyTimeout is how long a load balancer stays Ready while its host has yet to apply a change of its VMs or hosts.
const applyTimeout = 30 * time.Second

// Controller places load balancers, selects their VMs, and derives their status from the hosts' reports.
// The hosts get their configuration from package hosts. All exported fields are required.
type Controller struct {
	Store  store.Store
	Logger *slog.Logger
	// Mesh is the prefix of mesh addresses.
	Mesh netip.Prefix
	// RecordKeys signs the copies that hosts keep.
	RecordKeys atlas.RecordKeys
	// OwnerExists reports whether the value of an owner label is the UID of a stored object.
	OwnerExists func(r store.Reader, uid string) (bool, error)

	wake    func(controller string)
	mu      sync.Mutex
	reports map[string][]metalv1.LoadBalancerReport
	// foreign has, by host, the instances that neither the current key nor the database explained when they were last read.
	foreign map[string][]unknownInstance
}

// Add registers the controller with m. Call it before Observe and Recover.
func (c *Controller) Add(m *reconcile.Manager) error {
	c.wake = func(controller string) { m.Wake(controller, regionKey) }
	c.reports = map[string][]metalv1.LoadBalancerReport{}
	c.foreign = map[string][]unknownInstance{}
	err := m.Add(reconcile.Controller{
		Name: unknownControllerName, Reconciler: reconcile.Func(c.reconcileUnknown), BackoffMax: 10 * time.Second,
		Sources: []reconcile.Source{differences.Source(kind, func(meta.ObjectReference) string { return regionKey })},
	})
	if err != nil {
		return err
	}
	var sources []reconcile.Source
	for _, watched := range []store.Kind{atlas.LoadBalancers.Kind, atlas.VMs.Kind, atlas.Hosts.Kind, atlas.HostEvidence.Kind} {
		sources = append(sources, reconcile.Source{Query: store.Query{Kind: watched.Name}, Keys: func(store.Event) []string { return []string{regionKey} }})
	}
	return m.Add(reconcile.Controller{
		Name: controllerName, Reconciler: reconcile.Func(c.reconcile), Sources: sources,
		Debounce: 100 * time.Millisecond, MaxDebounce: time.Second, BackoffMax: 10 * time.Second,
	})
}

// Observe records a host's report.
func (c *Controller) Observe(host string, reports []metalv1.LoadBalancerReport) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if last, known := c.reports[host]; !known || !reflect.DeepEqual(last, reports) {
		c.reports[host] = reports
		c.wake(controllerName)
	}
}

func (c *Controller) reconcile(ctx context.Context, _ string) (result reconcile.Result, err error) {
	var plans []plan
	err = c.Store.View(ctx, func(r store.Reader) (err error) {
		plans, err = c.planAll(r)
		return err
	})
	if err != nil {
		return result, err
	}
	for _, p := range plans {
		if p.awaitsHost {
			result.After = applyTimeout / 4
		}
		if !p.remove && resource.EqualJSON(p.lb.Status, p.status) {
			continue
		}
		saveErr := c.Store.Update(ctx, func(tx store.Tx) error { return c.save(tx, p) })
		// After a conflict, the other write wakes the controller.
		if saveErr != nil && !errors.Is(saveErr, store.ErrConflict) {
			err = errors.Join(err, fmt.Errorf("update load balancer %s: %w", p.lb.Name, saveErr))
		}
	}
	return result, err
}

// plan is the next state of a load balancer.
type plan struct {
	lb     *atlas.LoadBalancer
	status atlasv1.LoadBalancerStatus
	remove bool
	// awaitsHost is set while applyTimeout runs.
	awaitsHost bool
}

func (c *Controller) planAll(r store.Reader) (plans []plan, _ error) {
	all, _, err := atlas.LoadBalancers.List(r, store.Query{})
	if err != nil || len(all) == 0 {
		return nil, err
	}
	region, err := c.loadRegion(r, all)
	if err != nil || !region.informed() {
		return nil, err
	}
	byNetwork := map[string][]*atlas.VM{}
	for _, lb := range all {
		network := lb.Spec.Network
		if _, loaded := byNetwork[network]; !loaded {
			if byNetwork[network], err = atlas.FindVMs(r, atlas.BySpec, atlas.Reference("network", network)); err != nil {
				return nil, fmt.Errorf("find the VMs of network %s: %w", network, err)
			}
			if region.exhausted[network], err = addresses.DescribeExhaustion(r, network, c.Mesh); err != nil {
				return nil, fmt.Errorf("find a free address in network %s: %w", network, err)
			}
		}
		selected := selectBackends(lb, byNetwork[network])
		backends, err := withUnknownVMs(r, selected, lb.Status.Backends)
		if err != nil {
			return nil, err
		}
		plans = append(plans, region.plan(lb, backends, time.Now()))
	}
	return plans, nil
}

func (c *Controller) loadRegion(r store.Reader, all []*atlas.LoadBalancer) (*region, error) {
	hosts, _, err := atlas.Hosts.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list hosts: %w", err)
	}
	evidence, _, err := atlas.HostEvidence.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list the evidence of unknown hosts: %w", err)
	}
	loaded := &region{
		hosts: map[string]*atlas.Host{}, undecided: map[string]bool{},
		instances: map[string]int{}, preferred: map[string]int{}, exhausted: map[string]string{},
	}
	for _, host := range hosts {
		loaded.hosts[host.Name] = host
	}
	for _, e := range evidence {
		loaded.undecided[e.Name] = e.Status.Open()
	}
	for _, lb := range all {
		loaded.count(lb, 1)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	loaded.reports = maps.Clone(c.reports)
	for name := range loaded.hosts {
		loaded.foreign = append(loaded.foreign, c.foreign[name]...)
	}
	return loaded, nil
}

// withUnknownVMs adds to selected the former backends that a restored database lacks, and sorts the result.
func withUnknownVMs(r store.Reader, selected, former []atlasv1.LoadBalancerBackend) ([]atlasv1.LoadBalancerBackend, error) {
	for _, b := range withoutHealth(former) {
		if slices.Contains(selected, b) {
			continue
		}
		unknown, err := addresses.MayBelongToUnknownVM(r, b.MeshIPv4)
		if err != nil {
			return nil, fmt.Errorf("find the user of %s: %w", b.MeshIPv4, err)
		}
		if unknown {
			selected = append(selected, b)
		}
	}
	slices.SortStableFunc(selected, func(a, b atlasv1.LoadBalancerBackend) int { return strings.Compare(a.VirtualMachine, b.VirtualMachine) })
	return selected, nil
}

// plan decides the next state of lb, and counts its instances.
func (r *region) plan(lb *atlas.LoadBalancer, backends []atlasv1.LoadBalancerBackend, now time.Time) plan {
	next := *lb
	s, old := &next.Status, lb.Status
	s.Conditions = slices.Clone(old.Conditions)
	if meta.FindCondition(s.Conditions, meta.ConditionReady) == nil {
		// Notifications rely on this time to tell a load balancer that has never served from one that has stopped.
		meta.SetCondition(&s.Conditions, meta.Condition{Type: meta.ConditionReady, Status: meta.ConditionFalse}, lb.CreatedAt)
	}
	s.ObservedGeneration = lb.Generation
	if lb.Deleting() {
		awaited := r.awaitedRemovals(lb)
		atlas.SetCondition(&s.Readiness, meta.ConditionReady, false, reasonDeleting, awaited)
		return plan{lb: lb, status: *s, remove: awaited == "" && slices.Contains(lb.Finalizers, atlasv1.Finalizer)}
	}
	// A new revision would replace what the hosts have.
	if slices.ContainsFunc(r.foreign, func(in unknownInstance) bool { return in.contradicts(lb) }) {
		s.ObservedGeneration = old.ObservedGeneration
		message := "a host has a later version than the database; " + differences.Hint(atlas.UnknownBalancerReference(lb.UID))
		atlas.SetCondition(&s.Readiness, meta.ConditionReady, false, reasonDiffers, message)
		return plan{lb: lb, status: *s}
	}
	s.Backends = backends
	s.Instances = r.place(&next)
	reassigned := r.describeReassignment(lb)
	if reassigned != "" {
		s.Instances = nil
	}
	r.count(lb, -1)
	r.count(&next, 1)
	edited := old.ObservedGeneration != lb.Generation
	if edited || !slices.Equal(s.Instances, old.Instances) || !slices.Equal(backends, withoutHealth(old.Backends)) {
		// The time orders the revisions of a restored database after those that it has lost.
		s.Revision = max(old.Revision+1, now.UnixMilli())
	}
	if edited {
		s.SpecRevision = s.Revision
	}
	reason, message := r.observe(&next)
	if reassigned != "" {
		reason, message = atlasv1.ReasonAddressInUse, reassigned
	}
	// The previous configuration serves meanwhile, so a new VM or a restart of metald is no outage.
	stillServing := reason == reasonConfiguring && !edited && s.Host != "" && atlas.IsTrue(old.Readiness, meta.ConditionReady)
	if stillServing {
		keepHealth(s.Backends, old.Backends)
		restarted := r.report(lb, s.Host).Revision == 0
		recent := restarted || now.Sub(time.UnixMilli(s.Revision)) < applyTimeout
		if recent {
			return plan{lb: lb, status: *s, awaitsHost: true}
		}
	}
	atlas.SetCondition(&s.Readiness, meta.ConditionReady, reason == "", reason, message)
	return plan{lb: lb, status: *s}
}

// keepHealth copies the health of the backends that are also in former.
func keepHealth(backends, former []atlasv1.LoadBalancerBackend) {
	plain := withoutHealth(former)
	for i, b := range backends {
		j := slices.Index(plain, b)
		if j >= 0 {
			backends[i] = former[j]
		}
	}
}

// save carries out p, and gives new instances their addresses.
func (c *Controller) save(tx store.Tx, p plan) error {
	lb := *p.lb
	lb.Status = p.status
	if p.remove {
		return remove(tx, &lb)
	}
	lb.Status.Instances = nil
	for _, instance := range p.status.Instances {
		var err error
		if !instance.MeshIPv4.IsValid() {
			instance.MeshIPv4, err = addresses.AssignInstance(tx, &lb, c.Mesh)
		}
		if errors.Is(err, addresses.ErrExhausted) {
			continue // the next plan reports it
		}
		if err != nil {
			return fmt.Errorf("assign a mesh address: %w", err)
		}
		lb.Status.Instances = append(lb.Status.Instances, instance)
	}
	for _, instance := range p.lb.Status.Instances {
		if slices.Contains(lb.Status.Instances, instance) {
			continue
		}
		if err := addresses.ReleaseInstance(tx, &lb, instance.MeshIPv4); err != nil {
			return fmt.Errorf("release %s: %w", instance.MeshIPv4, err)
		}
	}
	return atlas.LoadBalancers.Update(tx, &lb)
}
