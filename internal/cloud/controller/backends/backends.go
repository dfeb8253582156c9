// Package backends takes failing API servers out of a tenant's load balancer, whose own check only opens
// a connection. It changes no machine, and so also runs during a pause or an apply.
//
// Inputs: a snapshot and the tenant's VMs.
//
// Outputs: the VMs that the load balancer excludes.
package backends

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// Reconciler is keyed by tenant name. All exported fields are required.
type Reconciler struct {
	Store  store.Store
	Region cluster.Region
	Logger *slog.Logger

	// failures is keyed by tenant name. It is not stored, because statuses are stale after a restart.
	failures sync.Map
}

// Reconcile updates the load balancer of one tenant. It requeues only during a grace period.
func (r *Reconciler) Reconcile(ctx context.Context, tenant string) (reconcile.Result, error) {
	stored, _ := r.failures.LoadAndDelete(tenant)
	previous, _ := stored.(failures)
	var (
		s   *cluster.Snapshot
		lb  cluster.Balancer
		vms cluster.VMs
	)
	err := r.Store.View(ctx, func(reader store.Reader) (err error) {
		s, err = cluster.Read(reader, tenant)
		if err != nil || s.Tenant.Status.LoadBalancerAddress == "" {
			return err
		}
		lb, err = r.Region.Balancer(reader, s.Tenant)
		if err != nil {
			return err
		}
		vms, err = r.Region.VMs(reader, s.Tenant)
		return err
	})
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return reconcile.Result{}, fmt.Errorf("read tenant %s: %w", tenant, err)
	}
	if lb.Name == "" || lb.Deleting {
		return reconcile.Result{}, nil
	}
	d := decide(s, vms, previous, time.Now())
	if len(d.failures) > 0 {
		r.failures.Store(tenant, d.failures)
	}
	if !slices.Equal(d.excluded, lb.Excluded) {
		err := r.Store.Update(ctx, func(tx store.Tx) error { return r.Region.ExcludeFromBalancer(tx, s.Tenant, d.excluded) })
		if err != nil {
			return reconcile.Result{}, fmt.Errorf("update load balancer %s: %w", lb.Name, err)
		}
		r.Logger.InfoContext(ctx, "changed the API servers behind the endpoint", "tenant", tenant, "excluded", d.excluded)
	}
	return reconcile.Result{After: d.after}, nil
}
