// Package status derives the status of tenants and node groups, and the readiness of machines.
//
// Inputs: a snapshot, each group's desired configuration, and probes of the tenant's Kubernetes API
// and etcd.
//
// Outputs: the status of node groups and config patches; the Ready condition, observedGeneration,
// apiServerError, nodeRegistered, nodeUnreachable and etcd member ID of bound machines; and the status of
// the tenant, except for the fields and conditions that the tenant controller owns. The package changes
// nothing outside the store.
package status

import (
	"context"
	"errors"
	"log/slog"
	"reflect"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/access"
	"freehold.dev/freehold/internal/cloud/controller/addons"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/disruption"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/cloud/provider"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/panics"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Reconciler is keyed by tenant name. All exported fields are required.
type Reconciler struct {
	Store   store.Store
	Access  *access.Cache
	Modules *provider.Registry
	Logger  *slog.Logger
	Timing  cluster.Timing
	// BuiltinAddons may be nil.
	BuiltinAddons addons.Builtin

	probes sync.Map // tenant name to cachedProbe
}

// probeResult is the observed health of a tenant's Kubernetes API and etcd.
type probeResult struct {
	unknown    bool // credentials were unavailable, so the previous status stands
	api        kubeprobe.Result
	etcd       disruption.Etcd
	expiringCA talos.CA
	lacksCNI   bool
	// A machine without an entry in one of these two keeps its previous status.
	apiServers       []apiServerReport
	unreachableNodes map[boot]bool
}

// cachedProbe is valid until it expires or its key changes.
type cachedProbe struct {
	key     probeKey
	result  probeResult
	expires time.Time
}

type probeKey struct {
	uid, endpoint    string
	members, healthy int    // control-plane machines
	bootIDs, configs string // of those machines
	applied          string // changes at the end of a rollout, which may have broken the API
	restoring        bool
}

// Reconcile updates the statuses of one tenant. It requeues only tenants that have machines.
func (c *Reconciler) Reconcile(ctx context.Context, tenant string) (reconcile.Result, error) {
	s, err := cluster.Load(ctx, c.Store, tenant)
	if errors.Is(err, store.ErrNotFound) {
		c.probes.Delete(tenant)
		c.Access.Forget(tenant)
		return reconcile.Result{}, nil
	}
	if err != nil {
		return reconcile.Result{}, err
	}
	var result reconcile.Result
	err = panics.Catch(func() (err error) {
		result, err = c.derive(ctx, s)
		return err
	})
	if panics.From(err) != nil {
		err = errors.Join(err, c.reportPanic(ctx, s))
	}
	return result, err
}

// reportPanic keeps the tenant from appearing ready while its status cannot be derived.
func (c *Reconciler) reportPanic(ctx context.Context, s *cluster.Snapshot) error {
	failed := readiness{cloudv1.ReasonInternalError, cluster.PanicMessage}.condition()
	if cluster.Condition(s.Tenant.Status.Conditions, failed.Type).Reason == failed.Reason {
		return nil
	}
	return cluster.Update(ctx, c.Store, s.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		status := &current.Tenant.Status
		status.Conditions = cluster.WithConditions(status.Conditions, time.Now(), failed)
		return cloud.Tenants.Update(tx, current.Tenant)
	})
}

func (c *Reconciler) derive(ctx context.Context, s *cluster.Snapshot) (_ reconcile.Result, err error) {
	tenant := s.Tenant.Name
	v := view{Snapshot: s, modules: c.Modules, builtinAddons: c.BuiltinAddons, now: time.Now(), unreachableAfter: c.Timing.UnreachableAfter}
	var after time.Duration
	v.probe, after = c.probe(ctx, v)
	if slices.ContainsFunc(s.Machines, func(m *cloud.Machine) bool { return m.Status.ConfigDigest != "" }) {
		loadCtx, cancel := context.WithTimeout(ctx, c.Timing.APIProbeTimeout)
		defer cancel()
		if v.desired, err = c.Access.DesiredByGroup(loadCtx, s); err != nil {
			c.Logger.Debug("cannot determine desired machine configurations", "tenant", tenant, "error", err)
			after = reconcile.Sooner(after, c.Timing.NextProbe(true, 0))
		}
	}
	if ctx.Err() != nil {
		return reconcile.Result{}, ctx.Err()
	}
	v.now = time.Now()
	return reconcile.Result{After: reconcile.Sooner(after, v.nextDeadline())}, c.write(ctx, v)
}

// write derives the statuses again inside the transaction, so that a Ready condition is never
// stored on the basis of inputs that have since changed.
func (c *Reconciler) write(ctx context.Context, v view) error {
	if len(v.updates()) == 0 {
		return nil
	}
	return cluster.Update(ctx, c.Store, v.Tenant, func(tx store.Tx, current *cluster.Snapshot) error {
		rescheduled := current.Tenant.Status.Scheduling != v.Tenant.Status.Scheduling
		if rescheduled || current.Inputs() != v.Inputs() || cloud.EndpointOf(current.Tenant) != cloud.EndpointOf(v.Tenant) {
			return nil // v.desired is stale. The change has queued another reconcile.
		}
		if current.Apply.Applied != v.Apply.Applied {
			return nil // v.probe is stale. The end of the apply queues another reconcile.
		}
		v.Snapshot = current
		for _, update := range v.updates() {
			if err := update(tx); err != nil {
				return err
			}
		}
		return nil
	})
}

