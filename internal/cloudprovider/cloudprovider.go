// Package cloudprovider gives tenants on VMs what they request through their Kubernetes APIs. It connects
// Cloud to Atlas, neither of which imports it.
//
// The controllers run in the server, so a tenant holds no credential for it. Everything that a tenant's
// API returns is untrusted. Nothing of it is cached: each pass lists what it needs, within size limits,
// and watches only tell when to run the next pass.
package cloudprovider

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/kubeprobe"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Controller provides one kind of resource to tenants.
type Controller struct {
	// Condition is the type of the tenant's condition that reports the controller's problems.
	Condition string
	// Kinds are the stored kinds that the controller creates, with [Pass.Labels].
	Kinds []store.Kind
	// Sync makes one pass over a tenant, and must write only differences. It runs again when something that
	// it has listed changes, or the tenant, its machines, its VMs or its objects of Kinds do. An error is
	// retried, and reported if it persists. Sync does not run while the tenant is restored or deleted.
	Sync func(context.Context, *Pass) error
	// Release, if set, runs on the same changes in the store as Sync, even after the tenant is gone. It handles
	// objects that are labeled with name, but whose tenant has been or is being deleted. current is nil if no
	// tenant has that name.
	Release func(ctx context.Context, name string, current *cloud.Tenant) error
}

// Runner runs each controller for each tenant on VMs, in its own goroutine, so that a slow tenant
// delays no other. All exported fields are required.
type Runner struct {
	Store  store.Store
	Logger *slog.Logger
	// Connect returns an admin client whose credentials last for at least an hour.
	Connect     func(context.Context, *cluster.Snapshot) (*kubeprobe.Client, error)
	Controllers []Controller

	requests chan request
}

// request asks to wake the workers of a tenant or, if uid is empty, to stop them.
type request struct{ tenant, uid string }

// Add registers the runner with m. It must be called before [Runner.Run].
func (r *Runner) Add(m *reconcile.Manager) error {
	r.requests = make(chan request)
	sources := cluster.Sources()
	kinds := []store.Kind{atlas.VMs.Kind}
	for _, c := range r.Controllers {
		kinds = append(kinds, c.Kinds...)
	}
	for _, kind := range kinds {
		sources = append(sources, reconcile.Source{Query: store.Query{Kind: kind.Name}, Keys: cluster.TenantKey})
	}
	return m.Add(reconcile.Controller{Name: "cloud-provider", Sources: sources, Reconciler: reconcile.Func(r.reconcile)})
}

func (r *Runner) reconcile(ctx context.Context, name string) (reconcile.Result, error) {
	var tenant *cloud.Tenant
	next := request{tenant: name}
	err := r.Store.View(ctx, func(view store.Reader) (err error) {
		tenant, err = atlas.Lookup(view, cloud.Tenants, name)
		if tenant == nil || tenant.Deleting() {
			return err
		}
		groups, _, err := cloud.NodeGroups.List(view, store.Query{Prefix: cloud.SubName(name, "")})
		// A tenant that has lost its last VMs is served until its conditions have cleared.
		degraded := slices.ContainsFunc(r.Controllers, func(c Controller) bool {
			return cluster.Condition(tenant.Status.Conditions, c.Condition).Message != ""
		})
		if HasVMs(groups) || degraded {
			next.uid = tenant.UID
		}
		return err
	})
	if err != nil {
		return reconcile.Result{}, fmt.Errorf("read tenant %s: %w", name, err)
	}
	select {
	case r.requests <- next:
	case <-ctx.Done():
		return reconcile.Result{}, ctx.Err()
	}
	for _, c := range r.Controllers {
		if c.Release != nil {
			err = errors.Join(err, c.Release(ctx, name, tenant))
		}
	}
	return reconcile.Result{}, err
}

// HasVMs reports whether any of a tenant's node groups runs on VMs.
func HasVMs(groups []*cloud.NodeGroup) bool {
	return slices.ContainsFunc(groups, func(g *cloud.NodeGroup) bool { return g.Spec.ProviderClass == cloud.ClassAtlas })
}

// crew is the workers of one tenant.
type crew struct {
	uid     string
	stop    context.CancelFunc
	workers []*worker
}

// Run runs the controllers until ctx is done, and waits for them to stop.
func (r *Runner) Run(ctx context.Context) error {
	var running sync.WaitGroup
	defer running.Wait()
	crews := map[string]*crew{}
	for {
		var next request
		select {
		case next = <-r.requests:
		case <-ctx.Done():
			return nil
		}
		current := crews[next.tenant]
		if current != nil && current.uid == next.uid {
			for _, w := range current.workers {
				w.wake()
			}
			continue
		}
		if current != nil {
			current.stop()
			delete(crews, next.tenant)
		}
		if next.uid != "" {
			crews[next.tenant] = r.start(ctx, &running, next)
		}
	}
}

func (r *Runner) start(ctx context.Context, running *sync.WaitGroup, target request) *crew {
	ctx, stop := context.WithCancel(ctx)
	started := &crew{uid: target.uid, stop: stop}
	for _, c := range r.Controllers {
		w := &worker{runner: r, controller: c, request: target, woken: make(chan struct{}, 1)}
		started.workers = append(started.workers, w)
		running.Go(func() { w.run(ctx) })
	}
	return started
}
