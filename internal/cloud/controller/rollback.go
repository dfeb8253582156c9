package controller

import (
	"context"
	"errors"
	"fmt"
	"strings"

	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/cloud"
	"freehold.dev/freehold/internal/cloud/controller/allocate"
	"freehold.dev/freehold/internal/cloud/controller/cluster"
	"freehold.dev/freehold/internal/cloud/controller/rollback"
	"freehold.dev/freehold/internal/cloud/talos"
	"freehold.dev/freehold/internal/kernel/reconcile"
	"freehold.dev/freehold/internal/kernel/store"
)

// A busyTenant returns the name of the tenant whose machines a controller may change when it
// reconciles key, or "" if it has nothing to do.
type busyTenant func(ctx context.Context, key string) (string, error)

// unlessRolledBack makes a controller wait for the check that pauses a tenant that was rolled back.
func (r *tenantReconciler) unlessRolledBack(tenantOf busyTenant, next reconcile.Reconciler) reconcile.Reconciler {
	check := func(ctx context.Context, key string) error {
		tenant, err := tenantOf(ctx, key)
		if err != nil || tenant == "" {
			return err
		}
		s, err := cluster.Load(ctx, r.Store, tenant)
		if err != nil {
			return err
		}
		_, err = r.rollback.Check(ctx, s)
		return err
	}
	return reconcile.Func(func(ctx context.Context, key string) (reconcile.Result, error) {
		switch err := check(ctx, key); {
		case errors.Is(err, rollback.ErrUnverified):
			return reconcile.Result{After: r.Timing.FastProbeInterval}, nil
		case err != nil && !errors.Is(err, store.ErrNotFound):
			return reconcile.Result{}, err
		}
		return next.Reconcile(ctx, key)
	})
}

// disruptedTenant is the busyTenant of the controllers that drain and restart machines.
func (r *tenantReconciler) disruptedTenant(ctx context.Context, machine string) (string, error) {
	m, err := cluster.LoadMachine(ctx, r.Store, machine)
	if err != nil || (m.Status.Drain == nil && !m.Spec.Restart.Pending()) {
		return "", err
	}
	return m.Labels[cloudv1.LabelTenant], nil
}

// restoringTenant is the busyTenant of the restore controller.
func (r *tenantReconciler) restoringTenant(ctx context.Context, tenant string) (busy string, err error) {
	err = r.Store.View(ctx, func(reader store.Reader) error {
		restore, err := cloud.ActiveRestore(reader, tenant)
		if restore != nil {
			busy = tenant
		}
		return err
	})
	return busy, err
}

// describeRollback explains why a tenant that was rolled back is paused, and how it differs from its cluster.
func (r *tenantReconciler) describeRollback(s *cluster.Snapshot) string {
	var wiped, outdated, restarted []string
	for _, m := range allocate.Surplus(s, r.Modules) {
		wiped = append(wiped, cluster.Describe(m))
	}
	for _, m := range s.Machines {
		status := m.Status
		switch {
		case status.Maintenance:
			outdated = append(outdated, cluster.Describe(m)+", which has been reset")
		case !status.ConfigUpToDate || talos.Older(status.TalosVersion, status.RequestedTalos):
			outdated = append(outdated, fmt.Sprintf("%s, which runs Talos %s and Kubernetes %s", cluster.Describe(m), status.TalosVersion, status.KubernetesVersion))
		}
		if m.Spec.Restart.Pending() {
			restarted = append(restarted, cluster.Describe(m))
		}
	}
	parts := []string{"the server paused the tenant, because the cluster was changed after the server's database was backed up or copied"}
	add := func(verb string, machines []string) {
		if len(machines) > 0 {
			parts = append(parts, "resuming would "+verb+" "+cluster.Summarize(machines))
		}
	}
	add("wipe", wiped)
	add("reconfigure", outdated)
	add("restart", restarted)
	if s.Restore != nil {
		parts = append(parts, "resuming would restore the etcd snapshot "+s.Restore.Spec.Snapshot)
	}
	return strings.Join(append(parts, "repeat the lost changes that you want to keep, then set spec.paused to false"), "; ")
}