type update func(store.Tx) error

// updates returns a write for each object whose derived status differs from the stored one.
func (v *view) updates() []update {
	out := appendUpdate(nil, cloud.Tenants, *v.Tenant, v.tenantStatus())
	for _, g := range v.Groups {
		out = appendUpdate(out, cloud.NodeGroups, *g, v.groupStatus(g))
	}
	for _, p := range v.Patches {
		out = appendUpdate(out, cloud.ConfigPatches, *p, v.patchStatus(p))
	}
	for _, m := range v.Machines {
		out = appendUpdate(out, cloud.Machines, *m, v.machineStatus(m))
	}
	return out
}

func appendUpdate[S, T any](list []update, kind store.Type[S, T], object store.Resource[S, T], status T) []update {
	if reflect.DeepEqual(object.Status, status) {
		return list
	}
	object.Status = status
	return append(list, func(tx store.Tx) error { return kind.Update(tx, &object) })
}

// probe returns a recent probe result and the delay until the next probe, which is zero if there is
// no control plane to probe.
func (c *Reconciler) probe(ctx context.Context, v view) (probeResult, time.Duration) {
	machines := v.activeControlPlane()
	configured := slices.ContainsFunc(machines, func(m *cloud.Machine) bool { return m.Status.Role == cloudv1.RoleControlPlane })
	if !configured || v.Tenant.Deleting() {
		c.probes.Delete(v.Tenant.Name)
		return probeResult{}, 0
	}
	key := probeKey{
		uid:       v.Tenant.UID,
		endpoint:  cloud.EndpointOf(v.Tenant),
		members:   len(machines),
		healthy:   v.countHealthy(machines),
		applied:   v.Apply.Applied,
		restoring: v.Restore != nil,
	}
	for _, m := range machines {
		key.bootIDs += m.Status.BootID
		key.configs += m.Status.ConfigDigest
	}
	entry, _ := c.probes.Load(v.Tenant.Name)
	cached, ok := entry.(cachedProbe)
	if ok && cached.key == key {
		if v.now.Before(cached.expires) {
			return cached.result, cached.expires.Sub(v.now)
		}
		v.probe = cached.result
	}
	v.probe = c.query(ctx, v)
	after := c.Timing.NextProbe(v.probe.unknown || !v.tenantStatus().Ready, time.Since(v.now))
	c.probes.Store(v.Tenant.Name, cachedProbe{key, v.probe, time.Now().Add(after)})
	return v.probe, after
}

func (c *Reconciler) query(ctx context.Context, v view) probeResult {
	apiCtx, cancel := context.WithTimeout(ctx, c.Timing.APIProbeTimeout)
	defer cancel()
	creds, err := c.Access.Credentials(apiCtx, v.Tenant.Name)
	if err != nil {
		c.Logger.Debug("cannot probe tenant", "tenant", v.Tenant.Name, "error", err)
		return probeResult{unknown: true}
	}
	result := probeResult{expiringCA: creds.ExpiringCA}
	target := creds.Kubernetes
	var g errgroup.Group
	g.Go(panics.Guard(func() error {
		result.etcd = c.observeEtcd(ctx, v)
		return nil
	}))
	target.Endpoint = cloud.EndpointOf(v.Tenant)
	if target.Endpoint != "" {
		g.Go(panics.Guard(func() error {
			result.apiServers = c.observeAPIServers(ctx, v)
			return nil
		}))
		var nodes []kubeprobe.Node
		result.api, nodes = c.observeKubernetes(apiCtx, target)
		result.lacksCNI = c.lacksCNI(apiCtx, v, nodes)
		other := v.otherAPIServer()
		if nodes == nil && other != nil {
			_, nodes = c.observeKubernetes(ctx, creds.APIServerOn(other))
		}
		if nodes != nil {
			result.unreachableNodes = unreachableNodes(v.Machines, nodes)
		}
	}
	panics.Resume(g.Wait())
	return result
}

// observeEtcd queries every control-plane machine. While all of them stay healthy, each probe queries
// only the next one in turn. That is enough, because a machine whose etcd member fails also stops
// being ready, which causes a full query.
func (c *Reconciler) observeEtcd(ctx context.Context, v view) disruption.Etcd {
	query := func(machines ...*cloud.Machine) disruption.Etcd {
		ctx, cancel := context.WithTimeout(ctx, c.Timing.APIProbeTimeout)
		defer cancel()
		return disruption.QueryEtcd(ctx, c.Access, machines)
	}
	machines := v.ControlPlane()
	last := v.probe.etcd
	suspect := func(m *cloud.Machine) bool { return !last.Voting(m) || !m.Status.Connected || !v.healthy(m) }
	if len(last.Reports) == len(machines) && !slices.ContainsFunc(machines, suspect) {
		next := query(v.Machine(last.Reports[0].Machine.Name))
		if reflect.DeepEqual(next.Members, last.Members) && next.Reports[0].ID == last.Reports[0].ID {
			// Move the fresh report to the end, so that the next probe queries the next machine.
			next.Reports = slices.Concat(last.Reports[1:], next.Reports)
			return next
		}
	}
	return query(machines...)
}

func runsControlPlane(m *cloud.Machine) bool {
	return m.Status.Connected && m.Status.Role == cloudv1.RoleControlPlane
}
